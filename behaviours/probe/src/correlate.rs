//! Finds shared-risk groups: links that fail together, according to their history or their
//! topology.
//!
//! Two links are compared by *episodes*: the number of times both started losing at once. The
//! number expected by chance follows from each link's loss rate and burstiness. A Poisson tail
//! gives the p-value of any excess. A chi-square test would not fit: it assumes independent slots
//! although outages last, and it needs five expected coincidences where a good link has 0.01. The
//! Benjamini-Hochberg procedure (1995) keeps the false discovery rate at 5 %. Slots are weighted
//! with a half-life of ten minutes.
//!
//! Rare outages leave no trace for hours: at a rate of 0.001, a pair needs over a million slots.
//! *Topology hints* cover this case. Links to nodes that share a router, subnet or autonomous
//! system form a group from the start. Their history then determines how much outage they share.
//!
//! Links that are busy at the same hours appear correlated, and in effect they are. A group whose
//! members never failed together keeps a small shared outage.
//!
//! Source: Aldous 1989, "Probability approximations via the Poisson clumping heuristic".

use std::collections::BTreeSet;

use opus_model::{Beta, significance::discovery_threshold};

pub use self::hinted::Hinted;
use self::{
    hinted::HintedPairs,
    history::{LossHistory, positions, weighted_count},
    joint::{Columns, JointLosses, JointSlots, SlotSample},
};
use crate::ring::{LinkId, Ring, SLOT};

mod hinted;
mod history;
mod joint;

/// Accepted false discovery rate.
const FALSE_RATE: f64 = 0.05;

/// Half-life of a slot's weight in seconds.
const HALF_LIFE_S: f64 = 600.0;

/// Words of 64 slots to examine: one hour. All older slots together weigh a sixtieth.
const WORDS_MAX: usize = 576;

/// Maximum pairs evaluated exactly. Overflow: those with the highest p-value are omitted.
const CANDIDATES_MAX: usize = 65_536;

/// Maximum shared-risk groups. Overflow: the weakest findings are omitted, then the last hints.
const GROUPS_MAX: usize = 1_024;

/// Two links that fail together significantly more often than by chance.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Finding {
    /// The links in ascending order.
    pub links: [LinkId; 2],
    /// Probability of at least as many joint failures by chance (the p-value).
    pub chance: f64,
}

/// Links that share an outage.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    /// At least two links, in ascending order.
    pub links: Vec<LinkId>,
    /// Probability that the group is out, 0..=1.
    pub outage: f64,
    /// Whether joint failures were observed. Otherwise the group rests on a hint alone.
    pub found: bool,
}

/// Loss histories of all links, prepared for comparison.
#[derive(Debug)]
pub struct Rows {
    rows: Vec<LossHistory>,
    /// Weight of one slot in each word.
    weights: Vec<f64>,
}

/// A pair of links that may be correlated.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    rows: [usize; 2],
    common: JointLosses,
    known: JointSlots,
    /// Prior weight of the pair; the mean over all pairs is 1.
    weight: f64,
    /// The p-value divided by the weight.
    p_value: f64,
}

impl Rows {
    /// Prepares the histories of all links in `ring` up to the slot `now`.
    pub fn new(ring: &Ring, now: u64) -> Self {
        let words = ring.words().min(WORDS_MAX);
        let span_s = SLOT.as_secs_f64() * 64.0;
        let age_s = |word: usize| (words - 1 - word) as f64 * span_s;
        let weights: Vec<f64> = (0..words)
            .map(|word| libm::exp2(-age_s(word) / HALF_LIFE_S))
            .collect();
        let rows = ring.newest(now, words);
        Self {
            rows: rows
                .map(|(link, row)| LossHistory::new(link, row, &weights))
                .collect(),
            weights,
        }
    }

    /// All significantly correlated pairs, most significant first; at most 65,536.
    pub fn findings(&self, hints: &Hinted) -> Vec<Finding> {
        let count = self.rows.len();
        let pairs = count * count.saturating_sub(1) / 2;
        // These p-values are lower bounds, so the filter keeps every significant pair.
        let mut candidates = significant(self.candidates(hints, pairs), pairs);
        for candidate in &mut candidates {
            let [a, b] = candidate.rows.map(|at| &self.rows[at]);
            candidate.known = JointSlots::new(a, b, &self.weights);
            candidate.update_p_value(a, b);
        }
        let mut candidates = significant(candidates, pairs);
        candidates.sort_by(|a, b| a.p_value.total_cmp(&b.p_value));
        let findings = candidates.iter().map(|candidate| {
            let [a, b] = candidate.rows.map(|at| &self.rows[at]);
            Finding {
                links: [a.link, b.link],
                chance: candidate.p_value * candidate.weight,
            }
        });
        findings.collect()
    }

