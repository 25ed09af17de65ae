//! Separates outage from loss by sending twice.
//!
//! An *outage* affects every send of a frame over a link, while *loss* affects each send
//! independently. Retransmission therefore repairs only loss. A single send cannot distinguish
//! them, but a pair sent one RTO apart can. Let `p1` be the fraction of pairs whose first send was
//! lost, and `p11` the fraction with both lost:
//!
//! ```text
//! loss = (p1 - p11) / (1 - p1)        1 - outage = (1 - p1) / (1 - loss)
//! ```
//!
//! Probes always go in pairs, so a loss of either half counts. Frames are sent a second time only
//! after a loss. [`SendCounts`] combines both kinds. A send counts towards the loss if the other
//! half of its pair arrived, which rules out an outage. Pairs lost entirely, beyond the square of
//! the loss, count as outage. This yields the formulas above without subtracting two noisy
//! fractions, so results stay in 0..=1.
//!
//! An outage that begins or ends between the two halves counts as a loss.

use opus_model::Beta;

/// Send and loss counts of a link. They are real numbers because they decay.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SendCounts {
    /// First sends.
    firsts: f64,
    /// Sends lost while the other half of their pair arrived.
    lost: f64,
    /// Sends that arrived, in pairs where a loss would have been counted.
    through: f64,
    /// Pairs lost entirely.
    both_lost: f64,
    /// Runs of consecutive pairs lost entirely.
    episodes: f64,
}

/// Outcome of frames on one link.
///
/// A lost frame may be retransmitted over the same link after one RTO. Further sends are not
/// counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Acks {
    /// Frames sent for the first time.
    pub sent: u32,
    /// Frames not acknowledged in time.
    pub lost: u32,
    /// Lost frames that were retransmitted.
    pub again: u32,
    /// Retransmissions that were lost too.
    pub lost_again: u32,
}

/// Prior estimate for a link with few samples: the median of the overlay's links.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Prior {
    /// Loss, 0..=1.
    pub loss: f64,
    /// Outage, 0..=1.
    pub outage: f64,
}

/// Weight of the prior in samples: about twelve seconds of an idle link.
const PRIOR_WEIGHT: f64 = 50.0;

/// Clamps to 0..=1, mapping NaN to 0.
pub(crate) fn probability(value: f64) -> f64 {
    if value > 0.0 { value.min(1.0) } else { 0.0 }
}

impl Default for Prior {
    /// The prior for an unmeasured overlay: 0.001 each.
    fn default() -> Self {
        Self {
            loss: 1e-3,
            outage: 1e-3,
        }
    }
}

impl Prior {
    /// Clamps both values to 0..=1, mapping NaN to 0.
    #[must_use]
    pub fn clamped(self) -> Self {
        Self {
            loss: probability(self.loss),
            outage: probability(self.outage),
        }
    }

    /// Separate medians of loss and outage; `None` without links.
    pub fn median(links: impl IntoIterator<Item = Self>) -> Option<Self> {
        let links = links.into_iter().map(Self::clamped);
        let (mut loss, mut outage): (Vec<f64>, Vec<f64>) =
            links.map(|link| (link.loss, link.outage)).unzip();
        let middle = loss.len() / 2;
        if loss.is_empty() {
            return None;
        }
        Some(Self {
            loss: *loss.select_nth_unstable_by(middle, f64::total_cmp).1,
            outage: *outage.select_nth_unstable_by(middle, f64::total_cmp).1,
        })
    }
}

impl SendCounts {
    /// Counts a probe pair by which halves arrived. `follows` is true if the previous pair was lost
    /// entirely.
    pub fn add_pair(&mut self, first: bool, second: bool, follows: bool) {
        self.firsts += 1.0;
        match (first, second) {
            (true, true) => self.through += 2.0,
            (false, false) => {
                self.both_lost += 1.0;
                self.episodes += f64::from(u8::from(!follows));
            }
            (true, false) | (false, true) => self.lost += 1.0,
        }
    }

