//! Tree invariants, checked once per virtual second.
//!
//! Updates take time to propagate, so each invariant has a grace period, counted in overlay
//! heartbeats. A violation is reported once when its grace period ends, and again only if it clears
//! and recurs.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::Time;

use crate::tree::{ReportedPositions, chain, loops};

/// Heartbeat interval of the overlay.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// Heartbeat intervals after which nodes must agree on a stable path or edge: one to send the
/// update, three missed heartbeats to detect a lost neighbour, and one in reserve.
pub const HEARTBEATS_TO_AGREE: u32 = 5;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The node at which the violation was observed.
    pub node: usize,
    /// Statement of the invariant.
    pub sentence: &'static str,
    /// Expected value.
    pub expected: String,
    /// Observed value.
    pub got: String,
}

/// The ancestors of a node and the sum of their parent switches. The sum reveals a node that
/// switched away and back between two checks.
type Chain = (Vec<usize>, u64);

/// The state of all checks over time.
#[derive(Debug)]
pub struct TreeChecks {
    /// The children of each node that need no slot.
    guests: Vec<Vec<usize>>,
    root: usize,
    cap: usize,
    /// Current loops, each with its start time and whether it was reported.
    loops: BTreeMap<Vec<usize>, (Time, bool)>,
    /// Per node: the ancestor chain, its start time, and whether a violation was reported.
    paths: Vec<Option<(Chain, Time, bool)>>,
    /// Per node: the parent, its start time, and whether a violation was reported.
    edges: Vec<Option<(usize, Time, bool)>>,
    /// Nodes that exceeded the child limit at the previous check.
    over: BTreeSet<usize>,
}

impl TreeChecks {
    /// Creates the checks for a tree of `nodes` nodes with at most `cap` children each.
    pub fn new(nodes: usize, root: usize, cap: usize) -> Self {
        Self {
            root,
            cap,
            loops: BTreeMap::new(),
            paths: vec![None; nodes],
            edges: vec![None; nodes],
            over: BTreeSet::new(),
            guests: vec![Vec::new(); nodes],
        }
    }

    /// Checks the reported positions of all nodes. `reachable(a, b)` is false while a fault
    /// separates `a` from `b`.
    pub fn observe(
        &mut self,
        now: Time,
        claims: &ReportedPositions,
        reachable: impl Fn(usize, usize) -> bool,
    ) -> Vec<Violation> {
        let mut broken = Vec::new();
        self.check_loops(now, claims, &mut broken);
        self.check_caps(claims, &mut broken);
        let root = self.root;
        for node in (0..claims.len()).filter(|&node| node != root) {
            self.check_path(now, claims, node, &reachable, &mut broken);
            self.check_edge(now, claims, node, &reachable, &mut broken);
        }
        broken
    }

    /// Exempts the homes that `node` feeds as guests from its cap.
    pub fn set_guests(&mut self, node: usize, guests: Vec<usize>) {
        self.guests[node] = guests;
    }

    fn check_loops(&mut self, now: Time, claims: &ReportedPositions, broken: &mut Vec<Violation>) {
        let present = loops(claims);
        self.loops.retain(|cycle, _| present.contains(cycle));
        for cycle in present {
            let (since, reported) = self.loops.entry(cycle.clone()).or_insert((now, false));
            if !*reported && now.since(*since) > HEARTBEAT_INTERVAL {
                *reported = true;
                broken.push(Violation {
                    node: cycle[0],
                    sentence: "no loop stands longer than a beat",
                    expected: format!("gone within {HEARTBEAT_INTERVAL:?}"),
                    got: format!("{cycle:?} since {since:?}"),
                });
            }
        }
    }

    fn check_caps(&mut self, claims: &ReportedPositions, broken: &mut Vec<Violation>) {
        for (node, claim) in claims.iter().enumerate() {
            let all = claim.iter().flat_map(|claim| &claim.children);
            let children = all
                .filter(|child| !self.guests[node].contains(child))
                .count();
            if children <= self.cap {
                self.over.remove(&node);
            } else if self.over.insert(node) {
                broken.push(Violation {
                    node,
                    sentence: "nobody has more children than its cap",
                    expected: format!("at most {}", self.cap),
                    got: format!("{children}"),
                });
            }
        }
    }

