//! The connections to one peer: which one is active, and which one is the spare.

use std::{collections::VecDeque, convert::Infallible, sync::Arc};

use libp2p::{
    Multiaddr,
    swarm::{CloseConnection, ConnectionId, ToSwarm, derive_prelude::Either, dial_opts::DialOpts},
};
use opus_core::{NodeId, Time};

use super::{
    handler::{Port, ToHandler},
    plane::Plane,
    spare::Spare,
};
use crate::{connections::Connections, identity::peer_id};

/// A request to the swarm, from a behaviour with events `E`.
pub(super) type Action<E> = ToSwarm<E, Either<ToHandler, Infallible>>;

/// The channel to one peer.
#[derive(Debug)]
pub(super) struct PeerChannel {
    pub(super) usable: Connections<UsableConnection>,
    pub(super) established: usize,
    /// Present once a spare was wanted.
    pub(super) spare: Option<Box<Spare>>,
    /// The connection last reported to the plane as up.
    pub(super) up: Option<ConnectionId>,
}

/// A connection that may become the active one.
#[derive(Debug)]
pub(super) struct UsableConnection {
    pub(super) port: Arc<Port>,
    /// The peer's address, if this node dialled it.
    pub(super) dialled: Option<Multiaddr>,
}

impl PeerChannel {
    /// Acknowledges the `breaks` of connection `id`. `gone`: its handler has given up.
    pub(super) fn on_broken(
        &mut self,
        node: NodeId,
        id: ConnectionId,
        (breaks, gone): (u32, bool),
        plane: &impl Plane,
    ) {
        let spare = self.spare.as_ref().and_then(|spare| spare.established());
        if let Some((_, port)) = spare.filter(|(spare, _)| *spare == id) {
            return port.acknowledge(breaks);
        }
        // Report `down` even if only the peer sends on this connection, since its frames may be
        // lost.
        self.report_down(node, plane);
        if let Some(connection) = self.usable.get(id) {
            connection.port.acknowledge(breaks);
        }
        if gone {
            tracing::debug!(peer = ?node, %id, "connection cannot carry frames");
            self.usable.remove(id);
        }
    }

    /// Returns the connection on which to request copies after a stall: a spare if there is one,
    /// and otherwise the active one at intervals.
    pub(super) fn on_stalled(&mut self, now: Time) -> Option<ConnectionId> {
        let spare = self.spare.get_or_insert_default();
        let second = spare.established().map(|(id, _)| id);
        let second = second.or_else(|| self.usable.second());
        second.or_else(|| self.up.filter(|_| spare.may_request(now)))
    }

    /// Dials a spare if this end dialled the active connection. The peer ranks such a spare below
    /// the active connection, and may be unable to dial this node.
    pub(super) fn dial_spare(&mut self, now: Time, node: NodeId) -> Option<DialOpts> {
        let address = self.usable.get(self.up?)?.dialled.as_ref()?;
        let spare = self.spare.get_or_insert_default();
        spare.dial(now, peer_id(&node), address)
    }

    /// Notifies the plane if the active connection has changed.
    pub(super) fn update_active<E>(
        &mut self,
        node: NodeId,
        plane: &impl Plane,
        actions: &mut VecDeque<Action<E>>,
    ) {
        let active = self.usable.active();
        if self.up == active && active.is_some() {
            return;
        }
        self.report_down(node, plane);
        // The peer might move its traffic to the spare, where this node's machines do not listen.
        if let Some(spare) = self.spare.as_mut().and_then(|spare| spare.take()) {
            actions.push_back(ToSwarm::CloseConnection {
                peer_id: peer_id(&node),
                connection: CloseConnection::One(spare),
            });
        }
        if let Some(connection) = active.and_then(|id| self.usable.get(id)) {
            plane.up(node, connection.port.wake());
            connection.port.set_active(true);
            self.up = active;
        }
    }

    fn report_down(&mut self, node: NodeId, plane: &impl Plane) {
        let Some(up) = self.up.take() else {
            return;
        };
        if let Some(connection) = self.usable.get(up) {
            connection.port.set_active(false);
        }
        plane.down(node);
    }
}