    /// Counts frames. Of the lost frames that were not retransmitted, the fraction
    /// `both_lost_share` is assumed to be lost twice. Inconsistent counts are clamped.
    pub fn add_acks(&mut self, acks: Acks, both_lost_share: f64, follows: bool) {
        let lost = acks.lost.min(acks.sent);
        let again = acks.again.min(lost);
        let lost_again = f64::from(acks.lost_again.min(again));
        let share = probability(both_lost_share);
        let both_lost = lost_again + f64::from(lost - again) * share;
        let recovered = f64::from(lost) - both_lost;
        self.firsts += f64::from(acks.sent);
        self.lost += recovered;
        // Keep `recovered / through` equal to the loss; successful frames have no second send.
        self.through += f64::from(acks.sent - lost) - recovered;
        self.both_lost += both_lost;
        if both_lost >= 1.0 && !follows {
            self.episodes += 1.0;
        }
    }

    /// Adds other counts.
    pub fn add(&mut self, other: &Self) {
        self.firsts += other.firsts;
        self.lost += other.lost;
        self.through += other.through;
        self.both_lost += other.both_lost;
        self.episodes += other.episodes;
    }

    /// Multiplies all counts by `to`.
    pub fn decay(&mut self, to: f64) {
        for count in [
            &mut self.firsts,
            &mut self.lost,
            &mut self.through,
            &mut self.both_lost,
            &mut self.episodes,
        ] {
            *count *= to;
        }
    }

    /// The share of pairs that were lost entirely.
    pub(crate) fn lost_pair_share(&self) -> f64 {
        self.both_lost / self.firsts.max(1.0)
    }

    /// Posterior distribution of the loss.
    pub fn loss(&self, prior: Prior) -> Beta {
        let (hits, misses) = (prior.loss, 1.0 - prior.loss);
        Beta::new(
            PRIOR_WEIGHT * hits + self.lost,
            PRIOR_WEIGHT * misses + self.through.max(0.0),
        )
    }

    /// Posterior distribution of the outage, given the expected loss.
    ///
    /// With `lasting`, consecutive lost pairs count as one outage, which widens the distribution.
    /// That suits long-term estimates. For the current state of a link, each pair counts.
    pub fn outage(&self, prior: Prior, lasting: bool) -> Outage {
        let loss = self.loss(prior).mean();
        let by_loss = loss * loss;
        let length = if lasting && self.episodes > 0.0 {
            // Geometric lengths with mean m have a mean square of `2 m^2 - m`, which determines the
            // variance of their sum.
            (2.0 * self.both_lost / self.episodes - 1.0).max(1.0)
        } else {
            1.0
        };
        let weight = PRIOR_WEIGHT / length;
        let before = prior.outage + (1.0 - prior.outage) * by_loss;
        let both_lost = self.both_lost / length;
        let others = (self.firsts - self.both_lost).max(0.0) / length;
        Outage {
            both_lost: Beta::new(
                weight * before + both_lost,
                weight * (1.0 - before) + others,
            ),
            by_loss,
        }
    }

    /// Probability that a lost frame is lost again one RTO later.
    pub fn both_lost_share(&self, prior: Prior) -> f64 {
        let loss = self.loss(prior).mean();
        let outage = self.outage(prior, false).mean();
        let once = outage + (1.0 - outage) * loss;
        let twice = outage + (1.0 - outage) * loss * loss;
        if once > 0.0 { twice / once } else { 0.0 }
    }
}

/// Posterior distribution of an outage: the pairs lost entirely that loss does not explain.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    both_lost: Beta,
    /// Fraction of pairs lost through two independent losses.
    by_loss: f64,
}

impl Outage {
    /// The expected outage, 0..=1.
    pub fn mean(&self) -> f64 {
        self.beyond_loss(self.both_lost.mean())
    }

    /// The quantile of the outage at probability `share`, 0..=1.
    pub fn quantile(&self, share: f64) -> f64 {
        self.beyond_loss(self.both_lost.quantile(share))
    }

    /// Probability that the true outage is at most `outage`.
    pub fn cdf(&self, outage: f64) -> f64 {
        self.both_lost
            .cumulated(self.by_loss + (1.0 - self.by_loss) * outage)
    }

