//! A node's connection table, sorted by peer in contiguous memory. Most nodes have few connections,
//! and each message needs two lookups.

use opus_core::Time;

/// One end of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionEnd {
    /// Whether frames are waiting for link capacity or for the end of a cut.
    pub(super) blocked: bool,
    /// Time at which this end stopped needing the connection.
    pub(super) idle_since: Option<Time>,
    /// Whether the connection runs through a circuit relay, which carries no frames.
    pub(super) relayed: bool,
}

/// The connections of one node. Bounded by the number of nodes.
#[derive(Clone, Debug, Default)]
pub(super) struct ConnectionTable {
    /// Peer and connection number, sorted by peer. Messages need only these, so the remaining state
    /// is stored separately. Both ends of a connection use the same number.
    ends: Vec<(u32, u32)>,
    links: Vec<ConnectionEnd>,
}

impl ConnectionTable {
    /// The number of the connection to `peer`.
    pub(super) fn connection(&self, peer: usize) -> Option<u32> {
        Some(self.ends[self.find(peer).ok()?].1)
    }

    pub(super) fn get(&self, peer: usize) -> Option<&ConnectionEnd> {
        Some(&self.links[self.find(peer).ok()?])
    }

    pub(super) fn get_mut(&mut self, peer: usize) -> Option<&mut ConnectionEnd> {
        let at = self.find(peer).ok()?;
        Some(&mut self.links[at])
    }

    /// Inserts a connection, replacing any earlier one to the same peer.
    pub(super) fn insert(&mut self, peer: usize, connection: u32, link: ConnectionEnd) {
        match self.find(peer) {
            Ok(at) => {
                self.ends[at].1 = connection;
                self.links[at] = link;
            }
            Err(at) => {
                let peer = u32::try_from(peer).expect("a topology is far below 2^32 nodes");
                self.ends.insert(at, (peer, connection));
                self.links.insert(at, link);
            }
        }
    }

    pub(super) fn remove(&mut self, peer: usize) {
        if let Ok(at) = self.find(peer) {
            self.ends.remove(at);
            self.links.remove(at);
            // A joining node has many times as many connections as it keeps.
            let kept = 2 * self.ends.len() + 4;
            if self.ends.capacity() > 2 * kept {
                self.ends.shrink_to(kept);
                self.links.shrink_to(kept);
            }
        }
    }

    /// Returns peer, connection number and state, sorted by peer.
    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, u32, &ConnectionEnd)> {
        let ends = self.ends.iter().zip(&self.links);
        ends.map(|(&(peer, connection), link)| (peer as usize, connection, link))
    }

    /// Returns the peers in ascending order.
    pub(super) fn peers(&self) -> impl Iterator<Item = usize> {
        self.ends.iter().map(|&(peer, _)| peer as usize)
    }

    fn find(&self, peer: usize) -> Result<usize, usize> {
        self.ends
            .binary_search_by(|end| (end.0 as usize).cmp(&peer))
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
                blocked: false,
                idle_since: None,
                relayed: false,
            };
            links.insert(peer, connection, link);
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
