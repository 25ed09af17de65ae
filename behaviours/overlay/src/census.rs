//! A member's contribution to the branch sums, including a lower bound on the cost of the tree.
//!
//! Each member adds its own values to the last sums of its children, so the root has the totals.
//!
//! The *floor* bounds the cost of any tree within the delay bound from below. Every member except
//! the root needs a parent edge, which costs at least as much as its cheapest feasible edge. If a
//! parent and a child are each other's cheapest choice, one of them still needs an edge from
//! outside the pair. The cheaper of their second choices then counts instead. This is the first
//! contraction step of Edmonds' algorithm.
//!
//! The floor is an estimate, because members know only the edges that they have measured. It is too
//! high while they are still discovering their neighbours. After convergence it is 0.81 to 0.88 of
//! the exact bound at 120 members, because only such pairs are contracted.
//!
//! Source: Opus 3.1 (cost and delay against the optimum); Edmonds 1967, "Optimum branchings".

use std::time::Duration;

use opus_core::{NodeId, Time};

use crate::{
    discovery::Ranked, local::Local, price::COST_US_MAX, spanner::MeshSums, sums::BranchSums,
    tree::TreeState,
};

/// Number of buckets in a [`MinuteCounter`].
const BUCKETS: usize = 6;

/// Time span of one bucket.
const BUCKET: Duration = Duration::from_secs(10);

/// A member's recent activity and its cheapest possible parent edges.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Census {
    switches: MinuteCounter,
    probes: MinuteCounter,
    /// Costs and ids of the two cheapest measured, feasible parents at the last tick.
    cheapest: [Option<(u32, NodeId)>; 2],
}

/// Counts events in the last minute, with a resolution of ten seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct MinuteCounter {
    counts: [u32; BUCKETS],
    /// Number of the latest bucket, counted from time 0.
    latest: u64,
}

impl Census {
    /// Counts the parent switches and measurement requests of one mutation.
    pub(crate) fn on_mutation(&mut self, now: Time, switches: u32, probes: u32) {
        if switches > 0 {
            self.switches.add(now, switches);
        }
        if probes > 0 {
            self.probes.add(now, probes);
        }
    }

    /// Takes the cheapest possible parents from the view, which is sorted by cost.
    pub(crate) fn on_view(&mut self, ranked: &[Ranked]) {
        let mut known = ranked
            .iter()
            .filter(|ranked| ranked.measured && ranked.feasible)
            .map(|ranked| (ranked.cost_us, ranked.id));
        self.cheapest = [known.next(), known.next()];
    }

    /// Totals for this member's branch. `mesh` is the member's own part of a spanner.
    pub(crate) fn sums(
        &self,
        local: &Local,
        tree: &TreeState,
        mesh: Option<MeshSums>,
    ) -> BranchSums {
        let now = local.now;
        let mut sums = BranchSums {
            covered: 1,
            moves: self.switches.per_minute(now),
            probes: self.probes.per_minute(now),
            mesh,
            ..BranchSums::default()
        };
        if let Some(parent) = tree.parent() {
            let rdp_milli = rdp_milli(tree);
            let cost_us = parent.cost_us(local);
            let floor_us = self.floor_us(local, tree);
            sums.attached = 1;
            sums.cost_us = cost_us.into();
            sums.excess_us = floor_us.map_or(0, |us| cost_us.saturating_sub(us)).into();
            sums.rdp_max_milli = rdp_milli;
            sums.rdp_sum_milli = rdp_milli.into();
            sums.violators = tree.violates().into();
        }
        for (_, child) in tree.live_children() {
            let waited_ms = now.since(child.last_heartbeat).as_millis();
            sums.add(&child.sums, u32::try_from(waited_ms).unwrap_or(u32::MAX));
        }
        // Each child's values are within the limits, but their total need not be.
        sums.clamp();
        sums
    }

    /// Cost of the second cheapest parent edge, if the current edge is the cheapest.
    /// [`COST_US_MAX`] if no other edge is known.
    pub(crate) fn next_best_us(&self, local: &Local, tree: &TreeState) -> Option<u32> {
        let parent = tree.parent_id()?;
        let [first, second] = self.cheapest(local, tree);
        (first?.1 == parent).then(|| second.map_or(COST_US_MAX, |(us, _)| us))
    }

    /// This member's contribution to the floor.
    fn floor_us(&self, local: &Local, tree: &TreeState) -> Option<u32> {
        let [first, second] = self.cheapest(local, tree);
        let (own_us, cheapest) = first?;
        let next_us = second.map_or(COST_US_MAX, |(us, _)| us);
        let child_us = tree
            .live_child(cheapest)
            .and_then(|child| child.next_best_us);
        Some(match child_us.map(|child_us| child_us.min(next_us)) {
            Some(outside_us) if outside_us < COST_US_MAX => outside_us.max(own_us),
            Some(_) | None => own_us,
        })
    }

    /// The two cheapest possible parent edges. The current edge counts as possible.
    fn cheapest(&self, local: &Local, tree: &TreeState) -> [Option<(u32, NodeId)>; 2] {
        let parent = tree.parent().map(|p| (p.cost_us(local), p.contact.id));
        let other = |known: &(u32, NodeId)| parent.is_none_or(|(_, id)| id != known.1);
        let others = self.cheapest.into_iter().flatten().filter(other);
        let mut all: Vec<(u32, NodeId)> = others.chain(parent).collect();
        all.sort_unstable();
        [all.first().copied(), all.get(1).copied()]
    }
}

impl MinuteCounter {
    fn add(&mut self, now: Time, count: u32) {
        let bucket = now.as_micros() / u64::try_from(BUCKET.as_micros()).unwrap_or(u64::MAX);
        let passed = bucket.saturating_sub(self.latest).min(BUCKETS as u64);
        for back in 0..passed {
            self.counts[index(bucket - back)] = 0;
        }
        self.latest = bucket.max(self.latest);
        let current = &mut self.counts[index(self.latest)];
        *current = current.saturating_add(count);
    }

    fn per_minute(mut self, now: Time) -> u32 {
        self.add(now, 0);
        self.counts.iter().fold(0, |sum, &n| sum.saturating_add(n))
    }
}

fn index(bucket: u64) -> usize {
    usize::try_from(bucket % BUCKETS as u64).unwrap_or(0)
}

/// Relative delay penalty in thousandths; 1,000 until the direct delay is known.
fn rdp_milli(tree: &TreeState) -> u32 {
    match tree.direct_us() {
        Some(direct_us @ 1..) => {
            let milli = u64::from(tree.delay_us()) * 1_000 / u64::from(direct_us);
            u32::try_from(milli).unwrap_or(u32::MAX)
        }
        Some(0) | None => 1_000,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_covers_exactly_the_last_minute() {
        let mut counter = MinuteCounter::default();
        for second in [0, 5, 12, 49] {
            counter.add(Time::from_secs(second), 2);
        }
        assert_eq!(counter.per_minute(Time::from_secs(49)), 8);
        assert_eq!(counter.per_minute(Time::from_secs(59)), 8);
        assert_eq!(counter.per_minute(Time::from_secs(60)), 4);
        assert_eq!(counter.per_minute(Time::from_secs(75)), 2);
        assert_eq!(counter.per_minute(Time::from_secs(1_000)), 0);
        counter.add(Time::from_secs(1_000), 1);
        assert_eq!(counter.per_minute(Time::from_secs(1_000)), 1);
    }
}
