//! Partitions the states of a reduced network into timely states, late states, and a rest for
//! sampling.
//!
//! A *stratum* is the set of states in which some variables are fixed as up or down. The most
//! probable stratum is split next. If it has no timely path, all its states are late. Otherwise,
//! some path needs the variables x1 to xk. If all are up, the frame is in time, and the first one
//! down defines k disjoint strata. Only rare states remain, so sampling them estimates rare misses
//! with few scenarios.
//!
//! Source: Opus 3.4; Dotson and Gobien 1979, "A new analysis technique for probabilistic graphs".

use std::{cmp::Ordering, collections::BinaryHeap, ops::Range};

use rand::RngExt;

use super::{
    arrivals::{BLOCK, Block},
    reduce::Reduced,
    scenarios::{BLOCK_SCENARIOS, Fixed, generator},
    surest::PathSearch,
};

/// A partial classification of a network's states.
#[derive(Debug)]
pub(super) struct Strata {
    /// Probability of the states that are known to be in time.
    pub(super) on_time: f64,
    /// The undecided strata.
    parts: Vec<Stratum>,
    /// Cumulative probabilities of `parts`.
    ends: Vec<f64>,
    /// Number of variables.
    variables: usize,
}

/// The states in which some variables are fixed, with one bit per variable.
#[derive(Clone, Debug)]
struct Stratum {
    probability: f64,
    up: Box<[u64]>,
    down: Box<[u64]>,
}

impl Strata {
    /// Splits strata until the rest is at most `rest_max`, or `labels_max` partial paths were
    /// examined.
    pub(super) fn new(reduced: &Reduced, rest_max: f64, labels_max: usize) -> Self {
        let variables = reduced.variables();
        let mut search = PathSearch::new(reduced);
        let (mut on_time, mut late) = (0.0, 0.0);
        let mut open = BinaryHeap::from([Stratum::whole(variables.len())]);
        while search.labels() < labels_max && 1.0 - on_time - late > rest_max {
            let Some(stratum) = open.pop() else { break };
            match search.sure(&stratum.chances(&variables)) {
                None => late += stratum.probability,
                Some(path) => {
                    on_time += stratum.probability * path.probability;
                    open.extend(stratum.split(&path.variables, &variables));
                }
            }
        }
        let parts = open.into_vec();
        let mut end = 0.0;
        let ends = parts.iter().map(|stratum| {
            end += stratum.probability;
            end
        });
        Self {
            on_time,
            ends: ends.collect(),
            parts,
            variables: variables.len(),
        }
    }

    /// Probability of the undecided states.
    pub(super) fn rest(&self) -> f64 {
        self.ends.last().copied().unwrap_or(0.0)
    }

    /// Assigns strata to the scenarios of block `number` of `blocks`, in proportion to their
    /// probability.
    ///
    /// The rest is divided into one equal interval per scenario, and each scenario draws from its
    /// own. That gives a lower variance than independent draws.
    pub(super) fn fix(&self, seed: u64, number: usize, blocks: usize, fixed: &mut Fixed) {
        for rows in [&mut fixed.up, &mut fixed.down] {
            rows.clear();
            rows.resize(self.variables, [0; BLOCK]);
        }
        let mut rng = generator(seed, 0, number);
        let part = self.rest() / (blocks * BLOCK_SCENARIOS) as f64;
        let before = (number * BLOCK_SCENARIOS) as f64;
        let last = self.parts.len() - 1;
        let mut at = self
            .ends
            .partition_point(|&end| end < before * part)
            .min(last);
        let mut first = 0;
        for scenario in 0..BLOCK_SCENARIOS {
            let point = (before + scenario as f64 + rng.random::<f64>()) * part;
            if point <= self.ends[at] || at == last {
                continue;
            }
            self.parts[at].fix(first..scenario, fixed);
            first = scenario;
            while self.ends[at] < point && at < last {
                at += 1;
            }
        }
        self.parts[at].fix(first..BLOCK_SCENARIOS, fixed);
    }
}

impl Stratum {
    /// The stratum that contains all states.
    fn whole(variables: usize) -> Self {
        let none = vec![0; variables.div_ceil(64)].into_boxed_slice();
        Self {
            probability: 1.0,
            up: none.clone(),
            down: none,
        }
    }

    /// The conditional probability of each variable in this stratum. `up` holds the unconditional
    /// ones.
    fn chances(&self, up: &[f64]) -> Vec<f64> {
        let mut chances = up.to_vec();
        for variable in members(&self.up) {
            chances[variable] = 1.0;
        }
        for variable in members(&self.down) {
            chances[variable] = 0.0;
        }
        chances
    }

    /// Partitions the states in which `path` fails by its first variable that is down.
    fn split(mut self, path: &[usize], up: &[f64]) -> impl Iterator<Item = Self> {
        path.iter().map(move |&variable| {
            let (word, bit) = (variable / 64, 1 << (variable % 64));
            let mut without = self.clone();
            without.probability *= 1.0 - up[variable];
            without.down[word] |= bit;
            self.probability *= up[variable];
            self.up[word] |= bit;
            without
        })
    }

    /// Writes the fixed variables of this stratum into the given scenarios of a block.
    fn fix(&self, scenarios: Range<usize>, fixed: &mut Fixed) {
        if scenarios.is_empty() {
            return;
        }
        for variable in members(&self.up) {
            mark(&mut fixed.up[variable], &scenarios);
        }
        for variable in members(&self.down) {
            mark(&mut fixed.down[variable], &scenarios);
        }
    }
}

/// The bits that are set.
fn members(set: &[u64]) -> impl Iterator<Item = usize> {
    set.iter().enumerate().flat_map(|(word, &bits)| {
        let next = |bits: &u64| Some(bits & (bits - 1)).filter(|&rest| rest != 0);
        std::iter::successors(Some(bits).filter(|&bits| bits != 0), next)
            .map(move |bits| word * 64 + bits.trailing_zeros() as usize)
    })
}

/// Sets the bits of some scenarios, at least one.
fn mark(row: &mut Block, scenarios: &Range<usize>) {
    let words = scenarios.start / 64..scenarios.end.div_ceil(64);
    for (word, bits) in words.clone().zip(&mut row[words]) {
        let first = scenarios.start.saturating_sub(word * 64);
        let count = (scenarios.end - word * 64).min(64) - first;
        *bits |= u64::MAX >> (64 - count) << first;
    }
}

impl Ord for Stratum {
    fn cmp(&self, other: &Self) -> Ordering {
        self.probability.total_cmp(&other.probability)
    }
}

impl PartialOrd for Stratum {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Stratum {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Stratum {}
