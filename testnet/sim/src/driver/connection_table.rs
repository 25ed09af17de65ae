//! A node's connection table. Most nodes have few connections, and each message needs two lookups.

use opus_core::{HybridMap, Time};

use super::state::Index;

/// One end of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionEnd {
    /// Both ends of a connection use the same number.
    pub(super) number: u32,
    /// Whether frames are waiting for link capacity or for the end of a cut.
    pub(super) blocked: bool,
    /// Time at which this end stopped needing the connection, or [`Time::MAX`] while it is needed.
    pub(super) idle_since: Time,
    /// Whether the connection runs through a circuit relay, which carries no frames.
    pub(super) relayed: bool,
}

/// The connections of one node. Bounded by the number of nodes.
#[derive(Clone, Debug, Default)]
pub(super) struct ConnectionTable {
    ends: HybridMap<Index, ConnectionEnd>,
}

impl ConnectionTable {
    /// The number of the connection to `peer`.
    pub(super) fn connection(&self, peer: usize) -> Option<u32> {
        Some(self.get(peer)?.number)
    }

    pub(super) fn get(&self, peer: usize) -> Option<&ConnectionEnd> {
        self.ends.get(&Index::of(peer))
    }

    pub(super) fn get_mut(&mut self, peer: usize) -> Option<&mut ConnectionEnd> {
        self.ends.get_mut(&Index::of(peer))
    }

    /// Inserts a connection, replacing any earlier one to the same peer.
    pub(super) fn insert(&mut self, peer: usize, link: ConnectionEnd) {
        self.ends.insert(Index::of(peer), link);
    }

    pub(super) fn remove(&mut self, peer: usize) {
        self.ends.remove(&Index::of(peer));
    }

    /// Returns peer, connection number and state, sorted by peer.
    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, u32, &ConnectionEnd)> {
        let ends = self.ends.iter();
        ends.map(|(peer, link)| (peer.get(), link.number, link))
    }

    /// Returns the peers in ascending order.
    pub(super) fn peers(&self) -> impl Iterator<Item = usize> {
        self.ends.iter().map(|(peer, _)| peer.get())
    }

    pub(super) fn prefetch(&self) {
        self.ends.prefetch();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_connections_and_lists_them_by_peer() {
        let mut links = ConnectionTable::default();
        for (connection, peer) in [(0, 9), (1, 2), (2, 5), (3, 2)] {
            let link = ConnectionEnd {
                number: connection,
                blocked: false,
                idle_since: Time::MAX,
                relayed: false,
            };
            links.insert(peer, link);
        }
        let listed = |links: &ConnectionTable| {
            let listed = links.iter().map(|(peer, connection, _)| (peer, connection));
            listed.collect::<Vec<_>>()
        };
        assert_eq!(listed(&links), [(2, 3), (5, 2), (9, 0)]);
        links.remove(5);
        links.remove(6);
        assert_eq!(listed(&links), [(2, 3), (9, 0)]);
        assert!(links.get(5).is_none() && links.get_mut(9).is_some());
        assert_eq!((links.connection(9), links.connection(5)), (Some(0), None));
    }
}
