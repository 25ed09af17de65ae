//! The rate of work for others, which yields to any queue on the line, as in LEDBAT (RFC 6817).
//!
//! The pace falls in each round trip in which the line has a standing queue that is not draining.
//! It returns quickly to just below the *knee*, the rate at which that queue began. It passes the
//! knee slowly, so that the next queue stays short, and speeds up once the line proves faster.

use std::time::Duration;

use opus_core::Time;

use super::estimate::{self, Estimator, LINE_MIN, LineEstimate};
use crate::peer::line_link::INTERVAL;

/// The standing queue that counts as congestion, beyond two packets. LEDBAT's 100 ms would starve
/// an upload with BBR, which keeps only a few milliseconds queued.
const TARGET: Duration = Duration::from_millis(4);
const TWO_PACKETS_BYTES: u64 = 3_000;
/// The lowest pace, bytes per second. It keeps the reports flowing that show the end of a queue.
const RATE_MIN: u64 = 12_000;
/// Pace of a node that does not need its whole line, percent of the estimate.
const RESTING_PERCENT: u64 = 92;
/// The pace returns quickly to this percentage of the knee.
const BELOW_KNEE_PERCENT: u64 = 85;
/// The rate behind a queue is known after the first time and two large frames, or after the second.
const CARRIED_TIME: (Duration, Duration) = (Duration::from_millis(300), Duration::from_secs(1));
const CARRIED_BYTES_MIN: u64 = 128 << 10;

/// The pace, and the state of its control.
#[derive(Debug, Default)]
pub(super) struct LinePace {
    /// Bytes per second; `None` until the line has been full.
    rate: Option<u64>,
    knee: u64,
    queue: Option<StandingQueue>,
    next_step: Time,
}

/// A queue that every step has found since it began.
#[derive(Debug)]
struct StandingQueue {
    since: Time,
    /// [`Estimator::acked`] at that time.
    acked: u64,
    /// Its delay at the last step.
    delay: Duration,
    has_set_knee: bool,
}

impl StandingQueue {
    /// The rate of this node's traffic behind the queue, once it has lasted long enough to tell.
    /// A mean that includes the pause before a burst would be far too low.
    fn carried(&self, now: Time, estimator: &Estimator) -> Option<u64> {
        let elapsed = now - self.since;
        let bytes = estimator.acked() - self.acked;
        let is_known =
            elapsed >= CARRIED_TIME.1 || (elapsed >= CARRIED_TIME.0 && bytes >= CARRIED_BYTES_MIN);
        is_known.then(|| estimate::rate(bytes, elapsed) + estimator.other_rate())
    }
}

/// The queueing delay above which a line of `bytes_per_s` is congested.
pub(super) fn target(bytes_per_s: u64) -> Duration {
    TARGET + Duration::from_micros(TWO_PACKETS_BYTES * 1_000_000 / bytes_per_s.max(LINE_MIN))
}

impl LinePace {
    pub(super) const fn rate(&self) -> Option<u64> {
        self.rate
    }

    /// Starts to pace below `estimate`, if it is measured.
    pub(super) fn adopt(&mut self, estimate: LineEstimate) {
        if estimate.is_measured && self.rate.is_none() {
            self.knee = estimate.bytes_per_s;
            self.rate = Some(percent(self.knee, RESTING_PERCENT).max(RATE_MIN));
        }
    }

    /// Adapts the pace at most once per round trip. `congestion` is the line's queue, if that
    /// exceeds its target.
    pub(super) fn step(
        &mut self,
        now: Time,
        congestion: Option<Duration>,
        round_trip: Duration,
        estimator: &mut Estimator,
    ) {
        if now < self.next_step {
            return;
        }
        self.next_step = now + INTERVAL.max(round_trip + INTERVAL / 2);
        let (estimate, recent) = (estimator.estimate(), estimator.recent_rate(now));
        self.adopt(estimate);
        if let Some(queueing) = congestion.filter(|_| recent > 0) {
            self.cut(now, queueing, estimator);
            estimator.on_cut(now);
            return;
        }
        let ended = self.queue.take();
        let Some(rate) = self.rate else { return };
        let carried = ended.and_then(|queue| queue.carried(now, estimator));
        // Frames that wait for a limit or a slow peer do not test the pace.
        let is_tested = estimator.has_demand() && rate <= recent + recent / 2;
        self.rate = if carried.is_some_and(|it| it >= percent(self.knee, 75)) {
            // This node kept most of its rate, so the queue was probably its own.
            Some(rate.max(percent(self.knee, BELOW_KNEE_PERCENT)))
        } else if is_tested {
            Some(self.raised(rate))
        } else {
            rested(rate, estimate)
        };
    }

    fn cut(&mut self, now: Time, queueing: Duration, estimator: &Estimator) {
        let has_demand = estimator.has_demand();
        if self.queue.is_none() && has_demand {
            self.knee = self.rate.unwrap_or(0);
        }
        let queue = self.queue.get_or_insert(StandingQueue {
            since: now,
            acked: estimator.acked(),
            delay: Duration::ZERO,
            has_set_knee: false,
        });
        let is_draining = queueing < std::mem::replace(&mut queue.delay, queueing) * 4 / 5;
        if let Some(carried) = queue.carried(now, estimator) {
            // A stream that the line carries easily keeps a margin, so a brief queue does not
            // delay it.
            let needed = percent(carried, if has_demand { 110 } else { 200 });
            self.rate = Some(self.rate.map_or(needed, |rate| rate.min(needed)));
            if !std::mem::replace(&mut queue.has_set_knee, true) {
                self.knee = needed;
            }
        }
        let queue_ms = u64::try_from(queueing.as_millis()).unwrap_or(u64::MAX);
        let cut = if is_draining {
            0
        } else {
            (queue_ms / 3).clamp(12, 50)
        };
        self.rate = self.rate.map(|rate| percent(rate, 100 - cut).max(RATE_MIN));
    }

    fn raised(&self, rate: u64) -> u64 {
        let below_knee = percent(self.knee, BELOW_KNEE_PERCENT);
        if rate < below_knee {
            percent(rate, 130).min(below_knee)
        } else if rate < percent(self.knee, 110) {
            rate + rate / 64
        } else {
            percent(rate, 115)
        }
    }
}

/// The next pace of a node that does not use it. It ends far above a line that was never full.
fn rested(rate: u64, estimate: LineEstimate) -> Option<u64> {
    let raised = percent(rate, 130);
    if estimate.is_measured {
        Some(
            raised
                .min(percent(estimate.bytes_per_s, RESTING_PERCENT))
                .max(rate),
        )
    } else {
        (raised < 4 * estimate.bytes_per_s).then_some(raised)
    }
}

const fn percent(value: u64, percent: u64) -> u64 {
    value * percent / 100
}
