//! Shares one dial to a peer among all behaviours that want a connection.
//!
//! libp2p's `PeerCondition` cannot do this, because it counts every dial and every connection. A
//! dial-back of `AutoNAT` would displace a wanted dial, although it tries other addresses and its
//! connection carries no traffic. Each behaviour therefore keeps a [`Dials`], which tracks the
//! *shared* dials of all behaviours: those that take their addresses from the address book.

use std::collections::VecDeque;

use libp2p::{
    Multiaddr, PeerId,
    swarm::{
        ConnectionId,
        dial_opts::{DialOpts, PeerCondition},
    },
};

/// The dials that one behaviour wants, and the shared dials that are in progress.
#[derive(Debug, Default)]
pub struct Dials {
    /// Not started yet. Drained by each poll of the swarm.
    queued: VecDeque<PeerId>,
    /// Bounded by the swarm's limit of pending connections.
    shared: Vec<(ConnectionId, PeerId)>,
}

impl Dials {
    /// Queues a dial to `peer`.
    pub fn request(&mut self, peer: PeerId) {
        self.queued.push_back(peer);
    }

    /// The next dial, which must go to the swarm at once. Skips peers that are no longer wanted,
    /// and peers with a shared dial in progress, whose outcome applies instead.
    pub fn poll(&mut self, is_wanted: impl Fn(&PeerId) -> bool) -> Option<DialOpts> {
        while let Some(peer) = self.queued.pop_front() {
            if is_wanted(&peer) && !self.is_dialling(&peer) {
                let opts = DialOpts::peer_id(peer).condition(PeerCondition::Always);
                let opts = opts.build();
                // A limit may deny the dial before `on_started` sees it.
                self.shared.push((opts.connection_id(), peer));
                return Some(opts);
            }
        }
        self.queued.shrink_to_fit();
        None
    }

    /// Whether a shared dial to `peer` is in progress.
    pub fn is_dialling(&self, peer: &PeerId) -> bool {
        self.shared.iter().any(|(_, other)| other == peer)
    }

    /// Call from `handle_pending_outbound_connection`.
    pub fn on_started(&mut self, id: ConnectionId, peer: Option<PeerId>, addresses: &[Multiaddr]) {
        if let Some(peer) = peer
            && addresses.is_empty()
            && !self.shared.contains(&(id, peer))
        {
            self.shared.push((id, peer));
        }
    }

    /// Call for each established connection and each failed dial. Returns whether the outcome
    /// answers the requests for its peer. A queued request still gets a dial of its own, because
    /// its addresses may be newer.
    pub fn on_ended(&mut self, id: ConnectionId) -> bool {
        let Some(index) = self.shared.iter().position(|(other, _)| *other == id) else {
            return false;
        };
        let (_, peer) = self.shared.swap_remove(index);
        // A dozen behaviours have this table, and a burst of dials is rare.
        self.shared.shrink_to(2 * self.shared.len());
        !self.queued.contains(&peer)
    }
}
