//! Sets the window once a round trip, from the delivery rate and the delays.

use std::time::Duration;

use opus_core::Time;

use crate::{
    delays::{PathDelays, QUEUE_MARGIN},
    round::{Ack, Round},
};

/// Two packets, which a receiver acknowledges without waiting for its timer.
const WINDOW_MIN: f64 = 2.0 * PACKET_BYTES;

/// A peer can inflate the rate by acknowledging early. quinn stops pacing at 4 GiB.
const WINDOW_MAX: f64 = 64e6;

/// Only whole packets leave, which matters in a small window.
const PACKET_BYTES: f64 = 1_500.0;

/// Added to each congested window, so that a slow connection catches up with the others.
const BONUS_BYTES: f64 = 0.75 * PACKET_BYTES;

/// A connection that has less of its window in flight is limited by its program.
const USED_SHARE_MIN: f64 = 0.7;

/// Loss is heavy above this share of about the last `LOSS_MEMORY_BYTES`.
pub(crate) const HEAVY_LOSS: f64 = 0.1;
const LOSS_MEMORY_BYTES: f64 = 400e3;

/// A few losses among the first packets are no evidence.
const LOSS_EVIDENCE_BYTES_MIN: f64 = 150e3;

/// Windows, in multiples of the base: while it is measured, after heavy loss, and on a free path.
const GAIN_DRAINING: f64 = 0.6;
const GAIN_OVERLOADED: f64 = 0.9;
const GAIN_FREE: f64 = 2.0;

/// The window returns within 16 rounds after heavy loss.
const CAUTION_STEP: f64 = 1.0 / 16.0;

/// A path counts as free this long after its last congestion. TCP needs some seconds to take back
/// what it has given up after a loss.
const RECOVERY: Duration = Duration::from_secs(6);

/// The congestion window of one connection.
///
/// Connections that may share a line should use the same clock, such as the time since 1970.
#[derive(Clone, Debug)]
pub struct Controller {
    window: f64,
    round: Round,
    delays: PathDelays,
    /// Samples of the delivery rate in bytes per second; the newest is first.
    rates: [f64; 8],
    loss: FadingLoss,
    /// The end of the last round that filled the window, and met a queue or heavy loss.
    congested_at: Option<Time>,
    /// 1 after heavy loss, and then falling to 0.
    caution: f64,
    is_draining: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct FadingLoss {
    lost_bytes: f64,
    all_bytes: f64,
}

impl Controller {
    /// The least window on a free path: 32 packets, for the start and for key frames.
    pub const FIRST_WINDOW: u64 = 38_400;

    pub fn new(now: Time) -> Self {
        Self {
            window: Self::FIRST_WINDOW as f64,
            round: Round::new(now),
            delays: PathDelays::new(now),
            rates: [0.0; 8],
            loss: FadingLoss::default(),
            congested_at: None,
            caution: 0.0,
            is_draining: false,
        }
    }

    pub fn on_ack(&mut self, now: Time, ack: Ack) {
        self.round.add(now, ack);
        self.delays.on_ack(now, ack.sent_at);

        self.is_draining = false;
        if let Some(until) = self.delays.drain_until()
            && self.freedom(now) < 1.0
        {
            self.is_draining = now < until;
            self.round.is_held_back = true;
        }

        if self.round.ends_with(now, ack) {
            self.end_round(now);
        }
    }

    pub fn on_loss(&mut self, bytes: u64) {
        self.round.lost_bytes += bytes as f64;
    }

    /// A router has marked a packet by ECN. Unlike a loss, that is never random.
    pub const fn on_mark(&mut self) {
        self.round.is_marked = true;
    }

    /// All packets of several round trips were lost. The window returns once a new one arrives.
    pub const fn on_outage(&mut self, now: Time) {
        self.window = WINDOW_MIN;
        self.round = Round::new(now);
        self.round.is_held_back = true;
    }

