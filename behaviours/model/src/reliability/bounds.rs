//! Reliability bounds from one path and one cut.
//!
//! A frame arrives if the most reliable path is up, and is lost if all links of a cut are down.
//! Shared risks make joint failures more likely, so the product of the links' failure probabilities
//! is a lower bound for the cut.
//!
//! Source: Opus 3.4; Esary and Proschan 1963, "Coherent structures of non-identical components".

use std::collections::VecDeque;

use super::{reduce::Reduced, surest::PathSearch};

/// Bounds that hold with certainty.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Bounds {
    /// Reliability of the best path that meets the deadline.
    pub low: f64,
    /// One minus the probability of the likeliest cut, assuming independent links.
    pub high: f64,
}

/// Bounds for a network from which only links on no timely path have been removed.
pub(super) fn bounds(reduced: &Reduced) -> Bounds {
    let surest = PathSearch::new(reduced).surest(&reduced.variables());
    Bounds {
        low: surest.map_or(0.0, |path| path.probability),
        high: 1.0 - cut(reduced),
    }
}

/// The probability that all segments of the likeliest cut are down, as if they were independent.
///
/// With negative log probabilities as capacities, this is a minimum cut, found by maximum flow.
/// Source: Edmonds and Karp 1972.
fn cut(reduced: &Reduced) -> f64 {
    let down: Vec<f64> = reduced
        .segments
        .iter()
        .map(|segment| 1.0 - reduced.up(segment))
        .collect();
    let mut flow = Residual::new(reduced, down.iter().map(|&down| -libm::log(down)));
    loop {
        let before = flow.search();
        if before[reduced.to].is_none() {
            let is_cut = |&position: &usize| {
                let segment = &reduced.segments[position];
                before[segment.tail].is_some() && before[segment.head].is_none()
            };
            return (0..down.len())
                .filter(is_cut)
                .map(|position| down[position])
                .product();
        }
        if !flow.push(&before) {
            return 0.0;
        }
    }
}

/// A flow through a network: each segment is an arc forward, `2 * position`, and one back.
#[derive(Debug)]
struct Residual {
    from: usize,
    to: usize,
    /// Head of each arc.
    heads: Vec<usize>,
    /// Residual capacity of each arc.
    rest: Vec<f64>,
    /// Arcs that begin at each node.
    outgoing: Vec<Vec<usize>>,
}

impl Residual {
    fn new(reduced: &Reduced, capacities: impl Iterator<Item = f64>) -> Self {
        let mut flow = Self {
            from: reduced.from,
            to: reduced.to,
            heads: Vec::new(),
            rest: Vec::new(),
            outgoing: vec![Vec::new(); reduced.nodes],
        };
        for (segment, capacity) in reduced.segments.iter().zip(capacities) {
            flow.outgoing[segment.tail].push(flow.heads.len());
            flow.outgoing[segment.head].push(flow.heads.len() + 1);
            flow.heads.extend([segment.head, segment.tail]);
            flow.rest.extend([capacity, 0.0]);
        }
        flow
    }

    /// Breadth-first search. Returns the arc that reaches each node, and a dummy for the source.
    fn search(&self) -> Vec<Option<usize>> {
        let mut before = vec![None; self.outgoing.len()];
        before[self.from] = Some(usize::MAX);
        let mut queue = VecDeque::from([self.from]);
        while let Some(node) = queue.pop_front() {
            for &arc in &self.outgoing[node] {
                let head = self.heads[arc];
                if self.rest[arc] > 0.0 && before[head].is_none() {
                    before[head] = Some(arc);
                    queue.push_back(head);
                }
            }
        }
        before
    }

    /// Augments along the path found. Returns whether its bottleneck is finite.
    fn push(&mut self, before: &[Option<usize>]) -> bool {
        let mut path = Vec::new();
        let mut node = self.to;
        while let (true, Some(arc)) = (node != self.from, before[node]) {
            path.push(arc);
            node = self.heads[arc ^ 1];
        }
        let least = path
            .iter()
            .map(|&arc| self.rest[arc])
            .fold(f64::INFINITY, f64::min);
        for arc in path {
            self.rest[arc] -= least;
            self.rest[arc ^ 1] += least;
        }
        least.is_finite()
    }
}
