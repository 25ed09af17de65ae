//! What the node knows about the rate of its line.

use std::time::Duration;

use opus_core::Time;

/// What a node knows about the rate of its uplink.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LineEstimate {
    /// Bytes per second on the wire; 0 if nothing is known.
    pub bytes_per_s: u64,
    /// Whether the line was full at this rate. Otherwise it carries at least as much.
    pub is_measured: bool,
    /// The time of the last sample that supports it.
    pub at: Time,
    /// Its age at that time, if it comes from an earlier run of the node.
    earlier: Duration,
}

impl LineEstimate {
    pub(super) const fn new(at: Time, bytes_per_s: u64, is_measured: bool) -> Self {
        Self {
            bytes_per_s,
            is_measured,
            at,
            earlier: Duration::ZERO,
        }
    }

    /// An estimate from an earlier run of the node, which was made `age` before this run.
    pub fn stored(bytes_per_s: u64, is_measured: bool, age: Duration) -> Self {
        Self {
            bytes_per_s: bytes_per_s.min(u32::MAX.into()),
            is_measured: is_measured && bytes_per_s > 0,
            at: Time::ZERO,
            earlier: age,
        }
    }

    /// The time since the last sample that supports it.
    pub fn age(self, now: Time) -> Duration {
        (now - self.at).saturating_add(self.earlier)
    }
}
