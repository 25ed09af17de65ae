//! The relay nodes of a plan, as its root tracks them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{Contact, NodeId, Time};
use opus_model::Position;

use super::{
    mesh,
    rollout::{RENEW_INTERVAL, REPLY_TIMEOUT, RETRY_INTERVAL, Rollout},
};
use crate::wire::PEERS_MAX;

/// Maximum number of relay nodes in a plan, including the source.
pub(crate) const RELAY_NODES_MAX: usize = 64;
/// Number of relay nodes up to which other nodes are added to the sinks. A source and a single sink
/// would have only one path.
const RELAY_NODES_MIN: usize = 8;
/// Maximum number of homes in a plan, besides the source. Each monitored link between two of them
/// takes a circuit and a hole punch. Overflow: the tree serves the others.
pub(super) const HOMES_MAX: usize = 8;

/// Time for which an unresponsive node is excluded.
const EXCLUSION: Duration = Duration::from_secs(30);
/// Minimum interval between two updates of the mesh for changed positions. Measuring a new link
/// takes a minute.
const MESH_INTERVAL: Duration = Duration::from_secs(60);

/// The relay nodes of one plan, and the links that each should monitor.
#[derive(Debug, Default)]
pub(crate) struct RelayNodes {
    /// At most [`RELAY_NODES_MAX`] active nodes including the root, plus the excluded ones.
    nodes: BTreeMap<NodeId, RelayNode>,
    mesh: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// When the mesh was computed, or `None` if the nodes have changed since.
    meshed_at: Option<Time>,
}

#[derive(Clone, Debug)]
struct RelayNode {
    contact: Contact,
    position: Option<Position>,
    /// Whether the plan must deliver frames to it.
    is_sink: bool,
    /// Nodes of its cell that it suggested as further relay nodes.
    nearby: Vec<Contact>,
    assigned: Option<SentAssignment>,
    /// Start of the wait for its reply, while one is pending.
    awaited_since: Option<Time>,
    is_active: bool,
    /// Whether it may have restarted since it received its part.
    may_have_restarted: bool,
    active_since: Time,
    excluded_until: Time,
}

/// The assignment that a node has last been sent.
#[derive(Clone, Debug)]
struct SentAssignment {
    at: Time,
    /// The peers to monitor, and whether each is essential. A node with a slow line monitors only
    /// the first few, so it needs a new assignment when another peer becomes essential.
    peers: BTreeMap<NodeId, bool>,
}

/// The nodes that a plan should use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Candidates {
    pub(super) sinks: Vec<Contact>,
    /// Further nodes that could relay, in order of preference.
    pub(super) others: Vec<Contact>,
}

/// The result of [`RelayNodes::due_assignments`].
#[derive(Debug, Default)]
pub(super) struct DueAssignments {
    /// The nodes to enlist, each with the peers that it should monitor.
    pub(super) assignments: Vec<(NodeId, Vec<Contact>)>,
    /// The nodes whose reply has timed out.
    pub(super) unresponsive: Vec<NodeId>,
}

impl RelayNodes {
    /// Selects the source `me` and the candidates that are not excluded. Returns the added and the
    /// removed nodes.
    pub(super) fn select(
        &mut self,
        now: Time,
        me: &Contact,
        mut candidates: Candidates,
    ) -> (Vec<Contact>, Vec<NodeId>) {
        // Homes keep their places, because their links were costly.
        candidates
            .sinks
            .sort_by_key(|sink| sink.is_behind_router() && !self.is_sink(sink.id));

        let mut homes = 0;
        let mut chosen: BTreeMap<NodeId, (Contact, bool)> = BTreeMap::new();
        chosen.insert(me.id, (me.clone(), false));
        let sinks = candidates.sinks.into_iter().map(|contact| (contact, true));
        let others = candidates
            .others
            .into_iter()
            .map(|contact| (contact, false));
        for (contact, is_sink) in sinks.chain(others) {
            let limit = if is_sink {
                RELAY_NODES_MAX
            } else {
                RELAY_NODES_MIN
            };
            let is_excluded = self
                .nodes
                .get(&contact.id)
                .is_some_and(|node| node.excluded_until > now);
            let has_room =
                chosen.len() < limit && (homes < HOMES_MAX || !contact.is_behind_router());
            if has_room && !is_excluded && !chosen.contains_key(&contact.id) {
                homes += usize::from(contact.is_behind_router());
                chosen.insert(contact.id, (contact, is_sink));
            }
        }
        let mut added = Vec::new();
        for (id, (contact, is_sink)) in &chosen {
            let node = self
                .nodes
                .entry(*id)
                .or_insert_with(|| RelayNode::new(contact.clone()));
            if !std::mem::replace(&mut node.is_active, true) {
                (node.active_since, node.awaited_since) = (now, Some(now));
                added.push(contact.clone());
            }
            node.is_sink = *is_sink;
            node.contact = contact.clone();
        }
        // Excluded nodes stay in the table, so that they are not selected again immediately.
        let mut removed = Vec::new();
        self.nodes.retain(|id, node| {
            let keep = chosen.contains_key(id) || node.excluded_until > now;
            if !keep {
                removed.push(*id);
            }
            keep
        });
        if !added.is_empty() || !removed.is_empty() {
            self.meshed_at = None;
        }
        (added, removed)
    }

