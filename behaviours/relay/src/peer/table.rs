//! Neighbours that only plans name: whoever makes up names takes nobody's room.

use opus_core::NodeId;

use super::{PeerIndex, Peers};
use crate::config::Config;

impl Peers {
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
            .filter(|peer| peer.planned_by == Some(source))
            .count();
        if self.index.len() >= config.peers_max / 2 || planned >= config.peers_max / 8 {
            return None;
        }
        let at = self.intern(id, config)?;
        self.get_mut(at).planned_by = Some(source);
        Some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let mut peers = Peers::new();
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
        let mut peers = Peers::new();
        assert_eq!(add_planned(&mut peers, 1, &config), 4);
        peers.intern(NodeId::from_index(100), &config).unwrap();
        assert_eq!(add_planned(&mut peers, 1, &config), 5);
        let last = peers.find(NodeId::from_index(104)).unwrap();
        peers.release(last);
        assert_eq!(add_planned(&mut peers, 1, &config), 5);
    }
}
