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

/// TCP overflows a buffer again within this time.
const OVERFLOW_MEMORY: Duration = Duration::from_secs(15);

/// In a longer buffer, TCP takes its share without help.
const SHORT_BUFFER_ALLOWANCES: u32 = 4;

#[derive(Clone, Debug)]
pub(crate) struct PathDelays {
    base: Option<Duration>,
    /// Unlike the base, this never includes the queue of another program that started later.
    least_ever: Duration,
    period_number: u64,
    overflow: Option<BufferOverflow>,
    measurement: Option<BaseMeasurement>,
}

/// What the recent losses show about the buffer.
#[derive(Clone, Copy, Debug)]
struct BufferOverflow {
    last_at: Time,
    /// The smoothed round trip at a loss. A maximum would count each stall of the machine.
    rtt: Duration,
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
            overflow: None,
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

    pub(crate) fn on_round(&mut self, now: Time, round: &Round) {
        self.overflow
            .take_if(|overflow| now.since(overflow.last_at) > OVERFLOW_MEMORY);

        if round.lost_bytes > 0.0 {
            let sample = round.rtt_mean();
            let earlier = self.overflow.map_or(sample, |overflow| overflow.rtt);
            self.overflow = Some(BufferOverflow {
                last_at: now,
                rtt: (3 * earlier + sample) / 4,
            });
        }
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
    /// starve if we filled it. So we then take only half of the queue at which losses occur.
    pub(crate) fn allowance(&self) -> Duration {
        let half = self.buffer().map_or(Duration::MAX, |buffer| buffer / 2);
        half.clamp(QUEUE_MIN, self.allowance_max())
    }

    /// Whether a queue stood in a short buffer during the whole round.
    pub(crate) fn is_crowded(&self, round: &Round) -> bool {
        let is_short = |buffer| buffer < SHORT_BUFFER_ALLOWANCES * self.allowance_max();
        self.buffer().is_some_and(is_short) && round.rtt_min > self.base() + self.allowance() / 2
    }

    /// Whether all packets of the round met a queue, even one that the base includes.
    pub(crate) fn has_standing_queue(&self, round: &Round) -> bool {
        round.rtt_min.saturating_sub(self.least_ever) > 2 * QUEUE_MIN
    }

    fn buffer(&self) -> Option<Duration> {
        Some(self.overflow?.rtt.saturating_sub(self.least_ever))
    }
}