    /// Excludes a node for [`EXCLUSION`]. Returns whether it was known.
    pub(super) fn exclude(&mut self, now: Time, id: NodeId) -> bool {
        let Some(node) = self.nodes.get_mut(&id) else {
            return false;
        };
        self.meshed_at = None;
        node.excluded_until = now + EXCLUSION;
        node.assigned = None;
        node.is_active = false;
        true
    }

    /// Finds the assignments that are new, changed, unanswered or due for renewal, and marks them
    /// as sent.
    pub(super) fn due_assignments(
        &mut self,
        now: Time,
        me: NodeId,
        rollout: &Rollout,
    ) -> DueAssignments {
        if self
            .meshed_at
            .is_none_or(|at| now.since(at) >= MESH_INTERVAL)
        {
            self.meshed_at = Some(now);
            self.mesh = self.compute_mesh(me);
        }
        let mut due = DueAssignments::default();
        for (&id, linked) in &self.mesh {
            let is_essential = |peer| {
                if self.is_sink(id) {
                    peer == me
                } else {
                    self.is_sink(peer)
                }
            };
            let peers = self.peers(&rollout.successors(id), linked, is_essential);
            let ranked: BTreeMap<NodeId, bool> = peers
                .iter()
                .map(|peer| (peer.id, is_essential(peer.id)))
                .collect();

            let Some(node) = self.nodes.get_mut(&id) else {
                continue;
            };
            if node
                .awaited_since
                .is_some_and(|since| now.since(since) > REPLY_TIMEOUT)
            {
                due.unresponsive.push(id);
                continue;
            }

            let interval = node
                .awaited_since
                .map_or(RENEW_INTERVAL, |_| RETRY_INTERVAL);
            let is_current = node
                .assigned
                .as_ref()
                .is_some_and(|sent| now.since(sent.at) < interval && sent.peers == ranked);
            if !is_current {
                node.assigned = Some(SentAssignment {
                    at: now,
                    peers: ranked,
                });
                node.awaited_since.get_or_insert(now);
                due.assignments.push((id, peers));
            }
        }
        due
    }

    /// Returns the peers that a node should monitor. Links in use come first, so that they stay
    /// monitored until the next plan is in force. The `essential` ones follow, since a node with a
    /// slow line monitors only a few.
    fn peers(
        &self,
        in_use: &BTreeSet<NodeId>,
        linked: &BTreeSet<NodeId>,
        essential: impl Fn(NodeId) -> bool,
    ) -> Vec<Contact> {
        let mut others: Vec<&NodeId> = linked.difference(in_use).collect();
        others.sort_by_key(|&&peer| !essential(peer));

        let peers = in_use.iter().chain(others).take(PEERS_MAX);
        peers
            .filter_map(|peer| Some(self.nodes.get(peer)?.contact.clone()))
            .collect()
    }

    fn compute_mesh(&self, me: NodeId) -> BTreeMap<NodeId, BTreeSet<NodeId>> {
        let ids: Vec<NodeId> = self.active().collect();
        let positions: Vec<Option<Position>> =
            ids.iter().map(|id| self.nodes[id].position).collect();
        let Some(source) = ids.iter().position(|&id| id == me) else {
            return BTreeMap::new();
        };
        let linked = mesh::links(&positions, source).into_iter().zip(&ids);
        let to_ids = |peers: Vec<usize>| peers.iter().map(|&peer| ids[peer]).collect();
        linked.map(|(peers, &id)| (id, to_ids(peers))).collect()
    }

    pub(super) fn extend_timeout(&mut self, now: Time, peer: NodeId) {
        if let Some(since) = self
            .nodes
            .get_mut(&peer)
            .and_then(|node| node.awaited_since.as_mut())
        {
            *since = now;
        }
    }

    /// Records a node's reply. Returns whether its part must be sent again.
    pub(super) fn on_enlisted(
        &mut self,
        from: NodeId,
        position: Option<Position>,
        nearby: Vec<Contact>,
    ) -> bool {
        let Some(node) = self.nodes.get_mut(&from) else {
            return false;
        };
        if node.position.is_none() && position.is_some() {
            self.meshed_at = None;
        }
        node.awaited_since = None;
        node.position = position;
        node.nearby = nearby;
        std::mem::take(&mut node.may_have_restarted)
    }

    /// Records that `peer` may have restarted. Returns whether to enlist it again immediately.
    pub(super) fn on_reconnect(&mut self, now: Time, peer: NodeId) -> bool {
        let Some(node) = self.nodes.get_mut(&peer) else {
            return false;
        };
        // A node that was never enlisted has no part to lose.
        let Some(SentAssignment { at, .. }) = node.assigned else {
            return false;
        };
        node.may_have_restarted = true;
        // A node that rejoins repeatedly is enlisted once per retry interval.
        let is_due = now.since(at) >= RETRY_INTERVAL;
        if is_due {
            node.assigned = None;
        } else {
            node.awaited_since.get_or_insert(now);
        }
        is_due
    }

