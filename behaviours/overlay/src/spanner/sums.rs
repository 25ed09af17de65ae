//! Statistics of a spanner, aggregated up the underlying tree.
//!
//! The end with the lower id counts an edge, so each edge counts once. Stretch is known only for
//! measured pairs: each member compares their RTTs with the paths in its own table. Members measure
//! the peers that seem close, and those pairs are the most likely to exceed the bound.

use opus_core::packed;

use super::wire::{EDGES_MAX, MEASURED_MAX};
use crate::wire::{COVERED_MAX, RTT_US_MAX};

/// Maximum reported stretch, in thousandths.
const STRETCH_MILLI_MAX: u32 = 1_000_000;

/// Totals for the spanner edges of a branch. Coverage and age are given by the enclosing
/// [`crate::BranchSums`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MeshSums {
    /// Number of edges whose end with the lower id is in the branch.
    pub edges: u32,
    /// Sum of the RTTs of these edges, in microseconds.
    pub cost_us: u64,
    /// Largest number of edges at one member.
    pub degree_max: u32,
    /// Number of measured pairs with a known path. Each end counts its pairs separately.
    pub pairs: u32,
    /// Number of these pairs whose path is longer than k times the RTT plus 5 ms.
    pub late: u32,
    /// Largest stretch of these pairs in thousandths: the path length minus 5 ms, divided by the
    /// RTT. At most k if `late` is 0.
    pub stretch_max_milli: u32,
}

impl MeshSums {
    /// Adds the totals of a child's branch.
    pub(crate) fn add(&mut self, branch: &Self) {
        self.edges = self.edges.saturating_add(branch.edges);
        self.cost_us = self.cost_us.saturating_add(branch.cost_us);
        self.degree_max = self.degree_max.max(branch.degree_max);
        self.pairs = self.pairs.saturating_add(branch.pairs);
        self.late = self.late.saturating_add(branch.late);
        self.stretch_max_milli = self.stretch_max_milli.max(branch.stretch_max_milli);
    }

    /// Clamps the values to the maximum that `covered` members can produce.
    pub(crate) fn clamp(&mut self, covered: u32) {
        let all = |each: usize| {
            covered
                .min(COVERED_MAX)
                .saturating_mul(saturating_u32(each))
        };
        self.edges = self.edges.min(all(EDGES_MAX));
        self.cost_us = self
            .cost_us
            .min(u64::from(self.edges) * u64::from(RTT_US_MAX));
        self.degree_max = self.degree_max.min(saturating_u32(EDGES_MAX));
        self.pairs = self.pairs.min(all(MEASURED_MAX));
        self.late = self.late.min(self.pairs);
        self.stretch_max_milli = self.stretch_max_milli.min(STRETCH_MILLI_MAX);
    }
}

packed!(MeshSums {
    edges,
    cost_us,
    degree_max,
    pairs,
    late,
    stretch_max_milli,
});

pub(super) fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
