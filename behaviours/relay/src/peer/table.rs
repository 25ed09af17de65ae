//! The table of neighbours, and the queue of wake-ups for the driver.

use std::{
    collections::{HashMap, VecDeque},
    hash::BuildHasherDefault,
};

use opus_core::NodeId;

use super::{PeerIndex, RelayPeer, line_link::LineLink};
use crate::{config::Config, hasher::IdHasher};

/// The part of the table by which the shares of plans are counted.
const PLANNED_TABLE_MAX: usize = 1_024;

/// Table of at most `peers_max` neighbours. Overflow: new neighbours are rejected.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    slots: Vec<RelayPeer>,
    free: Vec<PeerIndex>,
    index: HashMap<NodeId, PeerIndex, BuildHasherDefault<IdHasher>>,
    wakes: VecDeque<PeerIndex>,
}

impl Peers {
    pub(crate) fn find(&self, id: NodeId) -> Option<PeerIndex> {
        self.index.get(&id).copied()
    }

    /// Returns the index of `id`, adding it if the table has space.
    pub(crate) fn intern(&mut self, id: NodeId, config: &Config) -> Option<PeerIndex> {
        if let Some(found) = self.find(id) {
            self.get_mut(found).users.planned_by = None;
            return Some(found);
        }
        if self.index.len() >= config.peers_max {
            return None;
        }
        let at = if let Some(at) = self.free.pop() {
            let before = std::mem::replace(self.get_mut(at), RelayPeer::new(id, config));
            // A change of channel removes a neighbour without edges, and adds it again at once.
            if before.id == id {
                self.get_mut(at).receiver = before.receiver;
            }
            at
        } else {
            self.slots.push(RelayPeer::new(id, config));
            u32::try_from(self.slots.len() - 1).ok()?
        };
        self.index.insert(id, at);
        Some(at)
    }

    /// Like [`Self::intern`], for a neighbour listed in a plan of `source`.
    ///
    /// A source can invent node ids, so such neighbours are admitted only while the table is less
    /// than half full. One source may fill at most an eighth of it.
    pub(crate) fn intern_planned(
        &mut self,
        id: NodeId,
        source: NodeId,
        config: &Config,
    ) -> Option<PeerIndex> {
        if let Some(found) = self.find(id) {
            return Some(found);
        }
        let planned = self.slots.iter();
        let planned = planned
            .filter(|peer| peer.users.planned_by == Some(source))
            .count();
        let size = config.peers_max.min(PLANNED_TABLE_MAX);
        if self.index.len() >= size / 2 || planned >= size / 8 {
            return None;
        }
        let at = self.intern(id, config)?;
        self.get_mut(at).users.planned_by = Some(source);
        Some(at)
    }

    pub(crate) fn get(&self, at: PeerIndex) -> &RelayPeer {
        &self.slots[at as usize]
    }

    pub(crate) fn get_mut(&mut self, at: PeerIndex) -> &mut RelayPeer {
        &mut self.slots[at as usize]
    }

    pub(crate) fn set_up(&mut self, at: PeerIndex, up: bool) {
        let peer = self.get_mut(at);
        peer.clear();
        peer.up = up;
        self.open(at);
    }

    /// Marks the open channel to `at` as crossing this node's line.
    pub(crate) fn measure(&mut self, at: PeerIndex) {
        self.get_mut(at).line = Some(Box::new(LineLink::new()));
        self.open(at);
    }

    pub(crate) fn link(&self, at: PeerIndex) -> Option<&LineLink> {
        self.get(at).line.as_deref()
    }

    pub(crate) fn link_mut(&mut self, at: PeerIndex) -> Option<&mut LineLink> {
        self.get_mut(at).line.as_deref_mut()
    }

    /// The neighbours beyond this node's line.
    pub(crate) fn measured(&self) -> impl Iterator<Item = (PeerIndex, &RelayPeer, &LineLink)> {
        let all = (0..).zip(&self.slots);
        all.filter_map(|(at, peer)| Some((at, peer, peer.line.as_deref()?)))
    }

    /// Asks the driver to open the channel to `at` if an edge needs it.
    fn open(&mut self, at: PeerIndex) {
        let peer = self.get_mut(at);
        peer.wake.opens = peer.up && peer.users.edges > 0;
        if peer.wake.opens {
            // Only an earlier frame shows the peer how long the first data frames have queued.
            if let Some(link) = &mut peer.line {
                link.wants_query = true;
            }
            self.wake(at);
        }
    }

    /// Removes a neighbour that has neither a channel nor an edge.
    pub(crate) fn release(&mut self, at: PeerIndex) {
        let peer = self.get_mut(at);
        if peer.up || peer.users.edges > 0 {
            return;
        }
        peer.clear();
        peer.users.planned_by = None;
        let id = peer.id;
        if self.index.remove(&id).is_some() {
            self.free.push(at);
        }
    }

