//! A directed link, which computes the arrival time of each frame.
//!
//! A frame waits for capacity, may be lost, and then takes the delay plus jitter. A datagram can be
//! lost, duplicated and reordered. On a stream, a loss costs one retransmission timeout and delays
//! all later data.

use std::time::Duration;

use opus_core::{Seed, Time};

use crate::{
    conditions::{Conditions, Loss},
    draws::Draws,
};

/// Retransmission timeout beyond one round trip. This is the minimum in common TCP stacks.
pub const RTO_MIN: Duration = Duration::from_millis(200);

/// The result of sending a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It never arrives.
    Lost,
    /// It arrives once.
    Deliver(Time),
    /// It arrives twice, with the earlier time first.
    Twice(Time, Time),
    /// A cut holds the frame. The caller must keep it in order and resend it after the repair. Only
    /// streams are held.
    Held,
}

/// Derives the key of a link's random draws.
pub(crate) fn key(seed: Seed) -> u64 {
    let bytes = seed.bytes();
    u64::from_le_bytes(*bytes.first_chunk().expect("a seed has 32 bytes"))
}

/// The state of a used link. Draws are derived from the frame number, so it takes 32 bytes. A
/// generator per link would take 320.
#[derive(Clone, Debug)]
pub(crate) struct LinkState {
    key: u64,
    /// Frames sent so far. The draws repeat after 2^32 frames.
    frames: u32,
    /// End of the current transmission in nanoseconds. Microseconds are too coarse for small
    /// frames.
    free_at_ns: u64,
    /// Latest arrival of a stream's bytes so far.
    arrived_at: Time,
    /// The bad state of Gilbert's chain.
    in_burst: bool,
}

impl LinkState {
    pub(crate) const fn new(key: u64) -> Self {
        Self {
            key,
            frames: 0,
            free_at_ns: 0,
            arrived_at: Time::ZERO,
            in_burst: false,
        }
    }

    pub(crate) fn send(
        &mut self,
        now: Time,
        bytes: usize,
        delay: Duration,
        conditions: &Conditions,
    ) -> Fate {
        if !self.has_room(now, bytes, conditions) {
            return Fate::Lost;
        }
        let mut draws = self.next_draws();
        let sent_at = self.serialise(now, bytes, conditions);
        if self.loses(&mut draws, conditions.loss) {
            return Fate::Lost;
        }
        let once = sent_at + travel(&mut draws, delay, conditions);
        if !draws.happens(conditions.duplicate) {
            return Fate::Deliver(once);
        }
        let again = sent_at + travel(&mut draws, delay, conditions);
        Fate::Twice(once.min(again), once.max(again))
    }

    pub(crate) fn send_in_order(
        &mut self,
        now: Time,
        bytes: usize,
        delay: Duration,
        conditions: &Conditions,
    ) -> Time {
        let mut draws = self.next_draws();
        let sent_at = self.serialise(now, bytes, conditions);
        let lost = self.loses(&mut draws, conditions.loss);
        let timeout = if lost {
            delay.saturating_mul(2) + RTO_MIN
        } else {
            Duration::ZERO
        };
        let arrives = sent_at + timeout + travel(&mut draws, delay, conditions);
        self.arrived_at = self.arrived_at.max(arrives);
        self.arrived_at
    }

    pub(crate) fn has_room(&self, now: Time, bytes: usize, conditions: &Conditions) -> bool {
        let waiting = self.backlog_bytes(now, conditions);
        waiting == 0 || waiting.saturating_add(bytes as u64) <= conditions.queue_bytes
    }

    /// The end of the last transmission.
    pub(crate) const fn free_at(&self) -> Time {
        Time(self.free_at_ns.div_ceil(1_000))
    }

    pub(crate) fn backlog_bytes(&self, now: Time, conditions: &Conditions) -> u64 {
        let Some(bytes_per_s) = conditions.bytes_per_s else {
            return 0;
        };
        let waiting_ns = self.free_at_ns.saturating_sub(nanos(now));
        let bytes = u128::from(waiting_ns) * u128::from(bytes_per_s) / 1_000_000_000;
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }

    /// Whether the link is idle, so that dropping its state changes no arrival time.
    pub(crate) fn is_quiet(&self, now: Time) -> bool {
        self.free_at_ns <= nanos(now) && self.arrived_at <= now
    }

    fn next_draws(&mut self) -> Draws {
        let draws = Draws::new(self.key, self.frames.into());
        self.frames = self.frames.wrapping_add(1);
        draws
    }

    /// Reserves capacity for `bytes` and returns the end of their transmission.
    fn serialise(&mut self, now: Time, bytes: usize, conditions: &Conditions) -> Time {
        let Some(bytes_per_s) = conditions.bytes_per_s else {
            return now;
        };
        let takes_ns = (bytes as u128 * 1_000_000_000).div_ceil(u128::from(bytes_per_s));
        let takes_ns = u64::try_from(takes_ns).unwrap_or(u64::MAX);
        self.free_at_ns = self.free_at_ns.max(nanos(now)).saturating_add(takes_ns);
        self.free_at()
    }

    fn loses(&mut self, draws: &mut Draws, loss: Loss) -> bool {
        match loss {
            Loss::None => false,
            Loss::Bernoulli { rate } => draws.happens(rate),
            Loss::Gilbert { rate, burst_frames } => {
                let leave = 1.0 / burst_frames;
                // In the long run as many bursts begin as end: enter * (1 - rate) = leave * rate.
                let enter = (leave * rate / (1.0 - rate)).min(1.0);
                let stays = draws.happens(if self.in_burst { 1.0 - leave } else { enter });
                self.in_burst = stays;
                stays
            }
        }
    }
}

/// Samples the transit time: the delay, its jitter, and up to one more delay if reordered.
fn travel(draws: &mut Draws, delay: Duration, conditions: &Conditions) -> Duration {
    let jitter = conditions.jitter * draws.unit();
    let held_up = if draws.happens(conditions.reorder) {
        draws.unit()
    } else {
        0.0
    };
    delay + fraction(delay, jitter + held_up)
}

/// Multiplies `delay` by a non-negative factor and truncates to microseconds.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "delays are far below 2^53 microseconds and the factor is not negative"
)]
fn fraction(delay: Duration, times: f64) -> Duration {
    Duration::from_micros((delay.as_micros() as f64 * times) as u64)
}

const fn nanos(at: Time) -> u64 {
    at.as_micros().saturating_mul(1_000)
}

#[cfg(test)]
mod tests;
