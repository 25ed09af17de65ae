//! Finds the most reliable path that meets the deadline.
//!
//! Paths are compared by both delay and probability, so each node keeps a Pareto set. A shared-risk
//! group counts once per path, regardless of how many of its links the path uses.
//!
//! Source: Hansen 1980, "Bicriterion path problems"; the comparison of paths with shared groups is
//! explained at [`Label::covers`].

use std::{cmp::Reverse, collections::BinaryHeap};

use super::reduce::Reduced;
use crate::total::Total;

/// Partial paths examined before dominance ignores groups. The result is then valid, but may not be
/// optimal.
const LABELS_MAX: usize = 20_000;

/// Products of the same factors differ in their last bits by the order of the factors.
const ROUNDING: f64 = 1.0 - 1e-12;

/// A label-setting search over the segments of a reduced network.
#[derive(Debug)]
pub(super) struct PathSearch<'a> {
    reduced: &'a Reduced,
    /// Segments that begin at each node.
    outgoing: Vec<Vec<usize>>,
    remaining_ms: Vec<f64>,
    /// The variable of each segment, if it is uncertain; [`Reduced::variables`].
    own: Vec<Option<usize>>,
    /// The variable of the first group.
    groups: usize,
    /// Partial paths examined so far.
    labels: usize,
}

/// A path in time.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Surest {
    /// Probability that all of it is up.
    pub(super) probability: f64,
    /// The uncertain variables that it needs, ascending.
    pub(super) variables: Vec<usize>,
}

impl<'a> PathSearch<'a> {
    pub(super) fn new(reduced: &'a Reduced) -> Self {
        let mut outgoing = vec![Vec::new(); reduced.nodes];
        let mut own = Vec::with_capacity(reduced.segments.len());
        let mut groups = 0;
        for (position, segment) in reduced.segments.iter().enumerate() {
            outgoing[segment.tail].push(position);
            own.push((segment.up < 1.0).then_some(groups));
            groups += usize::from(segment.up < 1.0);
        }
        Self {
            reduced,
            outgoing,
            remaining_ms: reduced.remaining_ms(),
            own,
            groups,
            labels: 0,
        }
    }

    /// Partial paths examined by all searches: a deterministic measure of running time.
    pub(super) const fn labels(&self) -> usize {
        self.labels
    }

    /// The path with the greatest probability of being up, if there is one in time.
    ///
    /// `up`: the probability of each variable; 0 if it is known to be down, 1 if it is up.
    pub(super) fn surest(&mut self, up: &[f64]) -> Option<Surest> {
        self.search(up, LABELS_MAX)
    }

    /// A nearly optimal timely path, if any exists. Faster, because dominance ignores groups.
    pub(super) fn sure(&mut self, up: &[f64]) -> Option<Surest> {
        self.search(up, 0)
    }

    /// Compares groups until there are `labels_max` partial paths.
    fn search(&mut self, up: &[f64], labels_max: usize) -> Option<Surest> {
        let mut labels = vec![Label {
            probability: 1.0,
            at_ms: 0.0,
            node: self.reduced.from,
            before: None,
            groups: Vec::new(),
        }];
        let mut settled = vec![Vec::<usize>::new(); self.reduced.nodes];
        let mut open = BinaryHeap::from([Open::of(&labels, 0)]);
        let groups = &up[self.groups..];
        let is_covered = |label: &Label, labels: &[Label], settled: &[usize]| {
            let exactly = labels.len() < labels_max;
            let covers = |&other: &usize| labels[other].covers(label, groups, exactly);
            settled.iter().any(covers)
        };
        while let Some(next) = open.pop() {
            let Reverse(number) = next.number;
            let node = labels[number].node;
            if is_covered(&labels[number], &labels, &settled[node]) {
                continue;
            }
            if node == self.reduced.to {
                self.labels += labels.len();
                return Some(self.path(&labels, number, up));
            }
            settled[node].push(number);
            for &position in &self.outgoing[node] {
                let next = self.follow(&labels[number], number, position, up);
                let is_new = |next: &Label| !is_covered(next, &labels, &settled[next.node]);
                if let Some(next) = next.filter(is_new) {
                    labels.push(next);
                    open.push(Open::of(&labels, labels.len() - 1));
                }
            }
        }
        self.labels += labels.len();
        None
    }

    /// Extends a path by one segment, unless that is down or too slow.
    fn follow(&self, label: &Label, number: usize, position: usize, up: &[f64]) -> Option<Label> {
        let segment = &self.reduced.segments[position];
        let at_ms = label.at_ms + segment.delay_ms;
        let mut probability = label.probability * self.own[position].map_or(1.0, |own| up[own]);
        if probability <= 0.0 || at_ms + self.remaining_ms[segment.head] > self.reduced.latest_ms {
            return None;
        }
        let mut groups = label.groups.clone();
        for &group in &segment.groups {
            let up = up[self.groups + group];
            if up < 1.0 && !groups.contains(&group) {
                probability *= up;
                groups.push(group);
            }
        }
        (probability > 0.0).then_some(Label {
            probability,
            at_ms,
            node: segment.head,
            before: Some((number, position)),
            groups,
        })
    }

    fn path(&self, labels: &[Label], last: usize, up: &[f64]) -> Surest {
        let label = &labels[last];
        let mut variables: Vec<usize> = label
            .groups
            .iter()
            .map(|group| self.groups + group)
            .collect();
        let mut before = label.before;
        while let Some((number, position)) = before {
            variables.extend(self.own[position].filter(|&own| up[own] < 1.0));
            before = labels[number].before;
        }
        variables.sort_unstable();
        Surest {
            probability: label.probability,
            variables,
        }
    }
}

/// A path from the source to a node.
#[derive(Debug)]
struct Label {
    probability: f64,
    at_ms: f64,
    node: usize,
    /// The path without its last segment, and that segment.
    before: Option<(usize, usize)>,
    /// Uncertain groups that it needs.
    groups: Vec<usize>,
}

impl Label {
    /// Whether this path dominates `other`, which ends at the same node, for every continuation.
    ///
    /// A continuation may need groups that `other` already accounts for. This path must be as
    /// reliable even if it needs all of them. Unless `exactly` is set, groups are ignored.
    fn covers(&self, other: &Self, up: &[f64], exactly: bool) -> bool {
        if self.at_ms > other.at_ms {
            return false;
        }
        if !exactly {
            return true;
        }
        let missing = other
            .groups
            .iter()
            .filter(|group| !self.groups.contains(group));
        let probability: f64 = self.probability * missing.map(|&group| up[group]).product::<f64>();
        probability >= other.probability * ROUNDING
    }
}

/// A heap entry. The greatest is the most reliable path, then the fastest, then the first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Open {
    probability: Total,
    at_ms: Reverse<Total>,
    number: Reverse<usize>,
}

impl Open {
    fn of(labels: &[Label], number: usize) -> Self {
        Self {
            probability: Total(labels[number].probability),
            at_ms: Reverse(Total(labels[number].at_ms)),
            number: Reverse(number),
        }
    }
}
