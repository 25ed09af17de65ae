//! Evaluates the tree that members report against the true delays.
//!
//! Each member reports its own position. Following the reported parents gives the attached members,
//! their true delays and the cost of the tree.

use std::collections::BTreeSet;

use opus_model::{Stretch, Weights, last};
use opus_net::Topology;

/// Factor by which a true delay may exceed the bound. It covers rounding: delays are measured in
/// whole microseconds, and alpha is stored in thousandths.
pub const BOUND_TOLERANCE: f64 = 1.001;

/// The tree position that one member reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportedPosition {
    /// Its parent.
    pub parent: Option<usize>,
    /// Its ancestors, from the parent to the root.
    pub path: Vec<usize>,
    /// Its children in ascending order.
    pub children: Vec<usize>,
    /// Its delay over the tree, microseconds of round trip.
    pub delay_us: u32,
    /// Its direct delay to the root, if measured.
    pub direct_us: Option<u32>,
    /// The knob value that it knows, in thousandths.
    pub alpha_milli: u32,
    /// Parent switches since it joined.
    pub moves: u32,
}

/// The reported position of each node, or `None` if it is down or not a member.
pub type ReportedPositions = [Option<ReportedPosition>];

/// The true properties of the tree formed by the reported parents.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TreeMetrics {
    /// True round-trip delay over the tree in microseconds, for each attached node.
    pub delay_us: Vec<Option<u64>>,
    /// Total edge cost of the attached nodes in milliseconds.
    pub cost_ms: f64,
    /// Maximum true relative delay penalty.
    pub rdp_max: f64,
    /// Mean true relative delay penalty.
    pub rdp_mean: f64,
    /// Members over the bound.
    pub violators: usize,
    /// Expected members without a path to the root.
    pub unattached: usize,
    /// Members with a path to the root, excluding the root.
    pub attached: usize,
}

/// Evaluates the tree by following each expected member's parents to the root.
pub fn evaluate(
    topology: &Topology,
    claims: &ReportedPositions,
    wanted: &[bool],
    root: usize,
    alpha: f64,
) -> TreeMetrics {
    let mut result = TreeMetrics {
        delay_us: vec![None; claims.len()],
        ..TreeMetrics::default()
    };
    for (node, &is_wanted) in wanted.iter().enumerate() {
        if node == root || !is_wanted {
            continue;
        }
        let Some(chain) = chain(claims, node, root) else {
            result.unattached += 1;
            continue;
        };
        let edges = std::iter::once(&node).chain(&chain).zip(&chain);
        let delay: u64 = edges
            .map(|(&below, &above)| topology.rtt_us(below, above))
            .sum();
        result.delay_us[node] = Some(delay);
        let direct = topology.rtt_us(node, root);
        let rdp = delay as f64 / direct as f64;
        result.attached += 1;
        result.cost_ms += topology.rtt_us(node, chain[0]) as f64 / 1e3;
        result.rdp_max = result.rdp_max.max(rdp);
        result.rdp_mean += rdp;
        if rdp > alpha * BOUND_TOLERANCE {
            result.violators += 1;
        }
    }
    result.rdp_mean /= result.attached.max(1) as f64;
    result
}

/// Returns the ancestors of `node` up to the root, or `None` if the chain does not reach the root.
pub fn chain(claims: &ReportedPositions, node: usize, root: usize) -> Option<Vec<usize>> {
    let mut chain = Vec::new();
    let mut at = node;
    while at != root {
        at = claims[at].as_ref()?.parent?;
        claims.get(at)?.as_ref()?;
        chain.push(at);
        if chain.len() > claims.len() {
            return None;
        }
    }
    Some(chain)
}

/// Returns all parent loops, each rotated to start at its lowest node.
pub fn loops(claims: &ReportedPositions) -> BTreeSet<Vec<usize>> {
    // Zero means unvisited. Other values identify the walk that first visited the node.
    let mut walk = vec![0; claims.len()];
    let mut found = BTreeSet::new();
    for start in 0..claims.len() {
        let mut at = start;
        while walk[at] == 0 {
            walk[at] = start + 1;
            match claims[at].as_ref().and_then(|claim| claim.parent) {
                Some(parent) if parent < claims.len() => at = parent,
                Some(_) | None => break,
            }
        }
        let closes = claims[at]
            .as_ref()
            .is_some_and(|claim| claim.parent.is_some());
        if walk[at] == start + 1 && closes {
            found.extend(loop_from(claims, at));
        }
    }
    found
}

