//! Whether a leader takes another write.
//!
//! An entry stays in the log when its caller gives up. If writes came faster than the leader's line
//! carries them, each would wait longer than the last, and all would miss their deadline.

use std::time::Duration;

/// Writes are refused while an entry has waited longer than this and two round trips.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The entry that is being timed.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    index: u64,
    since: Duration,
}

impl Backlog {
    /// `applied` and `last` are indices of the log.
    pub(crate) fn admits(
        &mut self,
        now: Duration,
        applied: u64,
        last: u64,
        round_trip: Duration,
    ) -> bool {
        // Another leader may have cut the log below the timed entry.
        if applied >= self.index.min(last) {
            *self = Self {
                index: last,
                since: now,
            };
        }
        now.saturating_sub(self.since) <= WAIT_MAX + 2 * round_trip
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refuses_writes_until_the_slow_entries_are_applied_or_gone() {
        let mut backlog = Backlog::default();
        let mut admits = |at_s, applied, last| {
            backlog.admits(Duration::from_secs(at_s), applied, last, Duration::ZERO)
        };

        assert!(admits(100, 5, 9));
        assert!(admits(102, 6, 20));
        assert!(!admits(103, 8, 30));
        assert!(admits(104, 9, 30));
        assert!(!admits(107, 20, 40));
        assert!(admits(108, 25, 25));
    }
}
