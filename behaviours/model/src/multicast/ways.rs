//! Finds additional paths to a sink that is below its target.

use super::evaluator::{Evaluator, Trial};
use crate::{network::Network, paths::lightest_in_time};

use super::sinks::NEIGHBOURS_MAX;

/// Prices of a whole miss budget, in sends. Low prices give cheap paths, and high ones disjoint
/// paths.
const MISSES: [f64; 3] = [0.3, 3.0, 30.0];
/// Prices tried if [`MISSES`] finds no new link, which happens when many paths are needed.
const MISSES_MORE: [f64; 2] = [1e3, 1e5];

/// Candidate bridges that give `sink` a path in addition to `at`, at most one per price.
pub(super) fn bridges(evaluator: &mut Evaluator<'_>, at: &Trial, sink: usize) -> Vec<Vec<usize>> {
    let misses = joint_misses(evaluator, at, sink);
    let mut bridges: Vec<Vec<usize>> = Vec::new();
    for price in MISSES.into_iter().chain(MISSES_MORE) {
        if price >= MISSES_MORE[0] && !bridges.is_empty() {
            break;
        }
        let new = bridge(evaluator, &at.hot, sink, price, &misses);
        bridges.extend(new.filter(|new| !new.is_empty() && !bridges.contains(new)));
    }
    bridges
}

/// The links outside `hot` on the path to `sink` that minimises cost and failure probability.
/// Returns `None` if no path is in time.
///
/// `misses` holds each link's probability of failing when the sink needs it. `price` is the cost of
/// a whole miss budget, in sends.
pub(super) fn bridge(
    evaluator: &Evaluator<'_>,
    hot: &[usize],
    sink: usize,
    price: f64,
    misses: &[f64],
) -> Option<Vec<usize>> {
    let links = evaluator.network.links();
    let mut weights: Vec<f64> = links
        .iter()
        .zip(misses)
        .map(|(of, miss)| of.cost + price * miss / evaluator.budget)
        .collect();
    for &link in hot {
        weights[link] -= links[link].cost;
    }
    close_full(evaluator.network, hot, &mut weights);
    let reach = &evaluator.reaches[sink];
    let (source, limit_ms) = (reach.flow.source, reach.flow.deadline_ms);
    // Prefer the shorter of two equal paths.
    let way = lightest_in_time(reach, source, limit_ms, |link| weights[link] + 1e-6)?;
    Some(way.into_iter().filter(|link| !hot.contains(link)).collect())
}

/// `links` without duplicates and without links that exceed a node's neighbour limit.
pub(super) fn allowed(network: &Network, links: &[usize]) -> Vec<usize> {
    let mut degree = vec![(0, 0); network.nodes()];
    let mut allowed = Vec::new();
    for &link in links {
        let of = &network.links()[link];
        let (after, before) = (degree[of.from].0, degree[of.to].1);
        if after.max(before) < NEIGHBOURS_MAX && !allowed.contains(&link) {
            degree[of.from].0 += 1;
            degree[of.to].1 += 1;
            allowed.push(link);
        }
    }
    allowed
}

/// Excludes new links at nodes that have reached their neighbour limit.
fn close_full(network: &Network, hot: &[usize], weights: &mut [f64]) {
    let links = network.links();
    let mut degree = vec![(0, 0); network.nodes()];
    for &link in hot {
        degree[links[link].from].0 += 1;
        degree[links[link].to].1 += 1;
    }
    for (node, (after, before)) in degree.into_iter().enumerate() {
        let after = network
            .outgoing(node)
            .iter()
            .filter(|_| after >= NEIGHBOURS_MAX);
        let before = network
            .incoming(node)
            .iter()
            .filter(|_| before >= NEIGHBOURS_MAX);
        for link in after.chain(before) {
            if !hot.contains(link) {
                weights[*link] = f64::INFINITY;
            }
        }
    }
}

/// For each link, the probability that it fails together with a sink's existing paths.
fn joint_misses(evaluator: &mut Evaluator<'_>, at: &Trial, sink: usize) -> Vec<f64> {
    let network = evaluator.network;
    let links = network.links();
    let since_ms = evaluator.since_ms(&at.hot);
    let ways = evaluator.ways(&at.hot, &since_ms, sink);
    let low = at.low[sink];
    let risk = evaluator.risk[sink].clone();
    let mut misses: Vec<f64> = risk.iter().map(|risk| risk * (1.0 - low)).collect();
    // The sink's loss when each shared-risk group fails, estimated from single links.
    let mut groups = vec![0.0_f64; network.groups().len()];
    for &link in &ways {
        let rest: Vec<usize> = ways.iter().copied().filter(|&at| at != link).collect();
        let since_ms = evaluator.since_ms(&rest);
        let rest = evaluator.ways(&rest, &since_ms, sink);
        let without = evaluator.low(sink, &rest);
        let needed = (low - without).max(0.0);
        misses[link] = risk[link] * (1.0 - without);
        for &group in &links[link].groups {
            groups[group] = groups[group].max(needed);
        }
    }
    for (link, of) in links.iter().enumerate() {
        if !ways.contains(&link) {
            let shared = of.groups.iter();
            let shared = shared.map(|&group| groups[group] * network.groups()[group]);
            misses[link] += shared.sum::<f64>();
        }
    }
    misses
}
