//! The k-spanner: a sparse graph in which no pair of nodes is further apart than k times its
//! direct delay; for applications with several senders.
//!
//! Weakness: construction needs the delays of all pairs, plus 16 bytes per ordered pair. At the
//! limit of 12,000 nodes, it takes 2.3 GB and most of a minute.
//!
//! Source: Opus 3.1; Althöfer, Das, Dobkin, Joseph, Soares 1993, "On sparse spanners of weighted
//! graphs". The distance cache follows Farshi and Gudmundsson 2009, "Experimental study of
//! geometric t-spanners".

use crate::{frontier::Frontier, matrix::Matrix, stretch::Stretch};

/// A graph over nodes `0..n` that joins all of them.
#[derive(Clone, Debug, PartialEq)]
pub struct Spanner {
    edges: Vec<(usize, usize)>,
    /// Neighbours of each node and the delay to them, milliseconds, in the order of the edges.
    links: Vec<Vec<(usize, f64)>>,
}

/// Stretch over all pairs: graph distance divided by direct delay.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Stretches {
    /// The largest.
    pub max: f64,
    /// The arithmetic mean over all pairs.
    pub mean: f64,
}

/// Greedy k-spanner. Visits pairs by ascending delay, then by row, and adds an edge if the graph
/// distance exceeds `k` times the delay. The relative tolerance is 1e-9.
///
/// No pair is further apart than `k` times its direct delay. Without a bound it is the minimum
/// spanning tree. Few pairs need a search of the graph: in practice about `n^2 log n`; figures in
/// docs/reference/performance.md. Source: Opus 3.1; Althöfer et al. 1993.
pub fn spanner(matrix: &Matrix, k: Stretch) -> Spanner {
    let nodes = matrix.len();
    let mut spanner = Spanner {
        edges: Vec::new(),
        links: vec![Vec::new(); nodes],
    };
    // Cached graph distances. Edges are only added, so these remain upper bounds.
    let mut known = vec![f64::INFINITY; nodes * nodes];
    let mut frontier = Frontier::new(nodes);
    for (delay, u, v) in pairs(matrix) {
        let near_enough = |distance: f64| distance.is_finite() && k.allows(distance, delay);
        if near_enough(known[u * nodes + v]) {
            continue;
        }
        // Search the whole graph. Stopping at the bound needs too many repeats to be faster.
        for &(w, distance) in frontier.spread(&spanner.links, u) {
            known[u * nodes + w] = distance;
            known[w * nodes + u] = distance;
        }
        if !near_enough(known[u * nodes + v]) {
            known[u * nodes + v] = delay;
            known[v * nodes + u] = delay;
            spanner.add(u, v, delay);
        }
    }
    spanner
}

/// All pairs `u < v` with their delay, by (delay, u, v).
fn pairs(matrix: &Matrix) -> impl Iterator<Item = (f64, usize, usize)> {
    let nodes = matrix.len();
    let mut pairs = Vec::with_capacity(nodes * (nodes - 1) / 2);
    for u in 0..nodes {
        let row = matrix.row(u);
        // Rows are at most 12,000: a pair's number fits in 32 bits.
        let number = |v: usize| u32::try_from(u * nodes + v).unwrap_or(u32::MAX);
        pairs.extend((u + 1..nodes).map(|v| (row[v], number(v))));
    }
    pairs.sort_unstable_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
    let ends = move |number: u32| (number as usize / nodes, number as usize % nodes);
    pairs.into_iter().map(move |(delay, number)| {
        let (u, v) = ends(number);
        (delay, u, v)
    })
}

impl Spanner {
    fn add(&mut self, u: usize, v: usize, delay: f64) {
        self.edges.push((u, v));
        self.links[u].push((v, delay));
        self.links[v].push((u, delay));
    }

    /// The edges `(u, v)`, `u < v`, in the order in which they were added.
    pub fn edges(&self) -> &[(usize, usize)] {
        &self.edges
    }

    /// Network cost: the sum of the edges' costs, in their unit. Panics if the costs are not of
    /// the same nodes.
    pub fn cost(&self, costs: &Matrix) -> f64 {
        assert_eq!(
            self.links.len(),
            costs.len(),
            "graph and matrix differ in nodes"
        );
        self.edges.iter().map(|&(u, v)| costs.rtt_ms(u, v)).sum()
    }

    /// The largest number of edges at one node.
    pub fn degree_max(&self) -> usize {
        self.links.iter().map(Vec::len).max().unwrap_or_default()
    }

    /// Graph distances from `node` to all reachable nodes, including itself, in no particular
    /// order.
    pub fn delays_from(&self, node: usize) -> Vec<(usize, f64)> {
        let mut frontier = Frontier::new(self.links.len());
        frontier.spread(&self.links, node).to_vec()
    }

    /// Distance over the graph by direct delay, over all pairs. Dijkstra from every node,
    /// `O(n m log n)`. Panics if the delays are not of the same nodes.
    pub fn stretches(&self, matrix: &Matrix) -> Stretches {
        let nodes = matrix.len();
        assert_eq!(self.links.len(), nodes, "graph and matrix differ in nodes");
        let mut frontier = Frontier::new(nodes);
        let (mut max, mut sum) = (0.0_f64, 0.0);
        for u in 0..nodes {
            let row = matrix.row(u);
            for &(v, distance) in frontier.spread(&self.links, u) {
                if v > u {
                    let stretch = distance / row[v];
                    max = max.max(stretch);
                    sum += stretch;
                }
            }
        }
        let pairs = nodes * (nodes - 1) / 2;
        Stretches {
            max,
            mean: sum / pairs as f64,
        }
    }
}

#[cfg(test)]
mod tests;
