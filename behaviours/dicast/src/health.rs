//! Local health, which stretches timeouts when this node runs late.
//!
//! A slow node mistakes its peers for silent. Each heartbeat interval with a late timer or a
//! refuted suspicion raises the health level by one, up to eight. Every other interval lowers it by
//! one. Several events in one interval count once, so that an agent does not resign because its
//! members stall together. A higher level delays suspicions. An unhealthy node accepts no agent
//! role, and at a still higher level it transfers its roles.
//!
//! Source: Dadgar, Phillips, Currey 2018, "Lifeguard: local health awareness for more accurate
//! failure detection".

use std::time::Duration;

use opus_core::Time;

/// At this level timeouts are nine times as long as at full health, as in Lifeguard.
const LEVEL_MAX: u8 = 8;

/// Highest level at which a node accepts agent roles. It becomes fit again only at zero, because
/// each change of fitness is sent to the whole cluster.
const FIT_MAX: u8 = 2;

/// Level from which a node transfers its agent roles.
const RESIGN_MIN: u8 = 4;

/// Time to read the messages that have arrived during a stall.
const BACKLOG_READ_WITHIN: Duration = Duration::from_secs(1);

/// The local health of one node, which starts healthy.
#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    /// 0 is healthy.
    level: u8,
    /// Whether a timer was late or a suspicion was refuted since the last heartbeat.
    had_problem: bool,
    /// Set above [`FIT_MAX`], and cleared at level zero.
    unfit: bool,
    /// When the last stall was detected. Earlier time is already accounted for.
    last_stall: Time,
    /// Its duration.
    stalled: Duration,
}

impl Health {
    /// Returns the minimum duration of a stall if the deadline `due` is more than `late_max`
    /// overdue, and counts it against the health. Each stall is returned only once.
    pub(crate) fn detect_stall(
        &mut self,
        now: Time,
        due: Time,
        late_max: Duration,
    ) -> Option<Duration> {
        let stalled = now.since(due.max(self.last_stall));
        (stalled > late_max).then(|| {
            self.last_stall = now;
            self.stalled = stalled;
            self.had_problem = true;
            stalled
        })
    }

    /// How long a message that is read at `now` may have waited for the end of a stall.
    pub(crate) fn backlog(&self, now: Time) -> Duration {
        if now.since(self.last_stall) < BACKLOG_READ_WITHIN {
            self.stalled
        } else {
            Duration::ZERO
        }
    }

    /// Notes that a suspect turned out to be alive.
    pub(crate) const fn on_refuted(&mut self) {
        self.had_problem = true;
    }

    /// Updates the level at the end of a heartbeat interval.
    pub(crate) fn end_round(&mut self) {
        self.level = if std::mem::take(&mut self.had_problem) {
            LEVEL_MAX.min(self.level + 1)
        } else {
            self.level.saturating_sub(1)
        };
        self.unfit = self.level > FIT_MAX || self.unfit && self.level > 0;
    }

    /// Stretches a timeout by the health level.
    pub(crate) fn stretch(&self, healthy: Duration) -> Duration {
        healthy.saturating_mul(1 + u32::from(self.level))
    }

    /// Whether this node may accept an agent role.
    pub(crate) const fn is_fit(&self) -> bool {
        !self.unfit
    }

    /// Whether this node should transfer its agent roles.
    pub(crate) const fn resigns(&self) -> bool {
        self.level >= RESIGN_MIN
    }

    /// The level, from 0 (healthy) to 8.
    #[cfg(test)]
    pub(crate) const fn level(&self) -> u8 {
        self.level
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATE_MAX: Duration = Duration::from_millis(250);

    /// Runs one interval per character: `x` has a refuted suspicion, `.` has none.
    fn after(rounds: &str) -> Health {
        let mut health = Health::default();
        for round in rounds.chars() {
            if round == 'x' {
                health.on_refuted();
            }
            health.end_round();
        }
        health
    }

    #[test]
    fn level_stays_within_bounds() {
        assert_eq!(after("").level(), 0);
        assert_eq!(after("...").level(), 0);
        assert_eq!(after("xx.x").level(), 2);
        assert_eq!(after("xxxxxxxxxxxx").level(), 8);
        assert_eq!(after("xxxxxxxxxxxx.").level(), 7);
    }

    #[test]
    fn many_refutations_in_one_heartbeat_count_once() {
        let mut health = Health::default();
        health.on_refuted();
        health.on_refuted();
        health.end_round();
        assert_eq!(health.level(), 1);
    }

    #[test]
    fn unfit_node_recovers_only_at_level_zero() {
        assert!(after("xx").is_fit());
        assert!(!after("xxx").is_fit());
        assert!(!after("xxx..").is_fit());
        assert!(!after("xxx..x.").is_fit());
        assert!(after("xxx...").is_fit());
        assert!(after("xxx...xx").is_fit());
    }

    #[test]
    fn waits_grow_with_each_level() {
        let second = Duration::from_secs(1);
        assert_eq!(after("").stretch(second), second);
        assert_eq!(after("xx").stretch(second), 3 * second);
        assert!(!after("xxx").resigns());
        assert!(after("xxxx").resigns());
    }

    #[test]
    fn tolerates_slightly_late_timer() {
        let mut health = Health::default();
        let due = Time::from_millis(1_000);
        assert_eq!(
            health.detect_stall(Time::from_millis(1_250), due, LATE_MAX),
            None
        );
        health.end_round();
        assert_eq!(health.level(), 0);
    }

    #[test]
    fn reports_each_stall_once() {
        let mut health = Health::default();
        let due = Time::from_millis(1_000);
        let stalled = health.detect_stall(Time::from_millis(5_000), due, LATE_MAX);
        assert_eq!(stalled, Some(Duration::from_secs(4)));
        assert_eq!(
            health.detect_stall(Time::from_millis(5_100), due, LATE_MAX),
            None
        );
        let stalled = health.detect_stall(Time::from_millis(6_000), due, LATE_MAX);
        assert_eq!(stalled, Some(Duration::from_secs(1)));
    }
}