    /// Returns all nodes, including the excluded ones, in ascending order.
    pub(super) fn ids(&self) -> impl ExactSizeIterator<Item = NodeId> {
        self.nodes.keys().copied()
    }

    /// Returns the nodes that are not excluded, in ascending order.
    pub(crate) fn active(&self) -> impl Iterator<Item = NodeId> {
        let active = self.nodes.iter().filter(|(_, node)| node.is_active);
        active.map(|(&id, _)| id)
    }

    /// Returns when the longest-serving active node was selected.
    pub(super) fn first_selected(&self) -> Option<Time> {
        let active = self.nodes.values().filter(|node| node.is_active);
        active.map(|node| node.active_since).min()
    }

    pub(super) fn contains(&self, id: NodeId) -> bool {
        self.nodes.contains_key(&id)
    }

    pub(super) fn is_sink(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.is_sink)
    }

    /// Returns the nodes that only relay.
    pub(super) fn non_sinks(&self) -> impl Iterator<Item = Contact> {
        let nodes = self.nodes.values().filter(|node| !node.is_sink);
        nodes.map(|node| node.contact.clone())
    }

    /// Returns the further nodes that relay nodes have suggested.
    pub(super) fn suggestions(&self) -> impl Iterator<Item = Contact> {
        self.nodes.values().flat_map(|node| node.nearby.clone())
    }
}

impl RelayNode {
    fn new(contact: Contact) -> Self {
        Self {
            contact,
            position: None,
            is_sink: false,
            nearby: Vec::new(),
            assigned: None,
            awaited_since: None,
            is_active: false,
            may_have_restarted: false,
            active_since: Time::ZERO,
            excluded_until: Time::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{Hint, HomeRouter};

    use super::*;

    fn contacts(ids: std::ops::Range<u32>) -> Vec<Contact> {
        ids.map(|id| Contact::bare(NodeId::from_index(id)))
            .collect()
    }

    #[test]
    fn adds_relays_to_few_sinks_and_replaces_excluded_ones() {
        let mut nodes = RelayNodes::default();
        let me = Contact::bare(NodeId::from_index(0));
        let candidates = Candidates {
            sinks: contacts(1..3),
            others: contacts(10..30),
        };
        let at = Time::from_secs(1);
        let (added, removed) = nodes.select(at, &me, candidates.clone());
        assert_eq!((added.len(), removed.len()), (RELAY_NODES_MIN, 0));

        let unresponsive = NodeId::from_index(10);
        nodes.exclude(at, unresponsive);
        let (added, removed) = nodes.select(at, &me, candidates.clone());
        assert_eq!(added, contacts(15..16), "the next candidate replaces it");
        assert_eq!(removed, []);
        assert_eq!(nodes.active().count(), RELAY_NODES_MIN);

        let later = at + EXCLUSION;
        nodes.select(later, &me, candidates);
        assert!(
            nodes.active().any(|id| id == unresponsive),
            "the exclusion has ended"
        );

        let many = Candidates {
            sinks: contacts(1..100),
            others: contacts(100..200),
        };
        nodes.select(later, &me, many);
        assert_eq!(nodes.ids().len(), RELAY_NODES_MAX);
    }

    #[test]
    fn relay_that_becomes_a_sink_is_monitored_first_at_once() {
        let mut nodes = RelayNodes::default();
        let me = Contact::bare(NodeId::from_index(0));
        let mut peers_of_source = |second, sinks| {
            let (now, others) = (Time::from_secs(second), contacts(1..3));
            nodes.select(now, &me, Candidates { sinks, others });

            let due = nodes.due_assignments(now, me.id, &Rollout::default());
            for (id, _) in &due.assignments {
                nodes.on_enlisted(*id, None, Vec::new());
            }

            let own = due.assignments.into_iter().find(|(id, _)| *id == me.id);
            own.map(|(_, peers)| peers)
        };

        let mut peers = contacts(1..3);
        assert_eq!(peers_of_source(1, Vec::new()), Some(peers.clone()));
        assert_eq!(peers_of_source(2, Vec::new()), None);

        peers.reverse();
        assert_eq!(peers_of_source(3, contacts(2..3)), Some(peers));
        assert_eq!(peers_of_source(4, contacts(2..3)), None);
    }

    #[test]
    fn takes_few_homes_and_keeps_them() {
        let mut nodes = RelayNodes::default();
        let me = Contact::bare(NodeId::from_index(0));
        let town = |homes| {
            let mut sinks = contacts(homes);
            for sink in &mut sinks {
                sink.hint = Hint::behind(HomeRouter::KeepsPorts);
            }
            sinks.extend(contacts(100..103));
            Candidates {
                sinks,
                others: Vec::new(),
            }
        };

        let (added, _) = nodes.select(Time::ZERO, &me, town(30..60));
        assert_eq!(added.len(), 1 + HOMES_MAX + 3);

        let changes = nodes.select(Time::ZERO, &me, town(1..60));
        assert_eq!(changes, (Vec::new(), Vec::new()));
    }
}
