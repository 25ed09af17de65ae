//! The loss history of one link, with its loss rate and burstiness.

use crate::ring::LinkId;

/// Slots without a joint loss that end an episode: 1.6 s, or six probes of an idle link.
const GAP: usize = 16;

/// Only every eighth word is used to estimate the spacing of known slots. The spacing is a stable
/// property of the link's traffic, so a sample suffices.
const WORD_STRIDE: usize = 8;

/// A link's slots in ascending order, 64 per word.
#[derive(Debug)]
pub(super) struct LossHistory {
    pub(super) link: LinkId,
    /// Slots with a known outcome.
    pub(super) known: Vec<u64>,
    /// Slots with a loss.
    pub(super) lost: Vec<u64>,
    /// Fraction of known slots with a loss.
    pub(super) loss_rate: f64,
    /// Autocorrelation for lags from one slot upwards.
    lags: [Lag; GAP],
}

/// Statistics of the slot at one lag.
#[derive(Clone, Copy, Debug, Default)]
struct Lag {
    /// Probability that the earlier slot is known, given that the later one is.
    known: f64,
    /// Probability that the earlier slot has a loss, given that it is known and the later one has
    /// one.
    lost: f64,
}

impl LossHistory {
    /// `slots` holds the `known` and `up` bits of each word, and `weights` the weight of its slots.
    pub(super) fn new(link: LinkId, slots: Vec<(u64, u64)>, weights: &[f64]) -> Self {
        let slots = slots.into_iter().map(|(known, up)| (known, known & !up));
        let (known, lost) = slots.unzip();
        let mut row = Self {
            link,
            known,
            lost,
            loss_rate: 0.0,
            lags: [Lag::default(); GAP],
        };
        row.measure(weights);
        row
    }

    fn measure(&mut self, weights: &[f64]) {
        let known = weighted_count(self.known.iter().copied(), weights);
        let lost = weighted_count(self.lost.iter().copied(), weights);
        if lost <= 0.0 {
            return;
        }
        self.loss_rate = lost / known;
        let known_before = self.known_before(weights);
        let lost_before = self.lost_before(weights);
        for (at, before) in self.lags.iter_mut().enumerate() {
            let both_known = known_before[at] * known;
            *before = Lag {
                known: known_before[at],
                lost: lost_before[at] / both_known.max(1e-9) / self.loss_rate,
            };
        }
    }

    /// For each lag, the fraction of known slots whose earlier slot is known too.
    fn known_before(&self, weights: &[f64]) -> [f64; GAP] {
        let (mut known, mut pairs) = (0.0, [0.0; GAP]);
        for at in (1..self.known.len()).step_by(WORD_STRIDE) {
            let (word, before) = (self.known[at], self.known[at - 1]);
            if word == 0 {
                continue;
            }
            known += f64::from(word.count_ones()) * weights[at];
            for (distance, pair) in (1..).zip(&mut pairs) {
                let both = word & earlier(before, word, distance);
                *pair += f64::from(both.count_ones()) * weights[at];
            }
        }
        pairs.map(|pair| pair / f64::max(known, 1e-9))
    }

    /// For each lag, the weighted number of losses whose earlier slot has a loss too.
    fn lost_before(&self, weights: &[f64]) -> [f64; GAP] {
        let (mut pairs, mut before) = ([0.0; GAP], 0);
        for (&word, weight) in self.lost.iter().zip(weights) {
            if word & near(before, word) != 0 {
                for (distance, pair) in (1..).zip(&mut pairs) {
                    let both = word & earlier(before, word, distance);
                    *pair += f64::from(both.count_ones()) * weight;
                }
            }
            before = word;
        }
        pairs
    }

    /// Expected joint losses per episode for two independent links: the first, plus those that
    /// follow within [`GAP`] slots.
    pub(super) fn episode_length(&self, other: &Self) -> f64 {
        let followers = self.lags.iter().zip(&other.lags);
        let followers = followers.map(|(a, b)| a.known.min(b.known) * a.lost * b.lost);
        1.0 + followers.sum::<f64>()
    }
}

/// Shifts `word` by `distance` slots, 1 to 63, filling in from the preceding word `before`.
const fn earlier(before: u64, word: u64, distance: u32) -> u64 {
    word << distance | before >> (64 - distance)
}

/// The slots that have a set bit among the [`GAP`] preceding slots.
fn near(before: u64, word: u64) -> u64 {
    let line = u128::from(word) << 64 | u128::from(before);
    // Each step doubles the reach: 1, 2, 4, 8, 16.
    let near = line << 1;
    let near = near | near << 1;
    let near = near | near << 2;
    let near = near | near << 4;
    let near = near | near << 8;
    u64::try_from(near >> 64).expect("the high half fits in u64")
}

/// The slots of `lost` that start an episode: the [`GAP`] preceding slots have no loss.
pub(super) fn starts(before: u64, lost: u64) -> u64 {
    lost & !near(before, lost)
}

/// Weighted count of the set bits.
pub(super) fn weighted_count(words: impl IntoIterator<Item = u64>, weights: &[f64]) -> f64 {
    let words = words
        .into_iter()
        .zip(weights)
        .filter(|(word, _)| *word != 0);
    words
        .map(|(word, weight)| f64::from(word.count_ones()) * weight)
        .sum()
}

/// Ascending indices of `links` in the sorted `rows`. Links without a row are omitted.
pub(super) fn positions<'a>(
    rows: &[LossHistory],
    links: impl IntoIterator<Item = &'a LinkId>,
) -> Vec<usize> {
    let find = |link: &LinkId| rows.binary_search_by(|row| row.link.cmp(link)).ok();
    links.into_iter().filter_map(find).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn episode_begins_after_a_gap(before: u64, one: u64, two: u64) {
            let word = one & two;
            let has = |slot: i32| {
                let (bits, at) = if slot < 0 { (before, slot + 64) } else { (word, slot) };
                bits >> at & 1 == 1
            };
            for slot in 0..64 {
                let begins = has(slot) && (1..=16).all(|distance| !has(slot - distance));
                prop_assert_eq!(starts(before, word) >> slot & 1 == 1, begins, "{}", slot);
            }
        }
    }
}
