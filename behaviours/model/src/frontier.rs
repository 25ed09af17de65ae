//! The core of Dijkstra's algorithm, independent of the graph representation.

use std::{cmp::Reverse, collections::BinaryHeap};

use crate::total::Total;

/// State of a shortest-path search. `B` describes the last step to a node.
///
/// The caller takes the nearest node with [`Shortest::next`] and relaxes its edges with
/// [`Shortest::reach`]. Source: Dijkstra 1959.
#[derive(Clone, Debug)]
pub(crate) struct Shortest<B> {
    /// Best known distance of each node; infinite if it was not reached.
    pub(crate) distance: Vec<f64>,
    /// The last step to each node; `None` for start nodes.
    pub(crate) before: Vec<Option<B>>,
    /// Distances and nodes; the nearest comes first, then the lowest node.
    heap: BinaryHeap<Reverse<(Total, usize)>>,
}

impl<B: Copy> Shortest<B> {
    /// For graphs of `nodes` nodes.
    pub(crate) fn new(nodes: usize) -> Self {
        Self {
            distance: vec![f64::INFINITY; nodes],
            before: vec![None; nodes],
            heap: BinaryHeap::new(),
        }
    }

    /// Adds `node` as a start node.
    pub(crate) fn start(&mut self, node: usize) {
        self.distance[node] = 0.0;
        self.heap.push(Reverse((Total(0.0), node)));
    }

    /// Relaxes `node` with a path of length `distance` whose last step is `by`. Ties go to the
    /// first path.
    pub(crate) fn reach(&mut self, node: usize, distance: f64, by: B) {
        if distance < self.distance[node] {
            self.distance[node] = distance;
            self.before[node] = Some(by);
            self.heap.push(Reverse((Total(distance), node)));
        }
    }

    /// Settles the nearest unsettled node, and returns it with its distance.
    pub(crate) fn next(&mut self) -> Option<(usize, f64)> {
        loop {
            let Reverse((Total(distance), node)) = self.heap.pop()?;
            if distance <= self.distance[node] {
                return Some((node, distance));
            }
        }
    }
}

/// Runs repeated searches on a growing graph, reusing its allocations.
#[derive(Debug)]
pub(crate) struct Frontier {
    /// Empty between searches.
    paths: Shortest<()>,
    /// Nodes with their distance, nearest first.
    found: Vec<(usize, f64)>,
}

impl Frontier {
    /// For graphs of `nodes` nodes.
    pub(crate) fn new(nodes: usize) -> Self {
        Self {
            paths: Shortest::new(nodes),
            found: Vec::new(),
        }
    }

    /// All nodes reachable from `source`, including itself, with their distances, nearest first.
    /// `links` holds each node's neighbours and edge lengths.
    pub(crate) fn spread(&mut self, links: &[Vec<(usize, f64)>], source: usize) -> &[(usize, f64)] {
        self.found.clear();
        self.paths.start(source);
        while let Some((node, distance)) = self.paths.next() {
            self.found.push((node, distance));
            for &(next, length) in &links[node] {
                self.paths.reach(next, distance + length, ());
            }
        }
        // Every reached node was settled, so this resets all distances.
        for &(node, _) in &self.found {
            self.paths.distance[node] = f64::INFINITY;
        }
        &self.found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_searches_are_independent() {
        let links = [
            vec![(1, 2.0), (2, 9.0)],
            vec![(0, 2.0), (2, 3.0)],
            vec![(0, 9.0), (1, 3.0)],
            vec![],
        ];
        let mut frontier = Frontier::new(4);
        for _ in 0..2 {
            let all = frontier.spread(&links, 0);
            assert_eq!(all, [(0, 0.0), (1, 2.0), (2, 5.0)]);
            assert_eq!(frontier.spread(&links, 3), [(3, 0.0)]);
        }
    }
}
