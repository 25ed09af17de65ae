//! Whether a read may use this host's copy.
//!
//! In a *round*, the host asks the leader for its commit index, and waits until it has applied
//! that. The copy then has every write that was acknowledged before the host asked. All reads that
//! wait share the next round. No clocks of two machines are compared, and there are no leases.

use std::time::Duration;

/// A host has readers for this long after a read, or for the staleness if that is longer.
const READER_MEMORY: Duration = Duration::from_secs(5);
/// Minimum interval of the rounds for which no read waits.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, Default)]
pub(crate) struct Freshness {
    rounds_begun: u64,
    confirmed: Option<Round>,
    /// The latest round for which a read has waited.
    wanted: u64,
    last_read: Option<Read>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Round {
    number: u64,
    asked_at: Duration,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Read {
    begun_at: Duration,
    staleness: Duration,
    /// The first round that begins after this read.
    next_round: u64,
}

impl Freshness {
    pub(crate) fn begin_read(&mut self, now: Duration, staleness: Duration) -> Read {
        let read = Read {
            begun_at: now,
            staleness,
            next_round: self.rounds_begun + 1,
        };

        self.last_read = Some(read);
        if !self.allows(read) {
            self.wanted = read.next_round;
        }
        read
    }

    pub(crate) const fn begin_round(&mut self, now: Duration) -> Round {
        self.rounds_begun += 1;
        Round {
            number: self.rounds_begun,
            asked_at: now,
        }
    }

    pub(crate) const fn confirm(&mut self, round: Round) {
        self.confirmed = Some(round);
    }

    pub(crate) fn allows(&self, read: Read) -> bool {
        self.confirmed.is_some_and(|round| {
            round.number >= read.next_round
                || round.asked_at.saturating_add(read.staleness) > read.begun_at
        })
    }

    /// The time until the next round. `None` until the next read.
    pub(crate) fn next_round_in(&self, now: Duration) -> Option<Duration> {
        let read = self.last_read?;
        let round = self.confirmed.filter(|round| round.number >= self.wanted);
        let since_read = now.saturating_sub(read.begun_at);

        match round {
            _ if since_read > read.staleness.max(READER_MEMORY) => None,
            None => Some(Duration::ZERO),
            Some(_) if read.staleness.is_zero() => None,
            Some(round) => {
                let interval = (read.staleness / 2).max(REFRESH_INTERVAL_MIN);
                Some(interval.saturating_sub(now.saturating_sub(round.asked_at)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    #[test]
    fn strong_read_needs_a_round_that_began_after_it() {
        let mut freshness = Freshness::default();
        let earlier = freshness.begin_round(seconds(1));
        let read = freshness.begin_read(seconds(1), Duration::ZERO);

        freshness.confirm(earlier);
        assert!(!freshness.allows(read));
        assert_eq!(freshness.next_round_in(seconds(1)), Some(Duration::ZERO));

        let later = freshness.begin_round(seconds(1));
        freshness.confirm(later);
        assert!(freshness.allows(read));
        assert_eq!(freshness.next_round_in(seconds(1)), None);
    }

    #[test]
    fn age_counts_from_the_question_and_is_renewed_at_half() {
        let mut freshness = Freshness::default();
        let round = freshness.begin_round(seconds(100));
        freshness.confirm(round);

        let read = freshness.begin_read(seconds(103), seconds(10));
        assert!(freshness.allows(read));
        assert_eq!(freshness.next_round_in(seconds(103)), Some(seconds(2)));
        assert_eq!(freshness.next_round_in(seconds(114)), None);

        let late = freshness.begin_read(seconds(110), seconds(10));
        assert!(!freshness.allows(late));
    }
}