    /// The bytes that may be in flight.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the value is clamped"
    )]
    pub fn window(&self) -> u64 {
        let mut window = self.window;
        if self.is_draining {
            window = window.min(GAIN_DRAINING * self.bytes_in(self.delays.base()));
        }
        window.clamp(WINDOW_MIN, WINDOW_MAX) as u64
    }

    fn end_round(&mut self, now: Time) {
        let round = std::mem::replace(&mut self.round, Round::new(now));
        self.delays.on_round(now, &round);
        self.loss.add(&round);

        let is_lossy =
            round.is_marked || (round.lost_bytes > 0.0 && self.loss.share() > HEAVY_LOSS);
        let is_strained = is_lossy || self.has_queue(now, &round);
        let in_flight = round.bytes_in_flight(now);
        // On a slow line, a small part of the first window overflows the buffer.
        let overflows =
            is_lossy && in_flight > WINDOW_MIN && self.delays.has_standing_queue(&round);
        let is_full = overflows || in_flight >= USED_SHARE_MIN * (self.window - PACKET_BYTES);
        if is_full && is_strained {
            self.congested_at = Some(now);
        }

        // A program with a window of its own may never fill one that stems from a faster past.
        let is_busy = is_full || in_flight > Self::FIRST_WINDOW as f64;
        let rate = round.bytes_per_s(now);
        if rate > self.rate() || (is_busy && is_strained && !round.is_held_back) {
            self.rates.rotate_right(1);
            self.rates[0] = rate;
        }

        self.caution = if is_full && is_lossy {
            1.0
        } else {
            (self.caution - CAUTION_STEP).max(0.0)
        };
        let cautious = GAIN_OVERLOADED * self.bytes_in(self.delays.base());
        let usual = self.usual_window(now, &round);
        self.window = usual - self.caution * (usual - cautious).max(0.0);
    }

    /// A free path has not shown the length of its buffer, so only a long queue counts there.
    fn has_queue(&self, now: Time, round: &Round) -> bool {
        let allowance = if self.freedom(now) < 1.0 {
            self.delays.allowance()
        } else {
            self.delays.allowance_max()
        };
        round.rtt_min > self.delays.base() + allowance / 3
    }

    fn usual_window(&self, now: Time, round: &Round) -> f64 {
        // The best samples of many connections add up to more than their line carries.
        let rate = if self.delays.is_crowded(round) {
            self.mean_rate()
        } else {
            self.rate()
        };

        let base = self.delays.base();
        let congested = rate * (base + self.delays.allowance()).as_secs_f64() + BONUS_BYTES;
        let free = self.bytes_in(base.mul_f64(GAIN_FREE) + QUEUE_MARGIN);
        let free = free.max(Self::FIRST_WINDOW as f64);

        congested + self.freedom(now) * (free - congested)
    }

    /// Rises from 0 at a congestion to 1 after [`RECOVERY`], slowly at first.
    fn freedom(&self, now: Time) -> f64 {
        let calm = self.congested_at.map_or(RECOVERY, |at| now.since(at));
        let share = calm.min(RECOVERY).div_duration_f64(RECOVERY);
        share * share
    }

    fn bytes_in(&self, time: Duration) -> f64 {
        self.rate() * time.as_secs_f64()
    }

    fn rate(&self) -> f64 {
        self.rates.into_iter().fold(0.0, f64::max)
    }

    fn mean_rate(&self) -> f64 {
        let samples = self.rates.iter().filter(|&&rate| rate > 0.0).count();
        self.rates.iter().sum::<f64>() / samples.max(1) as f64
    }
}

impl FadingLoss {
    fn add(&mut self, round: &Round) {
        let bytes = round.acked_bytes + round.lost_bytes;
        let kept = libm::exp(-bytes / LOSS_MEMORY_BYTES);

        self.lost_bytes = kept * self.lost_bytes + round.lost_bytes;
        self.all_bytes = kept * self.all_bytes + bytes;
    }

    fn share(self) -> f64 {
        self.lost_bytes / self.all_bytes.max(LOSS_EVIDENCE_BYTES_MIN)
    }
}

#[cfg(test)]
mod tests;