    fn check_path(
        &mut self,
        now: Time,
        claims: &ReportedPositions,
        node: usize,
        reachable: &impl Fn(usize, usize) -> bool,
        broken: &mut Vec<Violation>,
    ) {
        let actual = chain(claims, node, self.root).filter(|chain| {
            let below = std::iter::once(&node).chain(chain);
            below
                .zip(chain)
                .all(|(&below, &above)| reachable(below, above))
        });
        let (Some(claim), Some(actual)) = (&claims[node], actual) else {
            self.paths[node] = None;
            return;
        };
        let moves = |&node: &usize| claims[node].as_ref().map_or(0, |claim| claim.moves.into());
        let moves: u64 = actual.iter().chain([&node]).map(moves).sum();
        let actual = (actual, moves);
        let state = self.paths[node]
            .take()
            .filter(|(before, ..)| *before == actual);
        let (actual, since, mut reported) = state.unwrap_or((actual, now, false));
        if claim.path == actual.0 {
            reported = false;
        } else if !reported && now.since(since) > HEARTBEAT_INTERVAL * HEARTBEATS_TO_AGREE {
            reported = true;
            broken.push(Violation {
                node,
                sentence: "a path that rests for five beats is known at its end",
                expected: format!("{:?}", actual.0),
                got: format!("{:?}", claim.path),
            });
        }
        self.paths[node] = Some((actual, since, reported));
    }

    fn check_edge(
        &mut self,
        now: Time,
        claims: &ReportedPositions,
        node: usize,
        reachable: &impl Fn(usize, usize) -> bool,
        broken: &mut Vec<Violation>,
    ) {
        let parent = claims[node].as_ref().and_then(|claim| claim.parent);
        let Some(parent) = parent.filter(|&parent| reachable(node, parent)) else {
            self.edges[node] = None;
            return;
        };
        let state = self.edges[node]
            .take()
            .filter(|(before, ..)| *before == parent);
        let (_, since, mut reported) = state.unwrap_or((parent, now, false));
        let known = claims[parent]
            .as_ref()
            .is_some_and(|claim| claim.children.contains(&node));
        if known {
            reported = false;
        } else if !reported && now.since(since) > HEARTBEAT_INTERVAL * HEARTBEATS_TO_AGREE {
            reported = true;
            broken.push(Violation {
                node,
                sentence: "an edge that rests for five beats is known at both ends",
                expected: format!("n{node} among the children of n{parent}"),
                got: claims[parent].as_ref().map_or_else(
                    || format!("n{parent} is no member"),
                    |claim| format!("{:?}", claim.children),
                ),
            });
        }
        self.edges[node] = Some((parent, since, reported));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::ReportedPosition;

    /// A consistent tree: the path 0, 1, 2 with root 0.
    fn line() -> Vec<Option<ReportedPosition>> {
        let claim = |parent, path: &[usize], children: &[usize]| {
            let (path, children) = (path.to_vec(), children.to_vec());
            Some(ReportedPosition {
                parent,
                path,
                children,
                ..ReportedPosition::default()
            })
        };
        vec![
            claim(None, &[], &[1]),
            claim(Some(0), &[0], &[2]),
            claim(Some(1), &[1, 0], &[]),
        ]
    }

    fn violations_after(claims: &[Option<ReportedPosition>], seconds: u64) -> Vec<&'static str> {
        let mut checks = TreeChecks::new(3, 0, 2);
        let mut broken = Vec::new();
        for second in 0..=seconds {
            broken.extend(checks.observe(Time::from_secs(second), claims, |_, _| true));
        }
        broken.into_iter().map(|broken| broken.sentence).collect()
    }

    #[test]
    fn consistent_tree_has_no_violations() {
        assert!(violations_after(&line(), 60).is_empty());
    }

    #[test]
    fn reports_loop_once_after_one_heartbeat() {
        let mut claims = line();
        claims[1].as_mut().unwrap().parent = Some(2);
        claims[2].as_mut().unwrap().children = vec![1];
        assert!(violations_after(&claims, 2).is_empty());
        assert_eq!(
            violations_after(&claims, 9),
            ["no loop stands longer than a beat"]
        );
    }

    #[test]
    fn reports_wrong_path_after_five_heartbeats() {
        let mut claims = line();
        claims[2].as_mut().unwrap().path = vec![1];
        assert!(violations_after(&claims, 10).is_empty());
        let reported = ["a path that rests for five beats is known at its end"];
        assert_eq!(violations_after(&claims, 30), reported);
    }

    #[test]
    fn reports_edge_unknown_to_the_parent() {
        let mut claims = line();
        claims[1].as_mut().unwrap().children.clear();
        let reported = ["an edge that rests for five beats is known at both ends"];
        assert_eq!(violations_after(&claims, 30), reported);
    }

    #[test]
    fn reports_exceeded_child_limit_immediately() {
        let mut claims = line();
        claims[0].as_mut().unwrap().children = vec![1, 2, 3];
        assert_eq!(
            violations_after(&claims, 0),
            ["nobody has more children than its cap"]
        );
    }

    #[test]
    fn ignores_disagreement_across_a_fault() {
        let mut claims = line();
        claims[1].as_mut().unwrap().children.clear();
        claims[2].as_mut().unwrap().path = vec![1];
        let mut checks = TreeChecks::new(3, 0, 2);
        for second in 0..60 {
            let cut = |one, other| (one, other) != (2, 1);
            assert!(
                checks
                    .observe(Time::from_secs(second), &claims, cut)
                    .is_empty()
            );
        }
    }
}
