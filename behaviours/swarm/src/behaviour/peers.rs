//! Tracks the connected, wanted and banned peers of a [`super::Behaviour`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use libp2p::swarm::ConnectionId;
use opus_core::{FlatMap, NodeId};

use crate::{
    connections::{Connections, Rank},
    mailbox::{LaneLimits, Mailbox},
};

/// Maximum banned peers. Overflow: evicts the smallest id.
const BANNED_MAX: usize = 1_024;

/// Per-peer state. The swarm's connection limits bound `connected`.
#[derive(Debug)]
pub(super) struct Peers {
    lanes: LaneLimits,
    wanted_peers_max: usize,
    connected: FlatMap<NodeId, PeerConnections>,
    /// Peers between `Dial` and `Release`, connected or not. Overflow: see [`Peers::want`].
    interests: BTreeMap<NodeId, Interest>,
    /// Peers disconnected for their offences, at most [`BANNED_MAX`].
    banned: BTreeSet<NodeId>,
    /// The mailbox of a handler whose connection another behaviour may still deny. One slot
    /// suffices, because the swarm reports the outcome before it creates another handler.
    prepared: Option<(ConnectionId, Arc<Mailbox>)>,
}

#[derive(Debug)]
struct PeerConnections {
    /// Connections that support this protocol. If empty, the peer counts as disconnected.
    usable: Connections<()>,
    /// Number of established connections, including unusable ones, but without dial-backs.
    established: usize,
    mailbox: Arc<Mailbox>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Interest {
    Standing,
    Dialling,
}

/// The result of a machine's dial request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DialOutcome {
    /// The peer is already connected.
    Connected,
    /// The caller must dial the peer.
    Dial,
    /// A dial is in progress.
    Wait,
    /// Too many peers are wanted, or the peer does not support the protocol.
    Refused,
}

impl Peers {
    pub(super) fn new(lanes: LaneLimits, wanted_peers_max: usize) -> Self {
        Self {
            lanes,
            wanted_peers_max,
            connected: FlatMap::new(),
            interests: BTreeMap::new(),
            banned: BTreeSet::new(),
            prepared: None,
        }
    }

    /// The mailbox for a new handler.
    pub(super) fn prepare(&mut self, node: NodeId, id: ConnectionId) -> Arc<Mailbox> {
        let mailbox = match self.connected.get(&node) {
            Some(peer) => Arc::clone(&peer.mailbox),
            None => Arc::new(Mailbox::new(self.lanes)),
        };
        self.prepared = Some((id, Arc::clone(&mailbox)));
        mailbox
    }

    /// Records a new connection. Returns whether it is the peer's first usable one.
    pub(super) fn established(&mut self, node: NodeId, id: ConnectionId, rank: Rank) -> bool {
        let is_wanted = self.interests.contains_key(&node);
        let Some(peer) = self.count(node, id) else {
            return false;
        };
        let first = peer.usable.active().is_none();
        peer.usable.insert(rank, ());
        peer.mailbox.set_active(peer.usable.active());
        if is_wanted {
            peer.mailbox.set_wanted(true);
            self.interests.insert(node, Interest::Standing);
        }
        self.banned.remove(&node);
        first
    }

    /// Records a new connection that this protocol never uses.
    pub(super) fn established_unusable(&mut self, node: NodeId, id: ConnectionId) {
        self.count(node, id);
    }

    /// Counts a new connection. Returns `None` if it has no prepared mailbox.
    fn count(&mut self, node: NodeId, id: ConnectionId) -> Option<&mut PeerConnections> {
        let prepared = self.prepared.take().filter(|(other, _)| *other == id);
        let (_, mailbox) = prepared?;
        let peer = self.connected.get_or_insert_with(node, || PeerConnections {
            usable: Connections::new(),
            established: 0,
            mailbox,
        });
        peer.established += 1;
        Some(peer)
    }

    /// Records a closed connection. Returns whether it was the peer's last usable one.
    pub(super) fn closed(&mut self, node: NodeId, id: ConnectionId) -> bool {
        let last = self.mark_unusable(node, id);
        if let Some(peer) = self.connected.get_mut(&node) {
            peer.mailbox.forget(id);
            peer.established -= 1;
            if peer.established == 0 {
                self.connected.remove(&node);
            }
        }
        last
    }

    /// Marks a connection as unusable for this protocol. Returns whether it was the last usable
    /// one.
    pub(super) fn mark_unusable(&mut self, node: NodeId, id: ConnectionId) -> bool {
        let Some(peer) = self.connected.get_mut(&node) else {
            return false;
        };
        if !peer.usable.remove(id) {
            return false;
        }
        peer.mailbox.set_active(peer.usable.active());
        peer.usable.active().is_none()
    }

