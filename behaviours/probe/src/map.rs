//! The planner's view of an overlay's links, merged from the link states of all nodes.
//!
//! A [`LinkMap`] accepts link states in any order, including duplicates. It builds the network
//! model for reliability and planning: delays, loss, outage and shared-risk groups. A group's
//! outage is subtracted from that of its links, so each link's total matches its node's report.
//!
//! Reports are not verified. A node can repel or attract frames with false ones, which only the
//! relay's feedback reveals. A node that reports nothing for 30 s is removed with its links.
//!
//! Source: Opus 3.4.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{FlatMap, NodeId, Time, pack::Few};
use opus_model::{Network, network};

use crate::{
    correlate::{Group, Hinted, Rows},
    hint::{HINTS_MAX, Hint},
    outage::Prior,
    ring::{LinkId, Ring},
    state::{LinkState, LinkStates},
};

/// Time without a report after which a node is removed: five report intervals.
const FORGET_AFTER: Duration = Duration::from_secs(30);

/// Maximum links in any map. Their histories take 64 MB, and all eight million pairs are compared.
const LINKS_MAX: usize = 4_096;

/// The link states of an overlay.
#[derive(Clone, Debug)]
pub struct LinkMap {
    /// At most `links_max` nodes. Overflow: reports of new nodes are rejected.
    nodes: FlatMap<NodeId, Reporter>,
    /// At most `links_max` links. Overflow: new links are omitted.
    links: FlatMap<LinkId, LinkState>,
    links_max: usize,
    ring: Ring,
}

#[derive(Clone, Debug)]
struct Reporter {
    /// Newest slot in its last report.
    slot: u64,
    reported_at: Time,
    hints: Few<Hint, HINTS_MAX>,
}

/// An overlay's network model, ready for planning.
#[derive(Clone, Debug)]
pub struct Overlay {
    /// Nodes in ascending order, indexed as in `network`.
    pub nodes: Vec<NodeId>,
    /// Links in ascending order, indexed as in `network`.
    pub links: Vec<LinkId>,
    /// The model. Each send costs 1.
    pub network: Network,
    /// Shared-risk groups, indexed as in `network`.
    pub groups: Vec<Group>,
}

impl LinkMap {
    /// Creates a map for `links_max` links, at most 4,096, with `slots` each as in [`Ring::new`].
    pub fn new(slots: usize, links_max: usize) -> Self {
        let links_max = links_max.min(LINKS_MAX);
        Self {
            nodes: FlatMap::new(),
            links: FlatMap::new(),
            links_max,
            ring: Ring::new(slots, links_max),
        }
    }

    /// Merges a report of `from`; `slot` is the current local slot. Returns whether the report is
    /// new and worth forwarding. Older and repeated reports are not.
    pub fn take(&mut self, now: Time, slot: u64, from: NodeId, states: &LinkStates) -> bool {
        self.forget(now);
        let known = self.nodes.get(&from);
        let is_full = known.is_none() && self.nodes.len() >= self.links_max;
        if is_full || known.is_some_and(|node| node.slot >= states.slot) {
            return false;
        }
        let node = Reporter {
            slot: states.slot,
            reported_at: now,
            hints: states.hints.clone(),
        };
        self.nodes.insert(from, node);
        let reported: BTreeSet<NodeId> = states.links.0.iter().map(|state| state.to).collect();
        self.keep_links(|link| link.from != from || reported.contains(&link.to));
        for state in states.links.0.iter().filter(|state| state.to != from) {
            let link = LinkId { from, to: state.to };
            if self.links.len() < self.links_max || self.links.contains_key(&link) {
                self.links.insert(link, *state);
                self.ring.merge(slot, link, states.slot, state.slots);
            }
        }
        true
    }

    /// Removes nodes that have not reported for 30 s, with their links and histories.
    pub fn forget(&mut self, now: Time) {
        let is_stale = |node: &Reporter| now.since(node.reported_at) >= FORGET_AFTER;
        let stale = self.nodes.iter().filter(|(_, node)| is_stale(node));
        let stale: BTreeSet<NodeId> = stale.map(|(&id, _)| id).collect();
        if !stale.is_empty() {
            self.nodes.retain(|id, _| !stale.contains(id));
            self.keep_links(|link| !stale.contains(&link.from));
        }
    }

    /// Keeps only the nodes that satisfy `is_member`, and the links between them.
    pub fn keep(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.nodes.retain(|&id, _| is_member(id));
        self.keep_links(|link| is_member(link.from) && is_member(link.to));
    }

