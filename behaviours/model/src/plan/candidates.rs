//! Generates the candidate paths from which plans are built.

use super::risks::Risks;
use crate::{
    flow::Reach,
    network::in_time,
    paths::{Routes, disjoint_pair, lightest_in_time},
};

/// Weights per hop, added to the miss probability. The smallest gives the most reliable path, and
/// the largest the one with the fewest sends.
const HOPS: [f64; 4] = [1e-5, 1e-3, 1e-2, 1e-1];

/// Weights per hop and per millisecond in the search for disjoint pairs.
const PAIRS: [(f64, f64); 5] = [
    (1e-5, 0.0),
    (1e-3, 0.0),
    (1e-3, 1e-4),
    (1e-3, 1e-3),
    (0.0, 1.0),
];

/// Number of further paths, each of which avoids the links of the earlier ones.
const OTHERS: usize = 12;
/// Penalty factor for a link that is already on a path.
const USED: f64 = 2.0;
/// Penalty factor for a link that shares a risk with such a link.
const SHARED: f64 = 1.35;

/// About 10 to 20 reliable, short or disjoint paths that meet the deadline, cheapest first.
pub(super) fn candidates(reach: &Reach<'_>, risks: &Risks) -> Vec<Vec<usize>> {
    let links = reach.network.links();
    let (source, limit_ms) = (reach.flow.source, reach.flow.deadline_ms);
    let mut paths = Vec::new();
    for hop in HOPS {
        let weight = |link: usize| risks.miss[link] + hop * links[link].cost;
        paths.extend(lightest_in_time(reach, source, limit_ms, weight));
    }
    for (hop, ms) in PAIRS {
        let weight = |link: usize| risks.miss[link] + hop + ms * links[link].delay_ms;
        let pair = disjoint_pair(reach.network, source, reach.flow.destination, weight);
        paths.extend(pair.into_iter().flatten());
    }
    let mut weights: Vec<f64> = risks.miss.iter().map(|miss| miss + HOPS[1]).collect();
    for _ in 0..OTHERS {
        let Some(path) = lightest_in_time(reach, source, limit_ms, |link| weights[link]) else {
            break;
        };
        for (link, weight) in weights.iter_mut().enumerate() {
            for &used in &path {
                if used == link {
                    *weight *= USED;
                } else if Risks::shared(reach.network, used, link) > 0.0 {
                    *weight *= SHARED;
                }
            }
        }
        paths.push(path);
    }
    only_useful(reach, paths)
}

/// The most reliable and the fastest path through each useful link, if they meet the deadline.
pub(super) fn through_each_link(reach: &Reach<'_>, risks: &Risks) -> Vec<Vec<usize>> {
    let (network, links) = (reach.network, reach.network.links());
    let (source, destination) = (reach.flow.source, reach.flow.destination);
    let mut paths = Vec::new();
    for ms in [0.0, 1.0] {
        let length = |link: usize| risks.miss[link] + HOPS[0] + ms * links[link].delay_ms;
        let onward = Routes::to(network, destination, length);
        for link in (0..links.len()).filter(|&link| reach.is_useful(link)) {
            let toward = Routes::to(network, links[link].from, length);
            let mut path = toward.path(network, source);
            path.push(link);
            path.extend(onward.path(network, links[link].to));
            paths.push(path);
        }
    }
    only_useful(reach, paths)
}

/// Drops late, duplicate and non-simple paths.
fn only_useful(reach: &Reach<'_>, mut paths: Vec<Vec<usize>>) -> Vec<Vec<usize>> {
    let links = reach.network.links();
    let is_simple = |path: &Vec<usize>| {
        let mut nodes: Vec<usize> = path.iter().map(|&link| links[link].from).collect();
        nodes.push(reach.flow.destination);
        nodes.sort_unstable();
        nodes.windows(2).all(|two| two[0] != two[1])
    };
    let delay_ms = |path: &Vec<usize>| path.iter().map(|&link| links[link].delay_ms).sum();
    let cost = |path: &Vec<usize>| path.iter().map(|&link| links[link].cost).sum::<f64>();
    paths.retain(|path| is_simple(path) && in_time(delay_ms(path), reach.flow.deadline_ms));
    paths.sort_by(|a, b| cost(a).total_cmp(&cost(b)).then_with(|| a.cmp(b)));
    paths.dedup();
    paths
}
