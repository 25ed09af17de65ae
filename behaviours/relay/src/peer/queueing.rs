//! Estimates queueing delay from two unsynchronised clocks that run at the same rate.

use std::time::Duration;

use opus_core::Time;

/// While a link is idle, its clocks may drift apart by one part in this many: 200 ppm.
const DRIFT_DIVISOR: u128 = 5_000;
/// An apparent queueing delay above this value means that a clock was reset.
const QUEUEING_US_MAX: u32 = 60_000_000;
/// A delay that rises by this much from one frame to the next may be a clock jump.
const STEP_MIN: Duration = Duration::from_millis(500);
/// It probably is one if it has the same level, within the tolerance, after this time.
const LEVEL_TIME: Duration = Duration::from_secs(2);
const LEVEL_TOLERANCE: Duration = Duration::from_millis(5);

/// The least recent clock difference of a link, which counts as zero queueing.
#[derive(Debug, Default)]
pub(crate) struct QueueingEstimator {
    /// The first clock difference; later ones are relative to it.
    origin: Option<u32>,
    min: i32,
    min_before: i32,
    since: Time,
}

impl QueueingEstimator {
    /// Records a clock difference, and returns its excess over the least one of the last one to two
    /// periods of `memory`.
    pub(crate) fn queueing(&mut self, now: Time, difference_us: u32, memory: Duration) -> Duration {
        let origin = *self.origin.get_or_insert_with(|| {
            self.since = now;
            difference_us
        });
        let relative = difference_us.wrapping_sub(origin).cast_signed();
        if let Some(idle) = (now - self.since).checked_sub(memory) {
            let drift_us = i32::try_from(idle.as_micros() / DRIFT_DIVISOR).unwrap_or(i32::MAX);
            self.since = now;
            self.min_before = self.min.saturating_add(drift_us);
            self.min = relative;
        }
        self.min = self.min.min(relative);
        let queueing = difference_us.wrapping_sub(self.least());
        if queueing > QUEUEING_US_MAX {
            *self = Self::default();
            return Duration::ZERO;
        }
        Duration::from_micros(u64::from(queueing))
    }

    /// The least clock difference, microseconds.
    pub(crate) fn least(&self) -> u32 {
        let origin = self.origin.unwrap_or(0);
        origin.wrapping_add_signed(self.min.min(self.min_before))
    }
}

/// Finds a delay that appears at once and then stays level. A real queue grows or drains.
#[derive(Debug, Default)]
pub(crate) struct JumpDetector {
    last: Duration,
    /// The lowest level since the step, and when it was reached.
    level: Option<(Time, Duration)>,
}

impl JumpDetector {
    /// Records a frame's transit time. Returns whether a clock has probably jumped.
    pub(crate) fn on_frame(&mut self, now: Time, transit: Duration) -> bool {
        let is_step = transit > std::mem::replace(&mut self.last, transit) + STEP_MIN;
        if self
            .level
            .map_or(is_step, |it| transit + LEVEL_TOLERANCE < it.1)
        {
            self.level = (transit > STEP_MIN).then_some((now, transit));
        }
        self.level.is_some_and(|(since, level)| {
            now - since >= LEVEL_TIME && transit < level + LEVEL_TOLERANCE
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::header::low;

    fn queueing(clock: &mut QueueingEstimator, now: Time, hop_clock: u32) -> Duration {
        clock.queueing(
            now,
            low(now.0).wrapping_sub(hop_clock),
            Duration::from_secs(30),
        )
    }

    #[test]
    fn queueing_is_transit_time_above_the_minimum() {
        let mut clock = QueueingEstimator::default();
        let at = |us: u64| low(us + 4_000_000_000);
        assert_eq!(queueing(&mut clock, Time(1_000), at(0)), Duration::ZERO);
        assert_eq!(
            queueing(&mut clock, Time(9_500), at(8_000)),
            Duration::from_micros(500)
        );
        assert_eq!(queueing(&mut clock, Time(9_900), at(9_000)), Duration::ZERO);
        assert_eq!(
            queueing(&mut clock, Time(10_900), at(9_900)),
            Duration::from_micros(100)
        );
    }

    #[test]
    fn drift_on_an_idle_link_is_not_queueing() {
        for (late_ms, queueing_ms) in [(300, 0), (5_000, 4_400)] {
            let mut clock = QueueingEstimator::default();
            queueing(&mut clock, Time::ZERO, 0);
            let now = Time::from_secs(3_030);
            let found = queueing(&mut clock, now, low(now.0 - late_ms * 1_000));
            assert_eq!(found, Duration::from_millis(queueing_ms));
        }
    }

    #[test]
    fn only_a_sudden_level_delay_looks_like_a_jump() {
        for (transits_ms, is_jump) in [
            ([20, 5_020, 5_300, 5_021, 20], true),
            ([20, 5_020, 4_000, 3_000, 20], false),
            ([20, 900, 1_000, 1_100, 1_200], false),
            ([20, 400, 800, 800, 800], false),
        ] {
            let mut detector = JumpDetector::default();
            let found = (0..).zip(transits_ms).any(|(second, ms)| {
                detector.on_frame(Time::from_secs(second), Duration::from_millis(ms))
            });
            assert_eq!(found, is_jump, "{transits_ms:?}");
        }
    }

    #[test]
    fn clock_reset_restarts_the_estimate() {
        let mut clock = QueueingEstimator::default();
        assert_eq!(queueing(&mut clock, Time(1_000), 1_000), Duration::ZERO);
        assert_eq!(
            queueing(&mut clock, Time(2_000), 2_000_000_000),
            Duration::ZERO
        );
        let late = queueing(&mut clock, Time(3_000), 1_000);
        assert!(late <= Duration::from_mins(1));
    }
}
