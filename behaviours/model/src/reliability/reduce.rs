//! Series-parallel reductions that preserve reliability under a deadline.
//!
//! Links that are never up or on no timely path are removed. A node with a single way through it
//! joins two links in series, separately for each direction. Parallel links with equal delay and
//! groups merge, and dominated ones are removed. A shared-risk group with one link folds into that
//! link, and groups with the same links merge. Parallel links with different delays stay separate,
//! because a path may have time for only one.
//!
//! Source: Opus 3.4; Satyanarayana and Wood 1985, "A linear-time algorithm for computing k-terminal
//! reliability in series-parallel networks", restricted to the reductions that hold with delays.

use std::{collections::BTreeMap, mem};

use crate::{
    frontier::Frontier,
    network::{Flow, Network, latest_ms},
};

/// A reduced network for the flow from `from` to `to`. Its indices differ from the original's.
#[derive(Debug)]
pub(super) struct Reduced {
    pub(super) nodes: usize,
    pub(super) from: usize,
    pub(super) to: usize,
    /// The last moment at which a frame is in time, milliseconds.
    pub(super) latest_ms: f64,
    pub(super) segments: Vec<Segment>,
    /// Probability that each shared-risk group is up, strictly between 0 and 1. Each group has at
    /// least two segments.
    pub(super) groups: Vec<f64>,
}

/// A link, or several that act as one.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    pub(super) tail: usize,
    pub(super) head: usize,
    pub(super) delay_ms: f64,
    /// Probability that it is up while its groups are; above 0.
    pub(super) up: f64,
    /// Ascending.
    pub(super) groups: Vec<usize>,
}

impl Reduced {
    /// Builds the subnetwork of `links` for a flow between two distinct nodes. Drops links on no
    /// timely path.
    ///
    /// `links` are distinct indices.
    pub(super) fn new(
        network: &Network,
        links: impl IntoIterator<Item = usize>,
        flow: Flow,
    ) -> Self {
        let groups: Vec<f64> = network.groups().iter().map(|outage| 1.0 - outage).collect();
        let segment = |link: usize| {
            let link = &network.links()[link];
            let is_uncertain = |&group: &usize| groups[group] < 1.0;
            Segment {
                tail: link.from,
                head: link.to,
                delay_ms: link.delay_ms,
                up: link.up(),
                groups: link.groups.iter().copied().filter(is_uncertain).collect(),
            }
        };
        let is_ever_up = |segment: &Segment| {
            segment.up > 0.0 && segment.groups.iter().all(|&group| groups[group] > 0.0)
        };
        let segments = links.into_iter().map(segment).filter(is_ever_up).collect();
        let mut reduced = Self {
            nodes: network.nodes(),
            from: flow.source,
            to: flow.destination,
            latest_ms: latest_ms(flow.deadline_ms),
            segments,
            groups,
        };
        reduced.drop_late();
        reduced.merge_groups();
        reduced
    }

    /// Applies all reductions. The reliability is unchanged.
    pub(super) fn reduce(&mut self) {
        loop {
            self.merge_parallel();
            if !self.merge_series() {
                break;
            }
            self.drop_late();
            self.merge_groups();
        }
    }

    /// Probability that a segment is up, its groups included.
    pub(super) fn up(&self, segment: &Segment) -> f64 {
        let groups = segment.groups.iter().map(|&group| self.groups[group]);
        segment.up * groups.product::<f64>()
    }

    /// The probability that each uncertain variable is up: first segments that can fail, then
    /// groups.
    pub(super) fn variables(&self) -> Vec<f64> {
        let segments = self.segments.iter().map(|segment| segment.up);
        let uncertain = segments.filter(|&up| up < 1.0);
        uncertain.chain(self.groups.iter().copied()).collect()
    }

    /// Minimum delay from each node to `to`, milliseconds; infinite if there is no path.
    pub(super) fn remaining_ms(&self) -> Vec<f64> {
        let back = |segment: &Segment| (segment.head, segment.tail);
        self.distances(self.to, back)
    }

    /// Minimum delays from `source`. `ends` gives the direction of each segment.
    fn distances(&self, source: usize, ends: impl Fn(&Segment) -> (usize, usize)) -> Vec<f64> {
        let mut links = vec![Vec::new(); self.nodes];
        for segment in &self.segments {
            let (tail, head) = ends(segment);
            links[tail].push((head, segment.delay_ms));
        }
        let mut distances = vec![f64::INFINITY; self.nodes];
        for &(node, distance) in Frontier::new(self.nodes).spread(&links, source) {
            distances[node] = distance;
        }
        distances
    }

    /// Drops segments that are on no path in time.
    fn drop_late(&mut self) {
        let (from, to, latest) = (self.from, self.to, self.latest_ms);
        let before = self.distances(from, |segment| (segment.tail, segment.head));
        let after = self.remaining_ms();
        self.segments.retain(|segment| {
            let fastest = before[segment.tail] + segment.delay_ms + after[segment.head];
            fastest.is_finite() && fastest <= latest && segment.head != from && segment.tail != to
        });
        self.renumber_nodes();
        self.drop_delays();
    }

    /// Zeroes all delays if even the slowest path is in time, so that more parallel links can
    /// merge.
    fn drop_delays(&mut self) {
        // A path leaves each node once.
        let mut slowest = vec![0.0_f64; self.nodes];
        for segment in &self.segments {
            slowest[segment.tail] = slowest[segment.tail].max(segment.delay_ms);
        }
        if slowest.iter().sum::<f64>() <= self.latest_ms {
            for segment in &mut self.segments {
                segment.delay_ms = 0.0;
            }
        }
    }

