//! Holds the bytes in flight near the path's bandwidth-delay product.
//!
//! Sockets, muxers and circuit relays would otherwise queue megabytes ahead of the next small
//! request. By Little's law, bytes in flight divided by their round trip give the path's rate. The
//! window is that rate times a target delay, as in FAST TCP (Wei et al. 2006). Congestion control
//! remains with the transports.

use std::{collections::VecDeque, time::Duration};

use opus_core::Time;

/// Bounds of the window, bytes.
pub(crate) const FLIGHT_MIN: u64 = 16 << 10;
const FLIGHT_MAX: u64 = 16 << 20;
const FLIGHT_INITIAL: u64 = 64 << 10;
/// Factor by which the window may exceed the bytes that were in flight.
const GROWTH_MAX: u64 = 4;
/// Shortest round, so that a single late wake-up does not look like a queue.
const ROUND_MIN: Duration = Duration::from_millis(20);
/// Age at which the base delay is measured again, with a drained queue as in BBR.
const BASE_AGE_MAX: Duration = Duration::from_secs(10);
/// The same after the window has halved, because the delay may come from a queue of other traffic.
const BASE_AGE_SHRUNK: Duration = Duration::from_secs(1);
/// Rounds of that measurement. The first drains the queue.
const PROBE_ROUNDS: u8 = 2;
/// Timed batches in flight. Overflow: further ones are not timed.
const MARKS_MAX: usize = 1_024;

/// The priority of a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Aim {
    /// Other clients wait in the same queue.
    Delay,
    /// The window also covers the two round trips in which a transport repairs a loss.
    Throughput,
}

/// The window of one sequence of bytes on one path.
#[derive(Debug)]
pub(crate) struct Flight {
    window: u64,
    /// The largest window since `base_at`.
    peak: u64,
    /// The round trip without a queue of our own.
    base: Duration,
    base_at: Time,
    /// The base before a measurement whose result has not been checked yet.
    base_before: Option<Duration>,
    /// The window during the last measurement.
    probed_window: u64,
    marks: VecDeque<Mark>,
    round: FlightRound,
    /// While the base delay is measured: the window, and the rounds left.
    probe: Option<(u64, u8)>,
}

#[derive(Debug)]
struct Mark {
    end: u64,
    sent_at: Time,
    in_flight: u64,
}

/// The samples until a batch that was sent after `since` is acknowledged.
#[derive(Debug, Default)]
struct FlightRound {
    since: Time,
    /// The largest window that a sample supports.
    window: u64,
    has_met_target: bool,
}

impl Default for Flight {
    fn default() -> Self {
        Self {
            window: FLIGHT_INITIAL,
            peak: 0,
            base: Duration::MAX,
            base_at: Time::ZERO,
            base_before: None,
            probed_window: 0,
            marks: VecDeque::new(),
            round: FlightRound::default(),
            probe: None,
        }
    }
}

impl Flight {
    /// Records a batch that ends at position `end`. `in_flight` includes it.
    pub(crate) fn on_sent(&mut self, now: Time, end: u64, in_flight: u64) {
        if self.marks.len() < MARKS_MAX {
            self.marks.push_back(Mark {
                end,
                sent_at: now,
                in_flight,
            });
        }
    }

    pub(crate) fn on_acked(&mut self, now: Time, position: u64, aim: Aim) {
        let count = self.marks.partition_point(|mark| mark.end <= position);
        let Some(mark) = self.marks.drain(..count).next_back() else {
            return;
        };
        let delay = now.since(mark.sent_at);
        self.on_round_trip(now, delay);
        let target = match aim {
            Aim::Delay => self.base + self.base / 8 + Duration::from_millis(15),
            Aim::Throughput => 3 * self.base + Duration::from_millis(50),
        };
        let supported = scaled(mark.in_flight, target, delay).min(GROWTH_MAX * mark.in_flight);
        self.round.window = self.round.window.max(supported);
        self.round.has_met_target |= delay <= target;
        if self.probe.is_none() {
            self.window = self.window.max(supported);
            self.peak = self.peak.max(self.window);
        }
        if mark.sent_at >= self.round.since && now.since(self.round.since) >= ROUND_MIN {
            self.end_round(now, target);
        }
    }

    pub(crate) fn on_round_trip(&mut self, now: Time, delay: Duration) {
        self.base = self.base.min(delay);
        if delay <= self.base + self.base / 8 {
            self.base_at = now;
            self.peak = self.window;
        }
    }

    /// The bytes that may be in flight.
    pub(crate) fn window(&self) -> u64 {
        self.probe.map_or(self.window, |(window, _)| window)
    }

    fn end_round(&mut self, now: Time, target: Duration) {
        let round = std::mem::take(&mut self.round);
        self.round.since = now;
        if let Some((window, rounds)) = self.probe {
            self.probe = (rounds > 1).then_some((window, rounds - 1));
            return;
        }
        if !round.has_met_target {
            self.window = round.window.max(self.window / 2).max(FLIGHT_MIN);
        }
        let age = now.since(self.base_at);
        let has_risen = |before: &Duration| self.base > *before + *before / 8;
        if let Some(before) = self.base_before.take().filter(has_risen) {
            // A path that has slowed down keeps a queue during the measurement, and looks longer.
            self.window = scaled(self.window, before, self.base).max(FLIGHT_MIN);
            self.start_probe(scaled(self.probed_window, before, self.base));
        } else if age >= BASE_AGE_MAX || age >= BASE_AGE_SHRUNK && self.window <= self.peak / 2 {
            let product = scaled(round.window, self.base, target);
            self.start_probe(product / 4 * 3);
        }
    }

    fn start_probe(&mut self, window: u64) {
        self.probed_window = window.max(FLIGHT_MIN / 2);
        self.probe = Some((self.probed_window, PROBE_ROUNDS));
        self.base_before = Some(std::mem::replace(&mut self.base, Duration::MAX));
    }
}

fn scaled(bytes: u64, numerator: Duration, denominator: Duration) -> u64 {
    let scaled = u128::from(bytes) * numerator.as_micros() / denominator.as_micros().max(1);
    u64::try_from(scaled).map_or(FLIGHT_MAX, |bytes| bytes.min(FLIGHT_MAX))
}
