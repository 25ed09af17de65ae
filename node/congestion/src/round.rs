//! Sums up the acknowledgements and losses of one round trip.

use std::time::Duration;

use opus_core::Time;

/// Shorter rounds would measure the scheduler instead of the path.
const ROUND_MIN: Duration = Duration::from_millis(20);

/// An acknowledged packet.
#[derive(Clone, Copy, Debug)]
pub struct Ack {
    pub sent_at: Time,
    pub bytes: u64,
}

/// The time until a packet that was sent after its start is acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Round {
    began_at: Time,
    pub(crate) acked_bytes: f64,
    pub(crate) lost_bytes: f64,
    pub(crate) rtt_min: Duration,
    rtt_sum: Duration,
    acks: u32,
    /// Whether a router has signalled a queue by ECN.
    pub(crate) is_marked: bool,
    /// Whether the window was lowered on purpose, so that a low rate proves nothing.
    pub(crate) is_held_back: bool,
}

impl Round {
    pub(crate) const fn new(now: Time) -> Self {
        Self {
            began_at: now,
            acked_bytes: 0.0,
            lost_bytes: 0.0,
            rtt_min: Duration::MAX,
            rtt_sum: Duration::ZERO,
            acks: 0,
            is_marked: false,
            is_held_back: false,
        }
    }

    pub(crate) fn add(&mut self, now: Time, ack: Ack) {
        let rtt = now.since(ack.sent_at);
        self.rtt_min = self.rtt_min.min(rtt);
        self.rtt_sum = self.rtt_sum.saturating_add(rtt);

        self.acks = self.acks.saturating_add(1);
        self.acked_bytes += ack.bytes as f64;
    }

    pub(crate) fn ends_with(&self, now: Time, ack: Ack) -> bool {
        ack.sent_at >= self.began_at && now.since(self.began_at) >= ROUND_MIN
    }

    pub(crate) fn bytes_per_s(&self, now: Time) -> f64 {
        self.acked_bytes / now.since(self.began_at).as_secs_f64()
    }

    pub(crate) fn rtt_mean(&self) -> Duration {
        self.rtt_sum / self.acks.max(1)
    }

    /// The mean number of bytes in flight, by Little's law.
    pub(crate) fn bytes_in_flight(&self, now: Time) -> f64 {
        let share = self.rtt_mean().div_duration_f64(now.since(self.began_at));
        (self.acked_bytes + self.lost_bytes) * share
    }
}
