//! When a component counts as broken, and how soon it starts again. Plain data, no clock.

use std::time::Duration;

use opus_core::Time;

/// A component without an attachment for so long does not do its work.
const UNATTACHED_MAX: Duration = Duration::from_secs(30);

/// A component that reported is silent after so many of its periods without a word.
const PERIODS_MAX: u32 = 3;

/// First and longest pause before a component starts again.
const PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(60)];

/// A process that has run for this long is no longer failing.
pub(super) const STABLE_AFTER: Duration = PAUSES[1];

/// What is known of a running component.
#[derive(Clone, Copy, Debug)]
pub(super) struct Health {
    /// When it started, or was last seen attached.
    seen: Time,
    /// The last report, and when the next one is due.
    reported: Option<(Time, Duration)>,
}

impl Health {
    pub(super) fn new(now: Time) -> Self {
        Self {
            seen: now,
            reported: None,
        }
    }

    /// It says that all is well, and will again after `period`.
    pub(super) fn report(&mut self, now: Time, period: Duration) {
        self.reported = Some((now, period));
    }

    /// What is wrong with it, if something is.
    pub(super) fn look(&mut self, now: Time, attached: bool) -> Option<&'static str> {
        if attached {
            self.seen = now;
        }
        let silent = |(at, period): (Time, Duration)| {
            now - at > UNATTACHED_MAX.max(period.saturating_mul(PERIODS_MAX))
        };
        if now - self.seen >= UNATTACHED_MAX {
            Some("it did not attach to its application within 30 s")
        } else if self.reported.is_some_and(silent) {
            Some("it has fallen silent")
        } else {
            None
        }
    }
}

/// Pauses between starts: each is twice the last, but after a long life.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backoff {
    last: Duration,
}

impl Backoff {
    /// Makes the next pause the longest one.
    pub(super) fn escalate(&mut self) {
        self.last = PAUSES[1];
    }

    /// The pause after a life of so long.
    pub(super) fn next(&mut self, lived: Duration) -> Duration {
        let [first, longest] = PAUSES;
        if lived >= longest {
            self.last = Duration::ZERO;
        }
        self.last = (self.last * 2).clamp(first, longest);
        self.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(s: u64) -> Time {
        Time::ZERO + Duration::from_secs(s)
    }

    #[test]
    fn who_does_not_attach_within_thirty_seconds_is_broken() {
        let mut health = Health::new(at(5));
        assert_eq!(health.look(at(34), false), None);
        assert!(health.look(at(35), false).is_some());
        assert_eq!(health.look(at(36), true), None);
        assert_eq!(health.look(at(65), false), None);
        assert!(health.look(at(66), false).is_some());
    }

    #[test]
    fn who_reported_must_go_on_and_who_never_did_need_not() {
        let mut health = Health::new(at(0));
        assert_eq!(health.look(at(900), true), None);
        health.report(at(900), Duration::from_secs(1));
        assert_eq!(health.look(at(930), true), None);
        assert!(health.look(at(931), true).is_some());
        health.report(at(931), Duration::from_secs(60));
        assert_eq!(health.look(at(1_111), true), None);
        assert!(health.look(at(1_112), true).is_some());
    }

    #[test]
    fn pauses_double_up_to_a_minute_and_begin_anew_after_a_long_life() {
        let mut backoff = Backoff::default();
        let short = Duration::from_millis(1);
        let pauses = [(); 8].map(|()| backoff.next(short).as_secs());
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(backoff.next(Duration::from_secs(60)).as_secs(), 1);
    }
}
