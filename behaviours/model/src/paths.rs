//! Paths of a flow: minimum delays, the most reliable path within a deadline, and disjoint pairs.
//!
//! Source: Opus 3.4 asks for "disjoint paths, where the failure correlation among logical overlay
//! links is low".

mod disjoint;
#[cfg(test)]
mod tests;

pub use self::disjoint::disjoint_pair;
use crate::{
    flow::Reach,
    frontier::Shortest,
    network::{Flow, Link, Network, in_time},
};

impl<'a> Reach<'a> {
    /// Computes the minimum delays of `flow` over all links. `O(m log n)`. Panics if a node is out
    /// of range.
    pub fn new(network: &'a Network, flow: Flow) -> Self {
        let delay = |link: usize| network.links()[link].delay_ms;
        Self {
            network,
            flow,
            since_ms: since(network, flow.source, delay),
            remaining_ms: Routes::to(network, flow.destination, delay).distance,
            reverse: (0..network.links().len())
                .map(|link| reverse(network, link))
                .collect(),
        }
    }
}

/// Shortest paths from all nodes to one, by any length of links.
#[derive(Clone, Debug)]
pub struct Routes {
    /// Length of the path from each node; infinite if there is no path.
    pub distance: Vec<f64>,
    /// First link of the path from each node.
    pub next: Vec<Option<usize>>,
}

impl Routes {
    /// Shortest paths to `node`. `length` of a link is 0 or more; an infinite one closes it.
    ///
    /// `O(m log n)`. Ties go to the path found first. Source: Dijkstra 1959.
    pub fn to(network: &Network, node: usize, length: impl Fn(usize) -> f64) -> Self {
        Self::to_any(network, &[node], length)
    }

    /// Shortest paths to the nearest of `ends`; else as [`Routes::to`].
    pub fn to_any(network: &Network, ends: &[usize], length: impl Fn(usize) -> f64) -> Self {
        let mut paths = Shortest::new(network.nodes());
        for &node in ends {
            paths.start(node);
        }
        while let Some((node, distance)) = paths.next() {
            for &link in network.incoming(node) {
                let from = network.links()[link].from;
                paths.reach(from, distance + length(link), link);
            }
        }
        Self {
            distance: paths.distance,
            next: paths.before,
        }
    }

    /// The links of the path from `node`. Empty if there is no path or `node` is the end.
    pub fn path(&self, network: &Network, node: usize) -> Vec<usize> {
        let mut path = Vec::new();
        let mut at = node;
        while let Some(link) = self.next[at] {
            path.push(link);
            at = network.links()[link].to;
        }
        path
    }
}

/// Approximates the minimum-weight path from `from` to the destination that takes at most
/// `limit_ms`.
///
/// `weight` of a link is 0 or more; an infinite one closes it. None if no path is in time. The
/// weight is within the gap of the Lagrangian relaxation; 2 to 10 runs of [`Routes::to`].
/// Source: Jüttner, Szviatovszki, Mécs, Rajkó 2001, "Lagrange relaxation based method for the
/// `QoS` routing problem".
pub fn lightest_in_time(
    reach: &Reach<'_>,
    from: usize,
    limit_ms: f64,
    weight: impl Fn(usize) -> f64,
) -> Option<Vec<usize>> {
    let network = reach.network;
    let find = |price: f64| {
        let length = |link: usize| weight(link) + price * network.links()[link].delay_ms;
        let routes = Routes::to(network, reach.flow.destination, length);
        let path = routes.path(network, from);
        (!path.is_empty()).then(|| {
            let delay_ms: f64 = path.iter().map(|&at| network.links()[at].delay_ms).sum();
            let weight: f64 = path.iter().map(|&at| weight(at)).sum();
            (path, delay_ms, weight)
        })
    };
    let mut light = find(0.0)?;
    if in_time(light.1, limit_ms) {
        return Some(light.0);
    }
    // At this price, delay dominates any weight.
    let mut fast = find(FAST)?;
    if !in_time(fast.1, limit_ms) {
        return None;
    }
    for _ in 0..RELAXATIONS_MAX {
        let price = (fast.2 - light.2) / (light.1 - fast.1);
        if !(price > 0.0 && price.is_finite()) {
            break;
        }
        let between = find(price)?;
        let cost = |path: &(Vec<usize>, f64, f64)| path.2 + price * path.1;
        if cost(&between) >= cost(&fast) * (1.0 - 1e-12) {
            break;
        }
        if in_time(between.1, limit_ms) {
            fast = between;
        } else {
            light = between;
        }
    }
    Some(fast.0)
}

/// Price per millisecond at which [`lightest_in_time`] finds the fastest path.
const FAST: f64 = 1e9;
/// Maximum iterations of the relaxation, which usually converges after 3.
const RELAXATIONS_MAX: usize = 16;

/// Minimum delay from each node to any of `ends` over the links that are `open`, milliseconds.
pub fn remaining_to_any(
    network: &Network,
    ends: &[usize],
    open: impl Fn(usize) -> bool,
) -> Vec<f64> {
    let delay_ms = |link: usize| {
        if open(link) {
            network.links()[link].delay_ms
        } else {
            f64::INFINITY
        }
    };
    Routes::to_any(network, ends, delay_ms).distance
}

fn since(network: &Network, node: usize, length: impl Fn(usize) -> f64) -> Vec<f64> {
    let mut paths = Shortest::new(network.nodes());
    paths.start(node);
    while let Some((node, distance)) = paths.next() {
        for &link in network.outgoing(node) {
            let to = network.links()[link].to;
            paths.reach(to, distance + length(link), ());
        }
    }
    paths.distance
}

fn reverse(network: &Network, link: usize) -> Option<usize> {
    let of = &network.links()[link];
    let back = |&other: &usize| network.links()[other].to == of.from;
    network.outgoing(of.to).iter().copied().find(back)
}

/// Minimum delay from `source` to each node over the `hot` links, milliseconds.
pub(crate) fn since_over(network: &Network, source: usize, hot: &[usize]) -> Vec<f64> {
    relax(network, source, hot, |link| (link.from, link.to))
}

/// Minimum delay from each node to `sink` over the `hot` links, milliseconds.
pub(crate) fn remaining_over(network: &Network, sink: usize, hot: &[usize]) -> Vec<f64> {
    relax(network, sink, hot, |link| (link.to, link.from))
}

/// Bellman-Ford over a few links. `ends` returns the tail and the head of a link.
fn relax(
    network: &Network,
    start: usize,
    hot: &[usize],
    ends: impl Fn(&Link) -> (usize, usize),
) -> Vec<f64> {
    let mut least_ms = vec![f64::INFINITY; network.nodes()];
    least_ms[start] = 0.0;
    let mut changed = true;
    while changed {
        changed = false;
        for link in hot.iter().map(|&link| &network.links()[link]) {
            let (from, to) = ends(link);
            let through_ms = least_ms[from] + link.delay_ms;
            if through_ms < least_ms[to] {
                least_ms[to] = through_ms;
                changed = true;
            }
        }
    }
    least_ms
}
