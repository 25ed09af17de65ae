//! Counts the joint losses of all pairs of links at once.
//!
//! Most links rarely lose, so each word of 64 slots lists only the links with a loss in it, and
//! only these are compared. The number of slots known for both links is first estimated from 1,024
//! sampled slots. That estimate already rules out nearly all pairs.

use opus_model::significance::poisson_tail;

use super::history::{LossHistory, starts};

/// Number of sampled slots, in words.
const SAMPLE_WORDS: usize = 16;

/// Joint losses of two links, in weighted slots.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct JointLosses {
    /// Slots in which a joint loss episode began.
    pub(super) episodes: f64,
    /// Index and bits of the newest word with a joint loss.
    newest: (usize, u64),
}

/// For each word, the links with a loss in it.
///
/// Smaller than the rows: 12 bytes per entry, against 16 per word there.
#[derive(Debug)]
pub(super) struct Columns {
    columns: Vec<Column>,
}

#[derive(Clone, Debug, Default)]
struct Column {
    /// Row indices of the links, ascending.
    rows: Vec<u32>,
    /// Lost slots of each link.
    lost: Vec<u64>,
    /// Number of links already compared with all others.
    done: usize,
}

impl Columns {
    pub(super) fn new(rows: &[LossHistory]) -> Self {
        let words = rows.first().map_or(0, |row| row.lost.len());
        let mut columns = vec![Column::default(); words];
        for (row, position) in rows.iter().zip(0..) {
            let lost = row.lost.iter().zip(&mut columns);
            for (&lost, column) in lost.filter(|(lost, _)| **lost != 0) {
                column.rows.push(position);
                column.lost.push(lost);
            }
        }
        Self { columns }
    }

    /// Adds the joint losses of the next row with each later row to `common`, by row index.
    pub(super) fn compare_next(
        &mut self,
        row: &LossHistory,
        weights: &[f64],
        common: &mut [JointLosses],
    ) {
        let words = row.lost.iter().zip(&mut self.columns).zip(weights);
        for (number, ((&lost, column), weight)) in words.enumerate() {
            if lost == 0 {
                continue;
            }
            column.done += 1;
            let others = column.lost[column.done..].iter();
            for (&other, position) in others.zip(&column.rows[column.done..]) {
                if lost & other != 0 {
                    common[*position as usize].add(number, lost & other, *weight);
                }
            }
        }
    }
}

impl JointLosses {
    fn add(&mut self, number: usize, lost: u64, weight: f64) {
        let (newest, before) = self.newest;
        let before = if newest + 1 == number { before } else { 0 };
        self.episodes += f64::from(starts(before, lost).count_ones()) * weight;
        self.newest = (number, lost);
    }
}

/// Weighted number of slots known for both links.
#[derive(Clone, Copy, Debug)]
pub(super) struct JointSlots {
    slots: f64,
    /// Their mean weight.
    weight: f64,
}

impl JointSlots {
    /// Counts the slots exactly.
    pub(super) fn new(a: &LossHistory, b: &LossHistory, weights: &[f64]) -> Self {
        let (mut slots, mut squares) = (0.0, 0.0);
        for ((a, b), weight) in a.known.iter().zip(&b.known).zip(weights) {
            let both = f64::from((a & b).count_ones()) * weight;
            slots += both;
            squares += both * weight;
        }
        Self {
            slots,
            weight: squares / slots,
        }
    }

    /// Probability that two independent links have at least `episodes` joint episodes.
    pub(super) fn p_value(&self, a: &LossHistory, b: &LossHistory, episodes: f64) -> f64 {
        let expected = self.slots * a.loss_rate * b.loss_rate / a.episode_length(b);
        // This scaling gives weighted counts the variance of plain counts.
        poisson_tail(episodes / self.weight, expected / self.weight)
    }
}

/// A weighted sample of slots, and which of them are known for each row.
#[derive(Debug)]
pub(super) struct SlotSample {
    rows: Vec<[u64; SAMPLE_WORDS]>,
    /// Mean weight in each word of sampled slots.
    weights: [f64; SAMPLE_WORDS],
    /// Total weight of all slots.
    slots: f64,
}

impl SlotSample {
    pub(super) fn new(rows: &[LossHistory], weights: &[f64]) -> Self {
        let slots = 64.0 * weights.iter().sum::<f64>();
        let drawn = draw(weights, slots);
        let mut means = [0.0; SAMPLE_WORDS];
        for (at, &(word, _)) in drawn.iter().enumerate() {
            means[at / 64] += weights[word] / 64.0;
        }
        let known = |row: &LossHistory| {
            let mut known = [0; SAMPLE_WORDS];
            for (at, &(word, bit)) in drawn.iter().enumerate() {
                known[at / 64] |= (row.known[word] >> bit & 1) << (at % 64);
            }
            known
        };
        Self {
            rows: rows.iter().map(known).collect(),
            weights: means,
            slots,
        }
    }

    /// Lower bound on the slots known for both rows: the sample's estimate minus three standard
    /// deviations.
    pub(super) fn known_min(&self, one: usize, other: usize) -> JointSlots {
        let (mut known, mut weight) = (0.0, 0.0);
        let words = self.rows[one].iter().zip(&self.rows[other]);
        for ((a, b), mean) in words.zip(&self.weights) {
            let both = f64::from((a & b).count_ones());
            known += both;
            weight += both * mean;
        }
        let known_min = (known - 3.0 * known.sqrt()).max(0.0);
        JointSlots {
            slots: known_min / (64 * SAMPLE_WORDS) as f64 * self.slots,
            weight: if known > 0.0 { weight / known } else { 1.0 },
        }
    }
}

/// Samples one slot from each equal stratum of the total weight, as word and bit. Offsets follow
/// the golden ratio, so that the sample cannot align with the probing rhythm.
fn draw(weights: &[f64], slots: f64) -> Vec<(usize, usize)> {
    const GOLDEN: f64 = 0.618_033_988_749_894_9;
    let (mut word, mut before) = (0, 0.0);
    let draws = (0..64 * SAMPLE_WORDS).map(|at| {
        let jitter = (at as f64 * GOLDEN).fract();
        let place = (at as f64 + jitter) / (64 * SAMPLE_WORDS) as f64 * slots;
        while word + 1 < weights.len() && before + 64.0 * weights[word] <= place {
            before += 64.0 * weights[word];
            word += 1;
        }
        let within = (place - before) / weights[word];
        let bit = (0..63).take_while(|&bit| f64::from(bit) + 1.0 <= within);
        (word, bit.count())
    });
    if weights.is_empty() {
        return Vec::new();
    }
    draws.collect()
}
