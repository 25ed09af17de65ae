//! Standby links for given hot links.
//!
//! Each sender gets detours for the case that its hot link fails. A detour is the most reliable
//! path within the remaining time. It avoids nodes that already hold the frame, and the shared
//! risks of the failed link. If the best path begins with the failed link, the node simply
//! retransmits. Nodes on a detour that have no hot links get its next link as a standby link.

use super::risks::Risks;
use crate::{
    flow::{Reach, Standby},
    paths::{lightest_in_time, since_over},
};

/// Maximum standby links per node. The third is rarely reached in time.
const LINKS_MAX: usize = 3;
/// Detours per sender: one for its hot link, and one in case that detour fails too.
const DETOURS: usize = 2;
/// Weight added per hop, which prefers the shorter of two equally reliable paths.
const HOP: f64 = 1e-5;

/// Computes the standby links. `hot` lists each node's links in sending order.
pub(super) fn standby(reach: &Reach<'_>, risks: &Risks, hot: &[usize]) -> Vec<Standby> {
    let links = reach.network.links();
    let at_ms = since_over(reach.network, reach.flow.source, hot);
    let mut order: Vec<usize> = hot.iter().map(|&link| links[link].from).collect();
    order.sort_by(|&a, &b| at_ms[a].total_cmp(&at_ms[b]).then(a.cmp(&b)));
    order.dedup();
    let alone = |&node: &usize| Standby {
        node,
        links: Vec::new(),
    };
    let mut standby: Vec<Standby> = order.iter().map(alone).collect();
    for &node in &order {
        for way in detours(reach, risks, hot, node, at_ms[node]) {
            for link in way {
                let from = links[link].from;
                if from != node && order.contains(&from) {
                    break;
                }
                add(&mut standby, from, link);
            }
        }
    }
    standby
}

/// Paths from `node` to the destination after its first hot link failed, best first.
fn detours(
    reach: &Reach<'_>,
    risks: &Risks,
    hot: &[usize],
    node: usize,
    at_ms: f64,
) -> Vec<Vec<usize>> {
    let links = reach.network.links();
    let holders = holders(reach, hot, node);
    let mut failed: Vec<usize> = hot
        .iter()
        .copied()
        .filter(|&at| links[at].from == node)
        .collect();
    failed.truncate(1);
    let is_open = |link: &usize| !holders[links[*link].to] && !failed.contains(link);
    if !reach.network.outgoing(node).iter().any(is_open) {
        return Vec::new();
    }
    let mut ways = Vec::new();
    for _ in 0..DETOURS {
        let spent_ms: f64 = failed.iter().map(|&link| reach.timeout_ms(link)).sum();
        let weight = |(link, miss): (usize, &f64)| {
            if holders[links[link].to] {
                return f64::INFINITY;
            }
            if failed.contains(&link) {
                return retry_miss(links[link].loss, *miss) + HOP;
            }
            // Probability that the cause of the earlier failures also affects this link.
            let same = failed.iter().map(|&failed| {
                Risks::shared(reach.network, failed, link) / risks.miss[failed].max(HOP)
            });
            miss + HOP + same.sum::<f64>()
        };
        let weights: Vec<f64> = risks.miss.iter().enumerate().map(weight).collect();
        let left_ms = reach.flow.deadline_ms - at_ms - spent_ms;
        let Some(way) = lightest_in_time(reach, node, left_ms, |link| weights[link]) else {
            break;
        };
        if failed.contains(&way[0]) {
            break;
        }
        failed.push(way[0]);
        ways.push(way);
    }
    ways
}

/// Probability that a retransmission over the same link fails. Outages persist, whereas loss is
/// independent.
fn retry_miss(loss: f64, miss: f64) -> f64 {
    // Probability that the first send was merely lost and the second succeeds.
    let recovered = loss * (1.0 - miss);
    1.0 - recovered / miss.max(f64::MIN_POSITIVE)
}

fn add(standby: &mut Vec<Standby>, node: usize, link: usize) {
    match standby.iter_mut().find(|at| at.node == node) {
        Some(at) if at.links.contains(&link) || at.links.len() >= LINKS_MAX => {}
        Some(at) => at.links.push(link),
        None => standby.push(Standby {
            node,
            links: vec![link],
        }),
    }
}

/// The nodes that a frame at `node` may have passed through, including `node`.
fn holders(reach: &Reach<'_>, hot: &[usize], node: usize) -> Vec<bool> {
    let mut holds = vec![false; reach.network.nodes()];
    holds[node] = true;
    holds[reach.flow.source] = true;
    let mut changed = true;
    while changed {
        changed = false;
        // Links are in forwarding order, so iterating in reverse needs fewer passes.
        for of in hot.iter().rev().map(|&link| &reach.network.links()[link]) {
            if holds[of.to] && !holds[of.from] && of.to != reach.flow.source {
                holds[of.from] = true;
                changed = true;
            }
        }
    }
    holds
}