    /// Bans a peer. Returns whether it was connected.
    pub(super) fn ban(&mut self, node: NodeId) -> bool {
        self.banned.insert(node);
        if self.banned.len() > BANNED_MAX {
            self.banned.pop_first();
        }
        let Some(peer) = self.connected.get_mut(&node) else {
            return false;
        };
        let connected = peer.usable.active().is_some();
        peer.usable = Connections::new();
        peer.mailbox.set_active(None);
        connected
    }

    pub(super) fn is_banned(&self, node: NodeId) -> bool {
        self.banned.contains(&node)
    }

    /// Whether messages from this connection are accepted.
    pub(super) fn uses(&self, node: NodeId, id: ConnectionId) -> bool {
        let peer = self.connected.get(&node);
        peer.is_some_and(|peer| peer.usable.get(id).is_some())
    }

    /// The mailbox of a connected peer.
    pub(super) fn mailbox(&self, node: NodeId) -> Option<&Mailbox> {
        let peer = self.connected.get(&node)?;
        peer.usable.active().map(|_| &*peer.mailbox)
    }

    /// Number of unwritten messages, over all peers.
    pub(super) fn unsent(&self) -> u64 {
        self.connected
            .values()
            .map(|peer| peer.mailbox.unsent())
            .sum()
    }

    #[cfg(test)]
    pub(super) fn active(&self, node: NodeId) -> Option<ConnectionId> {
        self.connected.get(&node)?.usable.active()
    }

    /// Registers the machine's interest in `node`. If the table is full, evicts a peer that is
    /// neither connected nor being dialled. If there is no such peer, the request is refused.
    pub(super) fn want(&mut self, node: NodeId) -> DialOutcome {
        let known = self.interests.contains_key(&node);
        if !known && self.interests.len() >= self.wanted_peers_max && !self.evict_idle_interest() {
            return DialOutcome::Refused;
        }
        let interest = self.interests.entry(node).or_insert(Interest::Standing);
        match self.connected.get(&node) {
            Some(peer) if peer.usable.active().is_some() => {
                peer.mailbox.set_wanted(true);
                DialOutcome::Connected
            }
            Some(_) => DialOutcome::Refused,
            None if *interest == Interest::Dialling => DialOutcome::Wait,
            None => {
                *interest = Interest::Dialling;
                DialOutcome::Dial
            }
        }
    }

    /// Removes the machine's interest in `node`.
    pub(super) fn release(&mut self, node: NodeId) {
        self.interests.remove(&node);
        if let Some(peer) = self.connected.get(&node) {
            peer.mailbox.set_wanted(false);
        }
    }

    /// Whether the machine waits for the outcome of a dial.
    pub(super) fn is_dialling(&self, node: NodeId) -> bool {
        self.interests.get(&node) == Some(&Interest::Dialling)
    }

    /// Records a failed dial. Returns whether the machine was waiting for it.
    pub(super) fn dial_failed(&mut self, node: NodeId) -> bool {
        match self.interests.get_mut(&node) {
            Some(interest @ Interest::Dialling) => {
                *interest = Interest::Standing;
                true
            }
            Some(Interest::Standing) | None => false,
        }
    }

    /// Evicts one wanted peer that is neither connected nor being dialled.
    fn evict_idle_interest(&mut self) -> bool {
        let idle = self.interests.iter().find(|(node, interest)| {
            **interest == Interest::Standing && !self.connected.contains_key(node)
        });
        let Some((&node, _)) = idle else {
            return false;
        };
        self.interests.remove(&node);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers(wanted_peers_max: usize) -> Peers {
        let lanes = LaneLimits {
            messages: 8,
            bytes: 1_024,
        };
        Peers::new(lanes, wanted_peers_max)
    }

    fn node(index: u32) -> NodeId {
        NodeId::from_index(index)
    }

    #[test]
    fn second_request_waits_for_the_pending_dial() {
        let mut peers = peers(8);
        assert_eq!(peers.want(node(1)), DialOutcome::Dial);
        assert_eq!(peers.want(node(1)), DialOutcome::Wait);
        assert!(peers.dial_failed(node(1)));
        assert!(!peers.dial_failed(node(1)), "reported only once");
        assert_eq!(peers.want(node(1)), DialOutcome::Dial);
    }

    #[test]
    fn ignores_failure_of_unrelated_dial() {
        assert!(!peers(8).dial_failed(node(1)));
    }

    #[test]
    fn full_table_evicts_idle_interest_or_refuses() {
        let mut peers = peers(2);
        peers.want(node(1));
        peers.want(node(2));
        assert_eq!(peers.want(node(3)), DialOutcome::Refused);
        assert!(peers.dial_failed(node(1)));
        assert_eq!(peers.want(node(3)), DialOutcome::Dial);
        assert_eq!(peers.interests.len(), 2);
    }
}
