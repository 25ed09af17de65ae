//! Counters shared by all frame handlers of a node.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Totals over all peers since the behaviour was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats<T = u64> {
    /// Frames handed to the plane.
    pub frames_in: T,
    /// Bytes received, including length prefixes.
    pub bytes_in: T,
    /// Frames taken from the plane.
    pub frames_out: T,
    /// Bytes sent, including length prefixes.
    pub bytes_out: T,
    /// Channels that broke, or failed to open.
    pub broken: T,
    /// Substreams closed or refused because the peer broke the protocol.
    pub violations: T,
}

/// The atomic counters behind [`Stats`].
pub(super) type Counters = Stats<AtomicU64>;

impl Counters {
    pub(super) fn stats(&self) -> Stats {
        Stats {
            frames_in: self.frames_in.load(Relaxed),
            bytes_in: self.bytes_in.load(Relaxed),
            frames_out: self.frames_out.load(Relaxed),
            bytes_out: self.bytes_out.load(Relaxed),
            broken: self.broken.load(Relaxed),
            violations: self.violations.load(Relaxed),
        }
    }
}