    fn beyond_loss(&self, both_lost: f64) -> f64 {
        if self.by_loss >= 1.0 {
            return 0.0;
        }
        ((both_lost - self.by_loss) / (1.0 - self.by_loss)).clamp(0.0, 1.0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Enough samples to make the prior negligible.
    const MANY: f64 = 1e7;

    #[test]
    fn estimates_match_the_closed_formulas() {
        let mut counts = SendCounts::default();
        // Of 10,000 pairs, 400 lose only the first half, 400 only the second, and 100 both.
        for _ in 0..400 {
            counts.add_pair(false, true, false);
            counts.add_pair(true, false, false);
        }
        for _ in 0..100 {
            counts.add_pair(false, false, false);
        }
        for _ in 0..9_100 {
            counts.add_pair(true, true, false);
        }
        let (p1, p11) = (0.05, 0.01);
        let loss = (p1 - p11) / (1.0 - p1);
        let outage = 1.0 - (1.0 - p1) / (1.0 - loss);
        counts.decay(MANY / 1e4);
        let prior = Prior::default();
        assert!((counts.loss(prior).mean() - loss).abs() < 1e-5);
        assert!((counts.outage(prior, false).mean() - outage).abs() < 1e-5);
    }

    #[test]
    fn frames_and_pairs_give_the_same_estimate() {
        // Of 100,000 frames, 5,000 are lost and 1,000 are lost twice: the same rates as above.
        let acks = Acks {
            sent: 100_000,
            lost: 5_000,
            again: 5_000,
            lost_again: 1_000,
        };
        let mut counts = SendCounts::default();
        counts.add_acks(acks, 0.7, false);
        let prior = Prior::default();
        assert!((counts.loss(prior).mean() - 0.04 / 0.95).abs() < 1e-4);
        // Frames without a retransmission count like those with one.
        let single = Acks {
            again: 0,
            lost_again: 0,
            ..acks
        };
        let mut shared = SendCounts::default();
        shared.add_acks(single, 0.2, false);
        assert_eq!(shared, counts);
        let share = counts.both_lost_share(prior);
        assert!((share - 0.2).abs() < 1e-3, "{share}");
    }

    #[test]
    fn one_long_outage_gives_wider_bounds_than_many() {
        let (mut one, mut many) = (SendCounts::default(), SendCounts::default());
        for index in 0..2_000 {
            let lost = index < 20;
            one.add_pair(!lost, !lost, index > 0);
            many.add_pair(!lost, !lost, false);
        }
        let bounds = |counts: &SendCounts| {
            let outage = counts.outage(Prior::default(), true);
            (outage.quantile(0.1), outage.quantile(0.9))
        };
        let ((one_low, one_high), (many_low, many_high)) = (bounds(&one), bounds(&many));
        assert!(one_low < many_low && many_low < 0.01);
        assert!(0.01 < many_high && many_high < one_high);
    }

    #[test]
    fn median_treats_loss_and_outage_separately() {
        let link = |loss, outage| Prior { loss, outage };
        let links = [link(0.1, 0.0), link(0.2, 0.5), link(f64::NAN, 0.2)];
        assert_eq!(Prior::median(links), Some(link(0.1, 0.2)));
        assert_eq!(Prior::median([]), None);
    }

    proptest! {
        #[test]
        fn posteriors_stay_in_range_for_any_input(
            pairs in proptest::collection::vec(any::<[bool; 3]>(), 0..40),
            acks in proptest::collection::vec(any::<([u32; 4], f64)>(), 0..4),
            loss: f64,
            outage: f64,
            share: f64,
        ) {
            let mut counts = SendCounts::default();
            for [first, second, follows] in pairs {
                counts.add_pair(first, second, follows);
            }
            for ([sent, lost, again, lost_again], share) in acks {
                counts.add_acks(Acks { sent, lost, again, lost_again }, share, false);
            }
            let prior = Prior { loss, outage }.clamped();
            for lasting in [false, true] {
                let outage = counts.outage(prior, lasting);
                for value in [outage.mean(), outage.quantile(share), counts.loss(prior).mean()] {
                    prop_assert!((0.0..=1.0).contains(&value), "{value}");
                }
            }
            prop_assert!((0.0..=1.0).contains(&counts.both_lost_share(prior)));
        }
    }
}
