//! Turns the packet counters of a connection into its recent share of lost packets.

use std::time::Duration;

use opus_core::Time;

use crate::{controller::HEAVY_LOSS, delays::QUEUE_MIN};

/// The weight of a packet falls to 1/e in this time.
const MEMORY: Duration = Duration::from_secs(5);

/// A quiet connection remembers this many packets, however old they are.
const REMEMBERED_MIN: f64 = 100.0;

/// See [`PathQuality`].
const TCP_LOSS: f64 = 0.01;
const DETOUR_LOSS: f64 = 0.07;

/// Fewer packets prove nothing.
const EVIDENCE_MIN: f64 = 20.0;

/// Packets since the start of a connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct PacketTotals {
    pub sent: u64,
    pub lost: u64,
}

/// What a connection has measured about its path.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct PathQuality {
    /// The least round trip so far.
    pub rtt_min: Duration,
    /// The smoothed round trip. Unlike a ping on a stream, it contains no repairs.
    pub rtt: Duration,
    /// The share of recent packets that were lost, once enough were sent.
    pub loss: Option<f64>,
    /// Whether the loss is clearly above the 5 % that repairs cope with.
    pub needs_detour: bool,
    /// Whether it has ever been clearly above 1 %, which slows TCP even on a short path.
    pub was_lossy: bool,
}

impl PathQuality {
    /// Whether a full window is likely to contain a lost packet.
    pub fn is_lossy(&self) -> bool {
        self.loss.is_some_and(|loss| loss >= 0.003)
    }

    /// Whether the path has a queue or heavy loss, and so may be full.
    pub fn is_strained(&self) -> bool {
        self.rtt > self.rtt_min + QUEUE_MIN || self.loss.is_some_and(|loss| loss > HEAVY_LOSS)
    }
}

/// The recent loss of one connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct LossGauge {
    updated_at: Time,
    totals: PacketTotals,
    sent: f64,
    lost: f64,
    was_lossy: bool,
}

impl LossGauge {
    /// A gauge that ignores the packets so far.
    pub fn after(totals: PacketTotals) -> Self {
        Self {
            totals,
            ..Self::default()
        }
    }

    /// The total of lost packets may fall, if a repair turns out to be needless.
    pub fn update(&mut self, now: Time, totals: PacketTotals) {
        let faded = libm::exp(-now.since(self.updated_at).div_duration_f64(MEMORY));
        let kept = faded.max(REMEMBERED_MIN / self.sent.max(REMEMBERED_MIN));

        self.sent = kept * self.sent + totals.sent.saturating_sub(self.totals.sent) as f64;
        self.lost = (kept * self.lost + (totals.lost as f64 - self.totals.lost as f64)).max(0.0);
        self.totals = totals;
        self.updated_at = now;
        self.was_lossy |= self.exceeds(TCP_LOSS);
    }

    /// From 0 to 1, once enough packets were sent.
    pub fn share(&self) -> Option<f64> {
        (self.sent >= EVIDENCE_MIN).then(|| (self.lost / self.sent).min(1.0))
    }

    /// Completes the measurements of a connection.
    pub fn quality(&self, rtt_min: Duration, rtt: Duration) -> PathQuality {
        PathQuality {
            rtt_min,
            rtt,
            loss: self.share(),
            needs_detour: self.exceeds(DETOUR_LOSS),
            was_lossy: self.was_lossy,
        }
    }

    /// Whether the loss is above `share` by more than chance easily explains.
    fn exceeds(&self, share: f64) -> bool {
        let expected = share * self.sent;

        self.sent >= EVIDENCE_MIN && self.lost > expected + 1.5 * expected.sqrt()
    }

    /// The number of packets on which the share rests.
    pub const fn packets(&self) -> f64 {
        self.sent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_a_change_of_loss_within_fifteen_seconds() {
        let mut gauge = LossGauge::default();
        for second in 0..=75_u64 {
            let totals = PacketTotals {
                sent: 500 * second,
                lost: 100 * second.saturating_sub(60),
            };
            gauge.update(Time::from_secs(second), totals);
        }

        assert!((0.18..0.2).contains(&gauge.share().unwrap()));
    }

    #[test]
    fn needless_repairs_and_those_of_the_handshake_are_no_loss() {
        let mut gauge = LossGauge::after(PacketTotals { sent: 3, lost: 4 });

        gauge.update(Time::ZERO, PacketTotals { sent: 43, lost: 14 });
        assert_eq!(gauge.share(), Some(0.25));

        gauge.update(Time::ZERO, PacketTotals { sent: 53, lost: 4 });
        assert_eq!(gauge.share(), Some(0.0));
    }

    #[test]
    fn quiet_connection_collects_its_evidence_slowly() {
        let mut gauge = LossGauge::default();

        gauge.update(Time::ZERO, PacketTotals { sent: 10, lost: 5 });
        assert_eq!(gauge.share(), None);

        gauge.update(Time::from_secs(600), PacketTotals { sent: 20, lost: 5 });
        assert_eq!(gauge.share(), Some(0.25));
    }
}