    /// Pairs that may be significant, each with a lower bound on its p-value.
    fn candidates(&self, hints: &Hinted, pairs: usize) -> Vec<Candidate> {
        let mut hinted = HintedPairs::new(&self.rows, hints, pairs);
        let draws = SlotSample::new(&self.rows, &self.weights);
        let mut columns = Columns::new(&self.rows);
        let mut common = vec![JointLosses::default(); self.rows.len()];
        let (mut candidates, mut threshold) = (Vec::new(), FALSE_RATE);
        for (one, a) in self.rows.iter().enumerate() {
            columns.compare_next(a, &self.weights, &mut common);
            hinted.mark(one);
            for (other, b) in self.rows.iter().enumerate().skip(one + 1) {
                let common = std::mem::take(&mut common[other]);
                if common.episodes <= 0.0 {
                    continue;
                }
                let mut candidate = Candidate {
                    rows: [one, other],
                    common,
                    known: draws.known_min(one, other),
                    weight: hinted.weight(one, other),
                    p_value: 0.0,
                };
                candidate.update_p_value(a, b);
                if candidate.p_value <= threshold {
                    candidates.push(candidate);
                }
            }
            if candidates.len() > 2 * CANDIDATES_MAX {
                let by_chance = |a: &Candidate, b: &Candidate| a.p_value.total_cmp(&b.p_value);
                let (_, last, _) = candidates.select_nth_unstable_by(CANDIDATES_MAX, by_chance);
                threshold = last.p_value;
                candidates.truncate(CANDIDATES_MAX);
            }
        }
        candidates
    }

    /// Builds the shared-risk groups from cliques of `findings` and from `hints`.
    ///
    /// `outage` gives each link's own outage, 0..=1. A group's outage is at most that of its best
    /// link.
    pub fn groups(
        &self,
        findings: &[Finding],
        hints: &Hinted,
        outage: impl Fn(LinkId) -> f64,
    ) -> Vec<Group> {
        let mut sets = cliques(findings);
        let found = sets.len();
        for links in hints.values() {
            let rows = positions(&self.rows, links);
            let links: Vec<LinkId> = rows.iter().map(|&row| self.rows[row].link).collect();
            if links.len() > 1 && !sets.contains(&links) {
                sets.push(links);
            }
        }
        sets.truncate(GROUPS_MAX);
        let sets = sets.into_iter().enumerate();
        let groups = sets.map(|(index, links)| {
            let each = links.iter().map(|&link| outage(link));
            let outage_max = each.fold(1.0, f64::min).max(0.0);
            Group {
                outage: self.shared(&links, outage_max).min(outage_max),
                found: index < found,
                links,
            }
        });
        groups.collect()
    }

    /// Estimates the probability that all `links` are out at once, beyond chance.
    ///
    /// The prior is half of `outage_max`, the outage of the best link, and weighs as much as one
    /// observed outage.
    fn shared(&self, links: &[LinkId], outage_max: f64) -> f64 {
        let rows = positions(&self.rows, links);
        let rows: Vec<&LossHistory> = rows.iter().map(|&row| &self.rows[row]).collect();
        let mut all = vec![u64::MAX; self.weights.len()];
        let mut together = all.clone();
        for row in &rows {
            let words = all.iter_mut().zip(&mut together);
            for ((all, together), (known, lost)) in words.zip(row.known.iter().zip(&row.lost)) {
                *all &= known;
                *together &= lost;
            }
        }
        let known = weighted_count(all.iter().copied(), &self.weights);
        let lost = weighted_count(together, &self.weights);
        let by_chance = rows.iter().fold(known, |left, row| {
            let alone = all.iter().zip(&row.lost).map(|(all, lost)| all & lost);
            left * weighted_count(alone, &self.weights) / known.max(1.0)
        });
        let shared = (lost - by_chance).max(0.0);
        let before = (outage_max / 2.0).max(1e-9);
        Beta::new(1.0 + shared, 1.0 / before + known - shared).mean()
    }
}

impl Candidate {
    /// Recomputes the p-value from the pair's rows `a` and `b`.
    fn update_p_value(&mut self, a: &LossHistory, b: &LossHistory) {
        self.p_value = self.known.p_value(a, b, self.common.episodes) / self.weight;
    }
}

/// Keeps the candidates that are significant among `pairs` tests.
fn significant(mut candidates: Vec<Candidate>, pairs: usize) -> Vec<Candidate> {
    let mut values: Vec<f64> = candidates.iter().map(|it| it.p_value).collect();
    let bound = discovery_threshold(&mut values, pairs, FALSE_RATE);
    candidates.retain(|candidate| bound.is_some_and(|bound| candidate.p_value <= bound));
    candidates
}

/// Groups the findings into cliques, starting with the most significant. A link may be in several.
fn cliques(findings: &[Finding]) -> Vec<Vec<LinkId>> {
    let pairs: BTreeSet<[LinkId; 2]> = findings.iter().map(|finding| finding.links).collect();
    let is_found = |a: LinkId, b: LinkId| pairs.contains(&[a.min(b), a.max(b)]);
    let mut sets: Vec<Vec<LinkId>> = Vec::new();
    for &[a, b] in findings.iter().map(|finding| &finding.links) {
        if sets.iter().any(|set| set.contains(&a) && set.contains(&b)) {
            continue;
        }
        let fits = |set: &[LinkId], new| set.iter().all(|&link| link == new || is_found(link, new));
        let clique = sets
            .iter()
            .position(|set| (set.contains(&a) || set.contains(&b)) && fits(set, a) && fits(set, b));
        match clique {
            Some(clique) => {
                let set = &mut sets[clique];
                let new = if set.contains(&a) { b } else { a };
                let at = set.partition_point(|&link| link < new);
                set.insert(at, new);
            }
            None if sets.len() < GROUPS_MAX => sets.push(vec![a, b]),
            None => break,
        }
    }
    sets
}

#[cfg(test)]
pub(crate) mod tests;
