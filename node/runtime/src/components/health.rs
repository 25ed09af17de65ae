//! Health checks and restart backoff of components. Time is an input.

use std::time::Duration;

use opus_core::{Backoff, Time};

/// Maximum time that a component may run without an attachment.
const UNATTACHED_MAX: Duration = Duration::from_secs(30);

/// Missed report periods after which a component counts as unresponsive.
const PERIODS_MAX: u32 = 3;

/// Delay before a restart.
const DELAY: Backoff = Backoff::from_secs(1, 60);

/// A process that has run for this long is no longer failing.
pub(super) const STABLE_AFTER: Duration = DELAY.max;

/// Liveness of a running component.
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

    /// Records a health report, with the next one due after `period`.
    pub(super) fn report(&mut self, now: Time, period: Duration) {
        self.reported = Some((now, period));
    }

    /// Returns the cause if the component is unhealthy.
    pub(super) fn check(&mut self, now: Time, attached: bool) -> Option<&'static str> {
        if attached {
            self.seen = now;
        }
        let silent = |(at, period): (Time, Duration)| {
            now - at > UNATTACHED_MAX.max(period.saturating_mul(PERIODS_MAX))
        };
        if now - self.seen >= UNATTACHED_MAX {
            Some(
                "it did not attach to its application within 30 s, or listen on $PORT as a service",
            )
        } else if self.reported.is_some_and(silent) {
            Some("it stopped reporting")
        } else {
            None
        }
    }
}

/// Restart delays. Each is twice the previous one, and a long run resets them.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestartDelays {
    last: Duration,
}

impl RestartDelays {
    /// Raises the next delay to the maximum.
    pub fn escalate(&mut self) {
        self.last = DELAY.max;
    }

    /// Returns the delay after a process that ran for `lived`.
    pub fn next(&mut self, lived: Duration) -> Duration {
        if lived >= STABLE_AFTER {
            self.last = Duration::ZERO;
        }
        self.last = DELAY.after(self.last);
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
    fn unhealthy_after_thirty_seconds_without_attachment() {
        let mut health = Health::new(at(5));
        assert_eq!(health.check(at(34), false), None);
        assert!(health.check(at(35), false).is_some());
        assert_eq!(health.check(at(36), true), None);
        assert_eq!(health.check(at(65), false), None);
        assert!(health.check(at(66), false).is_some());
    }

    #[test]
    fn reports_are_required_only_after_the_first() {
        let mut health = Health::new(at(0));
        assert_eq!(health.check(at(900), true), None);
        health.report(at(900), Duration::from_secs(1));
        assert_eq!(health.check(at(930), true), None);
        assert!(health.check(at(931), true).is_some());
        health.report(at(931), Duration::from_secs(60));
        assert_eq!(health.check(at(1_111), true), None);
        assert!(health.check(at(1_112), true).is_some());
    }

    #[test]
    fn backoff_doubles_and_resets_after_a_long_run() {
        let mut backoff = RestartDelays::default();
        let short = Duration::from_millis(1);
        let pauses = [(); 8].map(|()| backoff.next(short).as_secs());
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(backoff.next(Duration::from_secs(60)).as_secs(), 1);
    }
}
