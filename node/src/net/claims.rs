//! A behaviour wrapper that treats discovered external addresses as unconfirmed.
//!
//! `AutoNAT`'s client confirms an address on the word of one server, and `UPnP` on the word of the
//! router, which gives the same port to each node of a home. Here such an address stays out of the
//! swarm's confirmed ones: [`crate::runtime::Reachability`] decides. Addresses that single peers
//! observed are not passed on to the behaviour either: `AutoNAT` would keep all of them for ever,
//! and tests our listening ports at the observed IP address anyway.
//!
//! The wrapper also hides dials that this node's own limits refused, because they reveal no fact
//! about the peer.

use std::{
    ops::{Deref, DerefMut},
    task::{Context, Poll},
};

use libp2p::{
    Multiaddr, PeerId,
    core::{Endpoint, transport::PortUse},
    swarm::{
        ConnectionDenied, ConnectionId, DialError, DialFailure, FromSwarm, NetworkBehaviour,
        THandler, THandlerInEvent, THandlerOutEvent, ToSwarm,
    },
};

/// See the module.
#[derive(Debug)]
pub struct Claims<B>(pub B);

impl<B> Deref for Claims<B> {
    type Target = B;

    fn deref(&self) -> &B {
        &self.0
    }
}

impl<B> DerefMut for Claims<B> {
    fn deref_mut(&mut self) -> &mut B {
        &mut self.0
    }
}

impl<B: NetworkBehaviour> NetworkBehaviour for Claims<B> {
    type ConnectionHandler = B::ConnectionHandler;
    type ToSwarm = B::ToSwarm;

    fn handle_pending_inbound_connection(
        &mut self,
        id: ConnectionId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<(), ConnectionDenied> {
        self.0.handle_pending_inbound_connection(id, local, remote)
    }

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.0
            .handle_established_inbound_connection(id, peer, local, remote)
    }

    fn handle_pending_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: Option<PeerId>,
        addresses: &[Multiaddr],
        role: Endpoint,
    ) -> Result<Vec<Multiaddr>, ConnectionDenied> {
        self.0
            .handle_pending_outbound_connection(id, peer, addresses, role)
    }

    fn handle_established_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        address: &Multiaddr,
        role: Endpoint,
        port: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.0
            .handle_established_outbound_connection(id, peer, address, role, port)
    }

    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        // Its server would tell the peer that nobody can dial it. Without the event, it gives no
        // answer.
        let is_own_refusal = matches!(
            event,
            FromSwarm::DialFailure(DialFailure {
                error: DialError::Denied { .. }
                    | DialError::DialPeerConditionFalse(_)
                    | DialError::Aborted,
                ..
            })
        );
        if !is_own_refusal && !matches!(event, FromSwarm::NewExternalAddrCandidate(_)) {
            self.0.on_swarm_event(event);
        }
    }

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        id: ConnectionId,
        event: THandlerOutEvent<Self>,
    ) {
        self.0.on_connection_handler_event(peer, id, event);
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ToSwarm<Self::ToSwarm, THandlerInEvent<Self>>> {
        loop {
            let step = self.0.poll(cx);
            if !matches!(step, Poll::Ready(ToSwarm::ExternalAddrConfirmed(_))) {
                return step;
            }
        }
    }
}