/// The loop through `start`, if following parents leads back to it.
fn loop_from(claims: &ReportedPositions, start: usize) -> Option<Vec<usize>> {
    let mut cycle = vec![start];
    let mut at = claims[start].as_ref()?.parent?;
    while at != start {
        if cycle.len() > claims.len() {
            return None;
        }
        cycle.push(at);
        at = claims.get(at)?.as_ref()?.parent?;
    }
    let lowest = cycle
        .iter()
        .enumerate()
        .min_by_key(|&(_, &node)| node)
        .map_or(0, |(at, _)| at);
    cycle.rotate_left(lowest);
    Some(cycle)
}

/// Returns the number of descendants of each node.
pub fn below(claims: &ReportedPositions, root: usize) -> Vec<usize> {
    let mut below = vec![0; claims.len()];
    for node in 0..claims.len() {
        for above in chain(claims, node, root).unwrap_or_default() {
            below[above] += 1;
        }
    }
    below
}

/// Cost of the central LAST over `members` from `root`, milliseconds. `None` with one member.
pub fn last_cost_ms<'a>(
    weights: impl Into<Weights<'a>>,
    members: &[usize],
    root: usize,
    alpha: f64,
) -> Option<f64> {
    let weights = weights.into();
    let at = members.iter().position(|&member| member == root)?;
    let alpha = Stretch::new(alpha).ok()?;
    let delay = weights.delay().restricted_to(members).ok()?;
    let cost = weights.cost().restricted_to(members).ok()?;
    let among = Weights::new(&delay, &cost).ok()?;
    Some(last(among, at, alpha).cost(&cost))
}

#[cfg(test)]
mod tests {
    use opus_model::Matrix;

    use super::*;

    fn line() -> Topology {
        let text = "0 10 20 30\n10 0 10 20\n20 10 0 10\n30 20 10 0";
        Topology::from(Matrix::parse(text).unwrap())
    }

    fn claims(parents: &[Option<usize>]) -> Vec<Option<ReportedPosition>> {
        let claim = |&parent| {
            Some(ReportedPosition {
                parent,
                ..ReportedPosition::default()
            })
        };
        parents.iter().map(claim).collect()
    }

    #[test]
    fn evaluates_a_star_and_a_detour() {
        let star = evaluate(
            &line(),
            &claims(&[None, Some(0), Some(0), Some(0)]),
            &[true; 4],
            0,
            1.5,
        );
        assert!((star.cost_ms - 60.0).abs() < 1e-9);
        assert_eq!((star.attached, star.unattached, star.violators), (3, 0, 0));
        let detour = evaluate(
            &line(),
            &claims(&[None, Some(2), Some(0), Some(2)]),
            &[true; 4],
            0,
            1.5,
        );
        assert_eq!(
            detour.delay_us,
            [None, Some(30_000), Some(20_000), Some(30_000)]
        );
        assert_eq!(detour.violators, 1);
        assert!((detour.rdp_max - 3.0).abs() < 1e-9);
        assert!((detour.cost_ms - 40.0).abs() < 1e-9);
    }

    #[test]
    fn nodes_below_a_crash_or_loop_are_unattached() {
        let mut dead = claims(&[None, Some(0), Some(1), Some(2)]);
        dead[1] = None;
        assert_eq!(
            evaluate(&line(), &dead, &[true, false, true, true], 0, 1.5).unattached,
            2
        );
        assert_eq!(evaluate(&line(), &dead, &[true; 4], 0, 1.5).unattached, 3);
        let looped = claims(&[None, Some(0), Some(3), Some(2)]);
        assert_eq!(evaluate(&line(), &looped, &[true; 4], 0, 1.5).unattached, 2);
        assert_eq!(loops(&looped), BTreeSet::from([vec![2, 3]]));
        assert!(loops(&dead).is_empty());
    }

    #[test]
    fn finds_each_loop_once() {
        let looped = claims(&[Some(2), Some(3), Some(1), Some(2)]);
        assert_eq!(loops(&looped), BTreeSet::from([vec![1, 3, 2]]));
        let own = claims(&[None, Some(1)]);
        assert_eq!(loops(&own), BTreeSet::from([vec![1]]));
    }

    #[test]
    fn nodes_below_are_counted_along_the_path() {
        let tree = claims(&[None, Some(0), Some(1), Some(1)]);
        assert_eq!(below(&tree, 0), [3, 2, 0, 0]);
    }

    #[test]
    fn central_tree_spans_only_the_given_members() {
        let matrix = line().to_matrix().unwrap();
        let cost = last_cost_ms(&matrix, &[0, 1, 3], 0, 2.0).unwrap();
        assert!((cost - 30.0).abs() < 1e-9);
        assert_eq!(last_cost_ms(&matrix, &[1, 2], 0, 2.0), None);
    }
}