    fn keep_links(&mut self, keep: impl Fn(LinkId) -> bool) {
        let before = self.links.len();
        self.links.retain(|&link, _| keep(link));
        if self.links.len() < before {
            self.ring.retain(keep);
        }
    }

    /// Median of all links, for [`crate::Command::Prior`]; `None` without links.
    pub fn prior(&self) -> Option<Prior> {
        Prior::median(self.links.values().map(Prior::from))
    }

    /// The recorded history of all links, which is their empirical joint distribution.
    pub const fn ring(&self) -> &Ring {
        &self.ring
    }

    /// Builds the network model; `slot` is the current local slot.
    ///
    /// Takes `O(n^2)` for n links: 0.2 us per pair if losses are rare, and 5 us if all links lose
    /// in a third of their slots.
    pub fn overlay(&self, slot: u64) -> Overlay {
        let mut remaining: BTreeMap<LinkId, f64> = self
            .links
            .iter()
            .map(|(&link, state)| (link, state.planned.outage.get()))
            .collect();
        let hinted = self.hinted();
        let rows = Rows::new(&self.ring, slot);
        let findings = rows.findings(&hinted);
        let mut groups = rows.groups(&findings, &hinted, |link| {
            remaining.get(&link).copied().unwrap_or(0.0)
        });
        for group in &mut groups {
            subtract_group(group, &mut remaining);
        }
        groups.retain(|group| group.outage > 0.0);
        self.assemble(groups, &remaining)
    }

    fn assemble(&self, groups: Vec<Group>, outages: &BTreeMap<LinkId, f64>) -> Overlay {
        let links: Vec<LinkId> = self.links.keys().copied().collect();
        let nodes: BTreeSet<NodeId> = links.iter().flat_map(|link| [link.from, link.to]).collect();
        let nodes: Vec<NodeId> = nodes.into_iter().collect();
        let at = |node| nodes.partition_point(|&other| other < node);
        let mut member_of: BTreeMap<LinkId, Vec<usize>> = BTreeMap::new();
        for (position, group) in groups.iter().enumerate() {
            for &link in &group.links {
                member_of.entry(link).or_default().push(position);
            }
        }
        let states = self.links.iter().map(|(link, state)| network::Link {
            loss: state.planned.loss.get(),
            outage: outages.get(link).copied().unwrap_or(0.0),
            groups: member_of.remove(link).unwrap_or_default(),
            ..network::Link::new(
                at(link.from),
                at(link.to),
                f64::from(state.delay.p95_us) / 1e3,
            )
        });
        let outages = groups.iter().map(|group| group.outage).collect();
        let network = Network::new(nodes.len(), states.collect(), outages)
            .expect("the values are clamped, and no link is a self-loop");
        Overlay {
            nodes,
            links,
            network,
            groups,
        }
    }

    /// The links at nodes that share a hint. A hint of a single node is ignored.
    fn hinted(&self) -> Hinted {
        let mut sharing: BTreeMap<Hint, BTreeSet<NodeId>> = BTreeMap::new();
        for (&id, node) in &self.nodes {
            for &hint in &node.hints.0 {
                sharing.entry(hint).or_default().insert(id);
            }
        }
        sharing.retain(|_, nodes| nodes.len() > 1);
        let mut hinted = Hinted::new();
        for &link in self.links.keys() {
            let ends = [link.from, link.to];
            let ends = ends.iter().filter_map(|end| self.nodes.get(end));
            for hint in ends.flat_map(|node| &node.hints.0) {
                if sharing.contains_key(hint) {
                    hinted.entry(*hint).or_default().insert(link);
                }
            }
        }
        hinted
    }
}

/// Subtracts a group's outage from the remaining outage of its links, after capping it at their
/// minimum.
fn subtract_group(group: &mut Group, remaining: &mut BTreeMap<LinkId, f64>) {
    let own = |link| remaining.get(link).copied().unwrap_or(0.0);
    let min = group.links.iter().map(own).fold(1.0, f64::min);
    group.outage = group.outage.min(min);
    if group.outage >= 1.0 {
        return;
    }
    for link in &group.links {
        if let Some(own) = remaining.get_mut(link) {
            *own = (1.0 - (1.0 - *own) / (1.0 - group.outage)).clamp(0.0, 1.0);
        }
    }
}

#[cfg(test)]
mod tests;
