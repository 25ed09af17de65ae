//! A lower bound on the cost of any tree that meets a delay bound.
//!
//! In a tree that keeps every node within alpha, the parent `u` of `v` has a delay of at least its
//! shortest path `sp(root, u)`. Every tree edge therefore satisfies `sp(root, u) + D(u, v) <=
//! alpha * D(root, v)`. The minimum arborescence over these arcs costs no more than the best such
//! tree, and can be computed exactly.
//!
//! Weakness: each arc is tested alone, so the bound is loose for small alpha. On the graphs of the
//! literature, the gap is a fifth at 1.1 and negligible from 1.4.
//!
//! Source: Chu and Liu 1965; Edmonds 1967, "Optimum branchings"; the order of contractions is that
//! of Gabow, Galil, Spencer, Tarjan 1986, on rows instead of heaps.

use crate::{stretch::Stretch, weights::Weights};

/// Lower bound of the cost of any tree from `root` in which no node is later than `alpha` times its
/// direct delay, in the unit of the costs.
///
/// Delays select the arcs and costs weigh them. The relative rounding error is about 1e-12. Takes
/// `O(n^2)` time and 8 more bytes per pair. Panics if `root` is out of range. Source: Chu and Liu
/// 1965; Edmonds 1967.
pub fn lower_bound<'a>(weights: impl Into<Weights<'a>>, root: usize, alpha: Stretch) -> f64 {
    let weights = weights.into();
    assert!(root < weights.len(), "root {root} of {}", weights.len());
    Contraction::new(weights, root, alpha).run()
}

/// Delay of the shortest path from `root` to each node over any number of hops, milliseconds.
///
/// In a metric that is the direct delay. Dijkstra on a dense graph, `O(n^2)`.
fn nearest(weights: Weights<'_>, root: usize) -> Vec<f64> {
    let mut delay = vec![f64::INFINITY; weights.len()];
    delay[root] = 0.0;
    let mut waiting: Vec<usize> = (0..weights.len()).collect();
    while let Some(at) = (0..waiting.len()).min_by(|&a, &b| {
        let (a, b) = (waiting[a], waiting[b]);
        delay[a].total_cmp(&delay[b])
    }) {
        let u = waiting.swap_remove(at);
        let row = weights.delay().row(u);
        for &v in &waiting {
            delay[v] = delay[v].min(delay[u] + row[v]);
        }
    }
    delay
}

/// State of Edmonds' algorithm. A path grows backwards along the cheapest incoming arc. When it
/// closes a cycle, the cycle is contracted into one group, whose incoming arcs have reduced costs.
struct Contraction {
    nodes: usize,
    /// `into[v * nodes + u]` is the reduced cost of the arc from `u` into the group that `v`
    /// represents. Infinite if the bound forbids the arc. Only the rows of representatives are
    /// maintained.
    into: Vec<f64>,
    /// The representative of each node's group.
    group: Vec<usize>,
    /// The nodes of each group, by representative; empty for other nodes.
    members: Vec<Vec<usize>>,
    state: Vec<VisitState>,
}

/// Progress of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VisitState {
    Untouched,
    /// On the path that is being grown.
    OnPath,
    /// Connected to the root.
    Done,
}

impl Contraction {
    fn new(weights: Weights<'_>, root: usize, alpha: Stretch) -> Self {
        let nodes = weights.len();
        let reach = nearest(weights, root);
        let direct = weights.delay().row(root);
        let mut into = vec![f64::INFINITY; nodes * nodes];
        for v in (0..nodes).filter(|&v| v != root) {
            let (delay, cost) = (weights.delay().row(v), weights.cost().row(v));
            for u in (0..nodes).filter(|&u| u != v) {
                // The root always qualifies: every other group has an arc into it.
                if u == root || alpha.allows(reach[u] + delay[u], direct[v]) {
                    into[v * nodes + u] = cost[u];
                }
            }
        }
        let mut state = vec![VisitState::Untouched; nodes];
        state[root] = VisitState::Done;
        Self {
            nodes,
            into,
            group: (0..nodes).collect(),
            members: (0..nodes).map(|v| vec![v]).collect(),
            state,
        }
    }

    fn run(mut self) -> f64 {
        let mut total = 0.0;
        for start in 0..self.nodes {
            if self.state[self.group[start]] != VisitState::Untouched {
                continue;
            }
            let mut path = vec![self.group[start]];
            while let Some(&head) = path.last() {
                self.state[head] = VisitState::OnPath;
                let (cost, from) = self.cheapest_into(head);
                total += cost;
                self.pay(head, cost);
                match self.state[from] {
                    VisitState::Untouched => path.push(from),
                    VisitState::OnPath => self.contract(&mut path, from),
                    VisitState::Done => {
                        for name in path.drain(..) {
                            self.state[name] = VisitState::Done;
                        }
                    }
                }
            }
        }
        total
    }

    /// Cost and source group of the cheapest arc into a group.
    fn cheapest_into(&self, head: usize) -> (f64, usize) {
        let mut best = (f64::INFINITY, head);
        for (&cost, &from) in self.row(head).iter().zip(&self.group) {
            if cost < best.0 && from != head {
                best = (cost, from);
            }
        }
        assert_ne!(best.1, head, "the root has an arc into every group");
        best
    }

    fn pay(&mut self, head: usize, cost: f64) {
        let nodes = self.nodes;
        for value in &mut self.into[head * nodes..(head + 1) * nodes] {
            *value -= cost;
        }
    }

    /// Contracts the end of the path, from `first` on, into one group, which becomes the head.
    fn contract(&mut self, path: &mut Vec<usize>, first: usize) {
        while let Some(name) = path.pop() {
            if name == first {
                break;
            }
            self.join(first, name);
        }
        path.push(first);
    }

    fn join(&mut self, name: usize, other: usize) {
        let nodes = self.nodes;
        let row = self.row(other).to_vec();
        for (value, through_other) in self.into[name * nodes..].iter_mut().zip(row) {
            *value = value.min(through_other);
        }
        let joining = std::mem::take(&mut self.members[other]);
        for &node in &joining {
            self.group[node] = name;
        }
        self.members[name].extend(joining);
    }

    fn row(&self, v: usize) -> &[f64] {
        &self.into[v * self.nodes..(v + 1) * self.nodes]
    }
}

#[cfg(test)]
mod tests;
