//! Measures a path's round trip without our own queue, and how long a queue its buffer holds.

use std::time::Duration;

use opus_core::Time;

use crate::round::Round;

/// The base is measured at each multiple of this time, by all connections at once. Otherwise each
/// would take the others' queue for part of the path, and together they would fill the buffer.
const PERIOD_MICROS: u64 = 5_000_000;

/// The shortest measurement, so that those of near and distant peers overlap.
const MEASUREMENT_MIN: Duration = Duration::from_millis(100);

/// The queue that a connection aims at: this share of the base, and a margin for late timers.
const QUEUE_SHARE: f64 = 0.4;
pub(crate) const QUEUE_MARGIN: Duration = Duration::from_millis(15);

/// A shorter queue cannot be told from jitter.
pub(crate) const QUEUE_MIN: Duration = Duration::from_millis(5);

#[derive(Clone, Debug)]
pub(crate) struct PathDelays {
    base: Option<Duration>,
    /// Unlike the base, this never includes the queue of another program that started later.
    least_ever: Duration,
    period_number: u64,
    /// The newest is first.
    periods: [PeriodSummary; 3],
    measurement: Option<BaseMeasurement>,
}

#[derive(Clone, Copy, Debug, Default)]
struct PeriodSummary {
    /// The highest mean round trip of a round.
    peak: Duration,
    has_loss: bool,
}

#[derive(Clone, Copy, Debug)]
struct BaseMeasurement {
    /// Packets that are sent until then count.
    until: Time,
    rtt_min: Duration,
}

impl PathDelays {
    pub(crate) fn new(now: Time) -> Self {
        Self {
            base: None,
            least_ever: Duration::MAX,
            period_number: now.as_micros() / PERIOD_MICROS,
            periods: Default::default(),
            measurement: None,
        }
    }

    pub(crate) fn on_ack(&mut self, now: Time, sent_at: Time) {
        let rtt = now.since(sent_at);
        self.base = Some(self.base.map_or(rtt, |base| base.min(rtt)));
        self.least_ever = self.least_ever.min(rtt);

        let period_number = now.as_micros() / PERIOD_MICROS;
        if period_number > self.period_number {
            self.period_number = period_number;
            self.periods.rotate_right(1);
            self.periods[0] = PeriodSummary::default();
            self.measurement.get_or_insert(BaseMeasurement {
                until: now + rtt.max(MEASUREMENT_MIN),
                rtt_min: rtt,
            });
        }

        if let Some(measurement) = &mut self.measurement {
            measurement.rtt_min = measurement.rtt_min.min(rtt);
            if sent_at > measurement.until {
                self.base = Some(measurement.rtt_min);
                self.measurement = None;
            }
        }
    }

    pub(crate) fn on_round(&mut self, round: &Round) {
        let period = &mut self.periods[0];
        period.peak = period.peak.max(round.rtt_mean());
        period.has_loss |= round.lost_bytes > 0.0;
    }

    /// The least round trip since the last measurement.
    pub(crate) fn base(&self) -> Duration {
        self.base.unwrap_or_default()
    }

    /// During a measurement: until when the connection should leave the queue empty.
    pub(crate) fn drain_until(&self) -> Option<Time> {
        self.measurement.map(|measurement| measurement.until)
    }

    /// The queue to aim at, where the buffer has room.
    pub(crate) fn allowance_max(&self) -> Duration {
        self.base().mul_f64(QUEUE_SHARE) + QUEUE_MARGIN
    }

    /// The queue to aim at. A loss may mean that the buffer is short, and TCP beside us would
    /// starve if we filled it. So we then take only half of the longest queue that we have seen.
    pub(crate) fn allowance(&self) -> Duration {
        if !self.periods.iter().any(|period| period.has_loss) {
            return self.allowance_max();
        }

        let peak = self.periods.iter().map(|period| period.peak).max();
        let buffer = peak.unwrap_or_default().saturating_sub(self.least_ever);
        (buffer / 2).clamp(QUEUE_MIN, self.allowance_max())
    }
}
