//! A behaviour wrapper that treats discovered external addresses as unconfirmed.
//!
//! `AutoNAT` confirms an address on one server's report. `UPnP` trusts the router, which gives the
//! same port to every node of a home. This wrapper suppresses such confirmations, so that
//! the event loop decides. It also hides addresses observed by single peers.
//! `AutoNAT` would keep them forever, and tests the listening ports at the observed IP address
//! anyway.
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

/// Behaves like `B`, but cannot confirm external addresses.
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
        // The `AutoNAT` server would report the peer as unreachable. Without the event, it does not
        // reply.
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
