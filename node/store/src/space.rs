//! How a copy shares its reservation among its rows, its log, its journal and its checkpoints.
//!
//! The database needs up to twice the bytes of what it holds. What the rows leave is *spare*: at
//! least a third. The log and a checkpoint's copies of pages may take five eighths of that.

use std::ops::RangeInclusive;

/// A store reserves this multiple of its quota.
pub const RESERVE_FACTOR: u64 = 3;
/// A smaller store plans as if it had this much, since outcomes and the largest calls need it.
const PLANNED_BYTES_MIN: u64 = 24 << 20;
/// A log is compacted above half the quota, within these limits.
const LOG_BYTES_MIN: u64 = 16 << 10;
const LOG_BYTES_MAX: u64 = 8 << 20;
/// A checkpoint follows when the journal has a sixteenth of the quota, within these limits. The
/// upper one also bounds the memory of changed rows. The more of them, the more share a page.
const UNSAVED_BYTES_MIN: u64 = 16 << 10;
const UNSAVED_BYTES_MAX: u64 = 32 << 20;

/// The quota of a store, and the part of it that is used.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Space {
    pub(crate) quota: u64,
    pub(crate) used: u64,
}

/// What a copy has gathered since its last checkpoint, bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Unsaved {
    pub(crate) journal: u64,
    pub(crate) memory: u64,
    /// The most that a checkpoint would copy, if no two changed rows shared a page.
    pub(crate) pages: u64,
}

impl Space {
    /// Returns the last entry to drop. A member that lacks it gets a snapshot.
    ///
    /// `applied`: the stored entries that the rows contain. `slowest`: at a leader, the last entry
    /// of its slowest live member. The log waits for that one while it has room, or else a snapshot
    /// that takes long would be followed by another.
    pub(crate) fn last_to_drop(
        self,
        applied: &RangeInclusive<u64>,
        log_bytes: u64,
        slowest: Option<u64>,
    ) -> Option<u64> {
        let room = self.spare() / 5;
        if log_bytes <= room.min((self.quota / 2).clamp(LOG_BYTES_MIN, LOG_BYTES_MAX)) {
            return None;
        }

        // The newest quarter serves a member that was away briefly.
        let mut last = applied.end() - applied.end().checked_sub(*applied.start())? / 4;
        if log_bytes <= room {
            last = last.min(slowest.unwrap_or(last));
        }
        (last >= *applied.start()).then_some(last)
    }

    pub(crate) fn needs_checkpoint(self, unsaved: Unsaved, log_bytes: u64) -> bool {
        let eighth = self.spare() / 8;
        let room = (5 * eighth).saturating_sub(2 * log_bytes).max(eighth);

        unsaved.pages.min(2 * self.used) > room
            || unsaved.memory > UNSAVED_BYTES_MAX
            || unsaved.journal > (self.quota / 16).clamp(UNSAVED_BYTES_MIN, UNSAVED_BYTES_MAX)
    }

    /// Whether a snapshot of this size can arrive beside rows of `earlier` bytes.
    pub(crate) const fn fits_beside(self, earlier: u64) -> bool {
        earlier == 0 || self.used.saturating_add(earlier) <= self.quota
    }

    /// A store may exceed a quota that has been lowered.
    fn spare(self) -> u64 {
        let rows = self.used.min(self.quota).saturating_mul(2);
        let reserved = self.quota.saturating_mul(RESERVE_FACTOR);
        reserved.max(PLANNED_BYTES_MIN).saturating_sub(rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn space(quota_mib: u64, used_mib: u64) -> Space {
        Space {
            quota: quota_mib << 20,
            used: used_mib << 20,
        }
    }

    #[test]
    fn log_waits_for_a_live_member_while_it_has_room() {
        let last =
            |mib: u64, slowest| space(1_024, 512).last_to_drop(&(100..=500), mib << 20, slowest);

        assert_eq!(last(8, None), None);
        assert_eq!(last(9, None), Some(400));
        assert_eq!(last(9, Some(150)), Some(150));
        assert_eq!(last(409, Some(0)), None);
        assert_eq!(last(410, Some(0)), Some(400));
    }

    #[test]
    fn checkpoints_copy_fewer_pages_in_a_fuller_store() {
        let unsaved = Unsaved {
            pages: 30 << 20,
            ..Unsaved::default()
        };
        let is_due =
            |used_mib, log_mib: u64| space(64, used_mib).needs_checkpoint(unsaved, log_mib << 20);

        assert!(!is_due(32, 8) && !is_due(64, 0));
        assert!(is_due(64, 8) && is_due(32, 32));
        assert!(!is_due(4, 64), "it has no more pages than that");
    }
}