    /// Removes isolated nodes other than the two ends.
    fn renumber_nodes(&mut self) {
        let ends = self
            .segments
            .iter()
            .flat_map(|segment| [segment.tail, segment.head]);
        let mut used: Vec<usize> = ends.chain([self.from, self.to]).collect();
        used.sort_unstable();
        used.dedup();
        let number = |node: usize| used.binary_search(&node).expect("all ends are listed");
        for segment in &mut self.segments {
            segment.tail = number(segment.tail);
            segment.head = number(segment.head);
        }
        self.from = number(self.from);
        self.to = number(self.to);
        self.nodes = used.len();
    }

    /// Merges groups with the same segments, and folds a group with one segment into that segment.
    fn merge_groups(&mut self) {
        let mut members = vec![Vec::new(); self.groups.len()];
        for (position, segment) in self.segments.iter_mut().enumerate() {
            for group in segment.groups.drain(..) {
                members[group].push(position);
            }
        }
        let mut merged = BTreeMap::<Vec<usize>, f64>::new();
        for (members, up) in members.into_iter().zip(&self.groups) {
            match members[..] {
                [] => {}
                [only] => self.segments[only].up *= up,
                _ => *merged.entry(members).or_insert(1.0) *= up,
            }
        }
        self.groups.clear();
        for (members, up) in merged {
            for member in members {
                self.segments[member].groups.push(self.groups.len());
            }
            self.groups.push(up);
        }
    }

    /// Merges parallel segments with equal delay and groups, and drops dominated ones.
    fn merge_parallel(&mut self) {
        self.segments.sort_by(|a, b| {
            let ends = (a.tail, a.head).cmp(&(b.tail, b.head));
            // Among equal delays, the most reliable comes first.
            ends.then(a.delay_ms.total_cmp(&b.delay_ms))
                .then(b.up.total_cmp(&a.up))
        });
        let mut kept: Vec<Segment> = Vec::with_capacity(self.segments.len());
        let mut first = 0;
        for segment in self.segments.drain(..) {
            let ends = |of: &Segment| (of.tail, of.head);
            if kept
                .get(first)
                .is_none_or(|other| ends(other) != ends(&segment))
            {
                first = kept.len();
            }
            let is_better = |other: &Segment| {
                other.up >= 1.0
                    && other
                        .groups
                        .iter()
                        .all(|group| segment.groups.contains(group))
            };
            if kept[first..].iter().any(is_better) {
                continue;
            }
            let twin = kept[first..].iter_mut().find(|other| {
                other.delay_ms.total_cmp(&segment.delay_ms).is_eq()
                    && other.groups == segment.groups
            });
            match twin {
                Some(twin) => twin.up = 1.0 - (1.0 - twin.up) * (1.0 - segment.up),
                None => kept.push(segment),
            }
        }
        self.segments = kept;
    }

    /// Joins segments in series. Returns whether any were joined.
    fn merge_series(&mut self) -> bool {
        let mut incoming = vec![Vec::new(); self.nodes];
        let mut outgoing = vec![Vec::new(); self.nodes];
        for (position, segment) in self.segments.iter().enumerate() {
            incoming[segment.head].push(position);
            outgoing[segment.tail].push(position);
        }
        let mut is_gone = vec![false; self.segments.len()];
        for node in (0..self.nodes).filter(|&node| node != self.from && node != self.to) {
            let Some(ways) = self.ways_through(&incoming[node], &outgoing[node]) else {
                continue;
            };
            let ends = [
                mem::take(&mut incoming[node]),
                mem::take(&mut outgoing[node]),
            ];
            for position in ends.concat() {
                is_gone[position] = true;
                let segment = &self.segments[position];
                let (tail, head) = (segment.tail, segment.head);
                let others = if tail == node {
                    &mut incoming[head]
                } else {
                    &mut outgoing[tail]
                };
                others.retain(|&other| other != position);
            }
            for (first, second) in ways {
                let joined = self.segments[first].then(&self.segments[second]);
                incoming[joined.head].push(self.segments.len());
                outgoing[joined.tail].push(self.segments.len());
                self.segments.push(joined);
                is_gone.push(false);
            }
        }
        let mut gone = is_gone.iter();
        self.segments.retain(|_| gone.next() == Some(&false));
        is_gone.contains(&true)
    }

    /// The pairs of segments by which a path can pass a node, if no two pairs share a segment.
    fn ways_through(&self, incoming: &[usize], outgoing: &[usize]) -> Option<Vec<(usize, usize)>> {
        // With three segments on one side, two pairs share a segment. Parallel segments are an
        // exception, but need not be merged.
        if incoming.len().max(outgoing.len()) > 2 {
            return None;
        }
        let pairs = incoming.iter().flat_map(|&first| {
            let onward = move |&second: &usize| (first, second);
            outgoing.iter().map(onward)
        });
        let leads_on = |&(first, second): &(usize, usize)| {
            self.segments[first].tail != self.segments[second].head
        };
        let ways: Vec<(usize, usize)> = pairs.filter(leads_on).collect();
        let is_apart = match ways[..] {
            [] | [_] => true,
            [one, other] => one.0 != other.0 && one.1 != other.1,
            _ => false,
        };
        is_apart.then_some(ways)
    }
}

impl Segment {
    /// Joins two segments in series. They must share only the node between them.
    fn then(&self, next: &Self) -> Self {
        let mut groups = [&self.groups[..], &next.groups[..]].concat();
        groups.sort_unstable();
        groups.dedup();
        Self {
            tail: self.tail,
            head: next.head,
            delay_ms: self.delay_ms + next.delay_ms,
            up: self.up * next.up,
            groups,
        }
    }
}