    /// Adds an edge reference to `at` and clears its record of stray frames.
    pub(crate) fn add_edge(&mut self, at: PeerIndex) {
        let peer = self.get_mut(at);
        peer.users.edges += 1;
        peer.conduct.stray = None;
        if peer.users.edges == 1 {
            self.open(at);
        }
    }

    /// Removes an edge reference.
    pub(crate) fn remove_edge(&mut self, at: PeerIndex) {
        let peer = self.get_mut(at);
        peer.users.edges = peer.users.edges.saturating_sub(1);
        self.release(at);
    }

    /// Notifies the driver of frames for `at`, once until it has drained them.
    pub(crate) fn wake(&mut self, at: PeerIndex) {
        let peer = &mut self.slots[at as usize];
        if peer.up && !peer.wake.is_woken {
            peer.wake.is_woken = true;
            self.wakes.push_back(at);
        }
    }

    /// Like [`Self::wake`], although no frame is queued.
    pub(crate) fn wake_empty(&mut self, at: PeerIndex) {
        self.get_mut(at).wake.opens = true;
        self.wake(at);
    }

    /// Records that the driver has drained the queues of `at`.
    pub(crate) fn drained(&mut self, at: PeerIndex) {
        self.get_mut(at).wake.is_woken = false;
    }

    pub(crate) fn poll_wake(&mut self) -> Option<NodeId> {
        while let Some(at) = self.wakes.pop_front() {
            let peer = self.get_mut(at);
            let opens = std::mem::take(&mut peer.wake.opens);
            if peer.up && peer.wake.is_woken && (opens || peer.has_work()) {
                return Some(peer.id);
            }
            self.drained(at);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{flow::FlowRef, peer::PendingControl};

    #[test]
    fn channel_opens_as_soon_as_it_has_an_edge() {
        let config = Config::default();
        let mut peers = Peers::default();
        let at = peers.intern(NodeId::from_index(1), &config).unwrap();
        peers.set_up(at, true);
        assert_eq!(peers.poll_wake(), None, "no edge needs the channel");
        peers.add_edge(at);
        assert_eq!(peers.poll_wake(), Some(NodeId::from_index(1)));
        peers.drained(at);
        assert_eq!(peers.poll_wake(), None);
        peers.set_up(at, false);
        peers.set_up(at, true);
        assert!(
            peers.poll_wake().is_some(),
            "an edge needs the reopened channel"
        );
    }

    #[test]
    fn wakes_driver_once_until_drained() {
        let config = Config::default();
        let mut peers = Peers::default();
        let at = peers.intern(NodeId::from_index(4), &config).unwrap();
        peers.set_up(at, true);
        let flow = FlowRef {
            overlay: 0,
            stream: 0,
            flow: 0,
        };
        peers
            .get_mut(at)
            .control
            .push_back(PendingControl::Top(flow));
        peers.wake(at);
        peers.wake(at);
        assert_eq!(peers.poll_wake(), Some(NodeId::from_index(4)));
        peers.wake(at);
        assert_eq!(peers.poll_wake(), None);
        peers.drained(at);
        peers.wake(at);
        assert_eq!(peers.poll_wake(), Some(NodeId::from_index(4)));
    }

    /// Adds eight nodes for a plan of `source`, and returns how many were admitted.
    fn add_planned(peers: &mut Peers, source: u32, config: &Config) -> usize {
        let id = NodeId::from_index;
        let nodes = (0..8).map(|node| id(100 * source + node));
        let planned = nodes.filter_map(|node| peers.intern_planned(node, id(source), config));
        planned.count()
    }

    #[test]
    fn plans_leave_space_for_edges_and_other_sources() {
        let config = Config {
            peers_max: 32,
            ..Config::default()
        };
        let mut peers = Peers::default();
        let planned = [1, 2, 1, 3, 4, 5].map(|source| add_planned(&mut peers, source, &config));
        assert_eq!(planned, [4, 4, 4, 4, 4, 0], "known peers count once");
        let real = NodeId::from_index(900);
        let at = peers.intern(real, &config);
        assert!(at.is_some());
        let source = NodeId::from_index(5);
        assert_eq!(peers.intern_planned(real, source, &config), at);
    }

    #[test]
    fn connected_or_released_peers_leave_the_plan_quota() {
        let config = Config {
            peers_max: 32,
            ..Config::default()
        };
        let mut peers = Peers::default();
        assert_eq!(add_planned(&mut peers, 1, &config), 4);
        peers.intern(NodeId::from_index(100), &config).unwrap();
        assert_eq!(add_planned(&mut peers, 1, &config), 5);
        let last = peers.find(NodeId::from_index(104)).unwrap();
        peers.release(last);
        assert_eq!(add_planned(&mut peers, 1, &config), 5);
    }

    #[test]
    fn default_table_holds_all_connections_of_a_full_server() {
        let (mut peers, config) = (Peers::default(), Config::default());

        for node in (0..2_048).map(NodeId::from_index) {
            assert!(peers.intern(node, &config).is_some());
        }
    }
}
