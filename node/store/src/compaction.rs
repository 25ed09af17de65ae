//! Which entries a copy drops from its log. A member that lacks them gets a snapshot.

use std::ops::RangeInclusive;

/// A log is compacted above this size, or above the quota's half if that is less.
const LOG_BYTES_MAX: u64 = 8 << 20;
/// The same limit for the smallest stores.
const LOG_BYTES_MIN: u64 = 16 << 10;

/// Returns the last entry to drop.
///
/// `applied`: the stored entries that the rows contain. `slowest`: at a leader, the last entry of
/// its slowest live member. The log waits for that one up to half the quota, or else a snapshot
/// that takes long would be followed by another.
pub(crate) fn last_to_drop(
    applied: &RangeInclusive<u64>,
    log_bytes: u64,
    quota: u64,
    slowest: Option<u64>,
) -> Option<u64> {
    if log_bytes <= (quota / 2).clamp(LOG_BYTES_MIN, LOG_BYTES_MAX) {
        return None;
    }

    // The newest quarter serves a member that was away briefly.
    let mut last = applied.end() - applied.end().checked_sub(*applied.start())? / 4;
    if log_bytes <= (quota / 2).max(LOG_BYTES_MAX) {
        last = last.min(slowest.unwrap_or(last));
    }
    (last >= *applied.start()).then_some(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_waits_for_a_live_member_up_to_half_the_quota() {
        let last = |mib: u64, slowest| last_to_drop(&(100..=500), mib << 20, 1 << 30, slowest);

        assert_eq!(last(8, None), None);
        assert_eq!(last(9, None), Some(400));
        assert_eq!(last(9, Some(150)), Some(150));
        assert_eq!(last(512, Some(0)), None);
        assert_eq!(last(513, Some(0)), Some(400));
    }
}
