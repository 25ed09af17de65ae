//! Obtains and tracks the spare of a channel: the second connection that carries copies.

use std::{sync::Arc, time::Duration};

use libp2p::{
    Multiaddr, PeerId,
    swarm::{
        ConnectionId,
        dial_opts::{DialOpts, PeerCondition},
    },
};
use opus_core::Time;

use super::handler::Port;

/// Minimum interval between two requests for a spare, and between two dials. Dials usually fail
/// if the first connection came from hole punching.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The attempts to obtain a spare for one peer.
#[derive(Debug, Default)]
pub(super) struct Spare {
    /// The connection that this node dialled as a spare, and its port once it is established.
    /// Other behaviours ignore it like a dial-back, because it comes from a new port.
    dialled: Option<(ConnectionId, Option<Arc<Port>>)>,
    next_request: Time,
    next_dial: Time,
}

impl Spare {
    /// Whether a request for a spare is due.
    pub(super) fn may_request(&mut self, now: Time) -> bool {
        let is_due = now >= self.next_request;
        if is_due {
            self.next_request = now + RETRY_INTERVAL;
        }
        is_due
    }

    /// Starts a dial, unless there is a spare or the last dial was too recent.
    pub(super) fn dial(&mut self, now: Time, peer: PeerId, at: &Multiaddr) -> Option<DialOpts> {
        if self.established().is_some() || now < self.next_dial {
            return None;
        }
        self.next_dial = now + RETRY_INTERVAL;
        let opts = DialOpts::peer_id(peer).condition(PeerCondition::Always);
        let opts = opts.addresses(vec![at.clone()]).allocate_new_port().build();
        self.dialled = Some((opts.connection_id(), None));
        Some(opts)
    }

    /// Whether `id` is the latest dial.
    pub(super) fn is(&self, id: ConnectionId) -> bool {
        self.dialled.as_ref().is_some_and(|(own, _)| *own == id)
    }

    pub(super) fn on_established(&mut self, id: ConnectionId, port: Arc<Port>) {
        self.dialled = Some((id, Some(port)));
    }

    /// The dialled spare, if it is established.
    pub(super) fn established(&self) -> Option<(ConnectionId, &Arc<Port>)> {
        let (id, port) = self.dialled.as_ref()?;
        Some((*id, port.as_ref()?))
    }

    /// Forgets the dialled spare. Returns it if it was established.
    pub(super) fn take(&mut self) -> Option<ConnectionId> {
        let (id, port) = self.dialled.take()?;
        port.map(|_| id)
    }
}
