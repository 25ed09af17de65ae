//! Loss and outage estimates of a link over three time scales.
//!
//! Counts decay with mean lifetimes of 1 s, 30 s and 10 min. The longest window has the least
//! noise, and its upper 90 % bound is the value for planning. A shorter window replaces it as soon
//! as its estimate is significantly higher. Plans thus react to a degraded link within seconds, but
//! trust a recovered one only after minutes.

use std::time::Duration;

use opus_core::Time;

use crate::outage::{Acks, Prior, SendCounts};

/// Mean lifetimes of the windows, longest first.
const LIFETIMES: [Duration; 3] = [
    Duration::from_secs(600),
    Duration::from_secs(30),
    Duration::from_secs(1),
];

/// Quantile used for planning: the true value is lower with 90 % probability.
const PLANNED: f64 = 0.9;

/// Significance level for a shorter window to override. At 0.1, every tenth check would wrongly
/// mark a link as bad.
const SIGNIFICANCE: f64 = 0.01;

/// Interval between decay steps. In between, counting an acknowledgement takes only a few
/// additions.
const DECAY_INTERVAL: Duration = Duration::from_millis(100);

/// A link counts as broken above this share of lost pairs, and as mended after 30 s without one.
/// Chance would explain such a run in one of 500 cases.
const BROKEN_SHARE: f64 = 0.05;
const MENDED_PAIRS: u32 = 120;

/// Loss and outage of one link.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LossRates {
    /// Probability that one send is lost outside an outage, 0..=1.
    pub loss: f64,
    /// Probability that all sends are lost for longer than a round trip, 0..=1.
    pub outage: f64,
}

/// Decaying send and loss counts of one link.
#[derive(Clone, Copy, Debug, Default)]
pub struct Losses {
    /// In the order of [`LIFETIMES`].
    windows: [SendCounts; 3],
    /// Counts since the last decay step.
    fresh: SendCounts,
    decayed_at: Time,
    /// Whether the last pair or batch was lost entirely.
    out: bool,
    /// Pairs since the last one that was lost entirely.
    good_pairs: u32,
    started_at: Time,
}

impl Losses {
    /// Empty counts that replace a link's history.
    pub(crate) fn starting_at(now: Time) -> Self {
        Self {
            started_at: now,
            ..Self::default()
        }
    }

    /// Whether a send belongs to this history. Outcomes of earlier sends arrive for seconds.
    pub(crate) fn covers(&self, sent_at: Time) -> bool {
        sent_at >= self.started_at
    }

    /// Counts a pair of probes sent one RTO apart. The flags are true for a probe that arrived.
    pub fn count_pair(&mut self, now: Time, first: bool, second: bool) {
        self.decay(now);
        self.fresh.add_pair(first, second, self.out);
        self.out = !first && !second;

        self.good_pairs = if self.out {
            0
        } else {
            self.good_pairs.saturating_add(1)
        };
    }

    /// Whether the link was broken, and has been good for 30 s.
    pub(crate) fn is_mended(&self) -> bool {
        self.good_pairs >= MENDED_PAIRS && self.windows[1].lost_pair_share() > BROKEN_SHARE
    }

    /// Counts frames by their acknowledgements.
    pub fn count_acks(&mut self, now: Time, acks: Acks, prior: Prior) {
        self.decay(now);
        let has_unrepeated = acks.lost > acks.again;
        let share = if has_unrepeated {
            self.windows[0].both_lost_share(prior)
        } else {
            0.0
        };
        self.fresh.add_acks(acks, share, self.out);
        if acks.sent > 0 {
            self.out = acks.lost >= acks.sent;
        }
    }

    /// Values for planning: the upper 90 % bounds.
    pub fn planned(&self, prior: Prior) -> LossRates {
        let memories = self.windows.map(|mut window| {
            window.add(&self.fresh);
            window
        });
        let [long, ..] = &memories;
        let mut rates = LossRates {
            loss: long.loss(prior).quantile(PLANNED),
            outage: long.outage(prior, true).quantile(PLANNED),
        };
        for window in &memories[1..] {
            let (loss, outage) = (window.loss(prior), window.outage(prior, false));
            if loss.cumulated(rates.loss) < SIGNIFICANCE {
                rates.loss = loss.quantile(PLANNED);
            }
            if outage.cdf(rates.outage) < SIGNIFICANCE {
                rates.outage = outage.quantile(PLANNED);
            }
        }
        rates
    }

    /// Expected values over the longest window, for display and for the overlay's median.
    pub fn expected(&self, prior: Prior) -> LossRates {
        let mut window = self.windows[0];
        window.add(&self.fresh);
        LossRates {
            loss: window.loss(prior).mean(),
            outage: window.outage(prior, false).mean(),
        }
    }

    fn decay(&mut self, now: Time) {
        let passed = now.since(self.decayed_at);
        if passed < DECAY_INTERVAL {
            return;
        }
        for (window, life) in self.windows.iter_mut().zip(LIFETIMES) {
            window.add(&self.fresh);
            window.decay(libm::exp(-passed.as_secs_f64() / life.as_secs_f64()));
        }
        self.fresh = SendCounts::default();
        self.decayed_at = now;
    }
}

#[cfg(test)]
mod tests;
