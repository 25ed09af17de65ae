//! The table `[delivery]`: how a source treats slow, crashed, late and returning receivers, and
//! how many copies of each frame it sends.

use std::time::Duration;

use opus_model::Class;

use crate::error::{SpecError, check_range};

const PATIENCE_MS_DEFAULT: u32 = 2_000;
/// A database's checkpoint or a full pipe can hold a program up for tens of seconds.
const STALL_MS_DEFAULT: u32 = 60_000;
const KEEP_KIB_DEFAULT: u32 = 8_192;
const KEEP_S_DEFAULT: u32 = 60;
/// One hour.
const PATIENCE_MS_MAX: u32 = 3_600_000;
/// 1 GiB. A node keeps less if its own memory limit requires that.
const KEEP_KIB_MAX: u32 = 1 << 20;
/// One week.
const KEEP_S_MAX: u32 = 604_800;
/// The number of children of a member without limits.
const SENDER_COPIES_MAX: u32 = 12;

/// The owner's delivery policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// What the source does when a receiver falls behind.
    pub behind: Behind,
    /// Longest wait for a receiver that is gone, in milliseconds.
    pub patience_ms: u32,
    /// The same for one that is connected but reads nothing. `None`: `patience_ms`.
    pub stall_ms: Option<u32>,
    /// Size of the latest frames that are kept for late and returning receivers, in KiB.
    pub keep_kib: u32,
    /// Time for which frames are kept, in seconds, even after their sender has ended.
    pub keep_s: u32,
    /// Copies of each frame that a sending node uploads, and its maximum tree neighbours, 1 to 12.
    /// With a value, members fetch frames from partners if the deadline allows, and have no plans.
    pub sender_copies: Option<u8>,
    /// Whether senders' nodes sign each frame, and all nodes verify it.
    pub signed: bool,
}

/// A source's reaction to a receiver that falls behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behind {
    /// The source waits for the slowest active receiver, unless it keeps the frames as a file.
    Wait,
    /// The source never waits, and the receiver gets a reported gap.
    Skip,
}

impl Delivery {
    /// Returns the values of an empty table. Timed applications keep no frames by default.
    pub const fn default_for(class: Class) -> Self {
        Self {
            behind: Behind::Wait,
            patience_ms: PATIENCE_MS_DEFAULT,
            stall_ms: match class {
                Class::Complete => Some(STALL_MS_DEFAULT),
                Class::Timed { .. } => None,
            },
            keep_kib: match class {
                Class::Complete => KEEP_KIB_DEFAULT,
                Class::Timed { .. } => 0,
            },
            keep_s: KEEP_S_DEFAULT,
            sender_copies: None,
            signed: false,
        }
    }

    /// Returns `patience_ms` as a duration.
    pub fn patience(&self) -> Duration {
        Duration::from_millis(self.patience_ms.into())
    }

    /// Returns the wait for a receiver that reads nothing.
    pub fn stall(&self) -> Duration {
        Duration::from_millis(self.stall_ms.unwrap_or(self.patience_ms).into())
    }

    /// Returns whether `self` is `present`, apart from a default `stall_ms` that `present` lacks.
    pub(crate) fn is_same_but_for_stall(&self, present: &Self) -> bool {
        let stall_ms = present.stall_ms.or(Some(STALL_MS_DEFAULT));
        self == present
            || *self
                == Self {
                    stall_ms,
                    ..*present
                }
    }

    /// Returns `keep_kib` in bytes.
    pub fn keep_bytes(&self) -> u64 {
        u64::from(self.keep_kib) << 10
    }

    /// Returns `keep_s` as a duration.
    pub fn keep_for(&self) -> Duration {
        Duration::from_secs(self.keep_s.into())
    }

    pub(crate) fn check(&self) -> Result<(), SpecError> {
        check_range("delivery.patience_ms", self.patience_ms, 1, PATIENCE_MS_MAX)?;
        if let Some(stall_ms) = self.stall_ms {
            check_range("delivery.stall_ms", stall_ms, 1, PATIENCE_MS_MAX)?;
        }
        check_range("delivery.keep_kib", self.keep_kib, 0, KEEP_KIB_MAX)?;
        check_range("delivery.keep_s", self.keep_s, 0, KEEP_S_MAX)?;
        self.sender_copies.map_or(Ok(()), |copies| {
            check_range(
                "delivery.sender_copies",
                copies.into(),
                1,
                SENDER_COPIES_MAX,
            )
        })
    }
}

impl Behind {
    /// Returns the name used in specs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Wait => "wait",
            Self::Skip => "skip",
        }
    }
}
