//! Shortest paths over the graph that the link-state rows describe.

use std::{cmp::Reverse, collections::BinaryHeap, sync::Arc};

use super::wire::ShortId;

/// An undirected graph in compressed adjacency form. Nodes are sorted by id; weights are RTTs in
/// microseconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Graph {
    ids: Arc<[ShortId]>,
    /// Adjacency lists of all nodes, concatenated. Each list is sorted by weight.
    edges: Vec<(usize, u32)>,
    /// Start of each node's list in `edges`, followed by the total length.
    starts: Vec<usize>,
}

/// Distances from one node, and the predecessor of each reached node.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShortestPaths {
    ids: Arc<[ShortId]>,
    us: Vec<u32>,
    predecessors: Vec<usize>,
}

/// Position of a pair in the order of the greedy algorithm: by RTT, then by ids.
///
/// Coarse clocks often give several pairs the same RTT. Without the tie-break each of them would
/// need an edge, although the first edge may provide a detour for the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    us: u32,
    low: ShortId,
    high: ShortId,
}

impl Rank {
    /// Sorts after all pairs.
    pub(crate) const LAST: Self = Self::before(u32::MAX);

    /// Rank of the pair `a`, `b` with RTT `us`.
    pub(crate) fn of(us: u32, a: ShortId, b: ShortId) -> Self {
        let (low, high) = (a.min(b), a.max(b));
        Self { us, low, high }
    }

    /// Sorts before all pairs with RTT `us`.
    pub(crate) const fn before(us: u32) -> Self {
        let (low, high) = (0, 0);
        Self { us, low, high }
    }
}

/// Distance of an unreachable node.
const UNREACHABLE: u32 = u32::MAX;

impl Graph {
    /// Builds the graph from rows in ascending order of id. A row is a node with its weighted
    /// edges.
    ///
    /// An edge exists if both ends list it. If one end has no row, the other end's entry suffices.
    pub(crate) fn new<'a, E>(rows: impl Iterator<Item = (ShortId, E)> + Clone) -> Self
    where
        E: Iterator<Item = (ShortId, u32)> + 'a,
    {
        let mut ids: Vec<ShortId> = Vec::new();
        for (id, edges) in rows.clone() {
            ids.push(id);
            ids.extend(edges.map(|(other, _)| other));
        }
        ids.sort_unstable();
        ids.dedup();
        let index = |id: ShortId| {
            ids.binary_search(&id)
                .expect("ids contains every node of the rows")
        };
        let mut has_row = vec![false; ids.len()];
        let mut listed: Vec<(usize, usize, u32)> = Vec::new();
        for (id, edges) in rows {
            let at = index(id);
            has_row[at] = true;
            let others = edges.map(|(other, us)| (at, index(other), us));
            listed.extend(others.filter(|&(at, other, _)| at != other));
        }
        listed.sort_unstable();
        listed.dedup_by_key(|&mut (at, other, _)| (at, other));
        let listed_us = |at: usize, other: usize| {
            let found = listed.binary_search_by_key(&(at, other), |&(at, other, _)| (at, other));
            found.ok().map(|index| listed[index].2)
        };
        let mut edges: Vec<(usize, u32, usize)> = Vec::with_capacity(listed.len());
        for &(at, other, us) in &listed {
            if !has_row[other] {
                edges.extend([(at, us, other), (other, us, at)]);
            } else if let Some(back_us) = listed_us(other, at) {
                edges.push((at, us.max(back_us), other));
            }
        }
        edges.sort_unstable();
        let mut starts = vec![0; ids.len() + 1];
        for &(at, ..) in &edges {
            starts[at + 1] += 1;
        }
        for at in 0..ids.len() {
            starts[at + 1] += starts[at];
        }
        Self {
            ids: ids.into(),
            edges: edges
                .into_iter()
                .map(|(_, us, other)| (other, us))
                .collect(),
            starts,
        }
    }

    /// Distances from `from`, up to `most_us`, over edges that rank before `below`.
    pub(crate) fn paths(&self, from: ShortId, below: Rank, most_us: u32) -> ShortestPaths {
        self.search(from, None, below, most_us)
    }

    /// Whether `to` is within `most_us` of `from` over edges that rank before `below`.
    pub(crate) fn has_path(&self, from: ShortId, to: ShortId, below: Rank, most_us: u32) -> bool {
        self.search(from, Some(to), below, most_us).us(to).is_some()
    }

    fn search(
        &self,
        from: ShortId,
        to: Option<ShortId>,
        below: Rank,
        most_us: u32,
    ) -> ShortestPaths {
        let index = |id: ShortId| self.ids.binary_search(&id).ok();
        let mut us = vec![UNREACHABLE; self.ids.len()];
        let mut predecessors = vec![usize::MAX; self.ids.len()];
        let mut heap = BinaryHeap::new();
        let end = to.and_then(index);
        if let Some(start) = index(from) {
            us[start] = 0;
            heap.push(Reverse((0, start)));
        }
        while let Some(Reverse((so_far, at))) = heap.pop() {
            if Some(at) == end {
                break;
            }
            if so_far > us[at] {
                continue;
            }
            // The list is sorted by weight but not by rank, so ties need a separate check.
            let shorter = self.edges[self.starts[at]..self.starts[at + 1]]
                .iter()
                .take_while(|&&(_, weight)| weight <= below.us)
                .filter(|&&(next, weight)| {
                    weight < below.us || Rank::of(weight, self.ids[at], self.ids[next]) < below
                });
            for &(next, weight) in shorter {
                let there = so_far.saturating_add(weight);
                if there < us[next] && there <= most_us {
                    us[next] = there;
                    predecessors[next] = at;
                    heap.push(Reverse((there, next)));
                }
            }
        }
        ShortestPaths {
            ids: Arc::clone(&self.ids),
            us,
            predecessors,
        }
    }
}

impl ShortestPaths {
    /// Distance to `id` in microseconds, or `None` if it is unreachable.
    pub(crate) fn us(&self, id: ShortId) -> Option<u32> {
        let at = self.ids.binary_search(&id).ok()?;
        (self.us[at] < UNREACHABLE).then_some(self.us[at])
    }

    /// The reachable nodes with their distances.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ShortId, u32)> {
        let both = self.ids.iter().copied().zip(self.us.iter().copied());
        both.filter(|&(_, us)| us < UNREACHABLE)
    }

    /// The path to `id`, including both ends. Empty if `id` is unreachable.
    pub(crate) fn route(&self, id: ShortId) -> Vec<ShortId> {
        let Some(mut at) = self.ids.binary_search(&id).ok() else {
            return Vec::new();
        };
        if self.us[at] == UNREACHABLE {
            return Vec::new();
        }
        let mut route = vec![self.ids[at]];
        while let Some(&id) = self.ids.get(self.predecessors[at]) {
            at = self.predecessors[at];
            route.push(id);
        }
        route.reverse();
        route
    }
}
