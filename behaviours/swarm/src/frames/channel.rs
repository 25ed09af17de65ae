//! The connections to one peer, and which of them is active.

use std::sync::Arc;

use libp2p::swarm::ConnectionId;
use opus_core::NodeId;

use super::{handler::Port, plane::Plane};
use crate::connections::Connections;

/// The channel to one peer.
#[derive(Debug)]
pub(super) struct PeerChannel {
    pub(super) usable: Connections<Arc<Port>>,
    pub(super) established: usize,
    /// The connection last reported to the plane as up.
    pub(super) up: Option<ConnectionId>,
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
        // Report `down` even if only the peer sends on this connection, since its frames may be
        // lost.
        self.report_down(node, plane);
        if let Some(port) = self.usable.get(id) {
            port.acknowledge(breaks);
        }
        if gone {
            tracing::debug!(peer = ?node, %id, "connection cannot carry frames");
            self.usable.remove(id);
        }
    }

    /// Notifies the plane if the active connection has changed.
    pub(super) fn update_active(&mut self, node: NodeId, plane: &impl Plane) {
        let active = self.usable.active();
        if self.up == active && active.is_some() {
            return;
        }
        self.report_down(node, plane);
        if let Some(port) = active.and_then(|id| self.usable.get(id)) {
            plane.up(node, port.wake());
            port.set_active(true);
            self.up = active;
        }
    }

    fn report_down(&mut self, node: NodeId, plane: &impl Plane) {
        let Some(up) = self.up.take() else {
            return;
        };
        if let Some(port) = self.usable.get(up) {
            port.set_active(false);
        }
        plane.down(node);
    }
}
