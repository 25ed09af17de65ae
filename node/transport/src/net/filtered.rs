//! A wrapper that hides misleading events from one of libp2p's behaviours, and drops its
//! confirmations of external addresses.
//!
//! `AutoNAT` confirms an address on one server's report. `UPnP` trusts the router, which gives the
//! same port to every node of a home. The event loop decides instead.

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

/// Behaves like `B`, but misses some events and cannot confirm external addresses.
#[derive(Debug)]
pub struct Filtered<B> {
    inner: B,
    hides: fn(FromSwarm<'_>) -> bool,
}

impl<B> Filtered<B> {
    /// For behaviours that discover external addresses.
    ///
    /// Hides addresses observed by single peers: `AutoNAT` would keep them forever, and tests the
    /// listening ports at the observed IP address anyway. Also hides dials that this node itself
    /// refused: the `AutoNAT` server would report the peer as unreachable, instead of not replying.
    pub fn discovery(inner: B) -> Self {
        let hides = |event: FromSwarm<'_>| {
            matches!(
                event,
                FromSwarm::NewExternalAddrCandidate(_)
                    | FromSwarm::DialFailure(DialFailure {
                        error: DialError::Denied { .. }
                            | DialError::DialPeerConditionFalse(_)
                            | DialError::Aborted,
                        ..
                    })
            )
        };
        Self { inner, hides }
    }

    /// Hides relayed connections. The circuit relay gives them a dummy handler, but sends each
    /// change of its status to all connections that it knows, and a dummy handler then panics.
    pub fn direct_only(inner: B) -> Self {
        let hides = |event: FromSwarm<'_>| {
            matches!(event, FromSwarm::ConnectionEstablished(up) if up.endpoint.is_relayed())
                || matches!(event, FromSwarm::ConnectionClosed(down) if down.endpoint.is_relayed())
        };
        Self { inner, hides }
    }
}

impl<B> Deref for Filtered<B> {
    type Target = B;

    fn deref(&self) -> &B {
        &self.inner
    }
}

impl<B> DerefMut for Filtered<B> {
    fn deref_mut(&mut self) -> &mut B {
        &mut self.inner
    }
}

impl<B: NetworkBehaviour> NetworkBehaviour for Filtered<B> {
    type ConnectionHandler = B::ConnectionHandler;
    type ToSwarm = B::ToSwarm;

    fn handle_pending_inbound_connection(
        &mut self,
        id: ConnectionId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<(), ConnectionDenied> {
        self.inner
            .handle_pending_inbound_connection(id, local, remote)
    }

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.inner
            .handle_established_inbound_connection(id, peer, local, remote)
    }

    fn handle_pending_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: Option<PeerId>,
        addresses: &[Multiaddr],
        role: Endpoint,
    ) -> Result<Vec<Multiaddr>, ConnectionDenied> {
        self.inner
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
        self.inner
            .handle_established_outbound_connection(id, peer, address, role, port)
    }

    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        if !(self.hides)(event) {
            self.inner.on_swarm_event(event);
        }
    }

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        id: ConnectionId,
        event: THandlerOutEvent<Self>,
    ) {
        self.inner.on_connection_handler_event(peer, id, event);
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ToSwarm<Self::ToSwarm, THandlerInEvent<Self>>> {
        loop {
            let step = self.inner.poll(cx);
            if !matches!(step, Poll::Ready(ToSwarm::ExternalAddrConfirmed(_))) {
                return step;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use libp2p::{
        core::ConnectedPoint,
        relay,
        swarm::{NotifyHandler, behaviour::ConnectionEstablished},
    };

    use super::*;

    #[test]
    fn circuit_relay_sends_its_status_only_to_direct_connections() {
        let relay = relay::Behaviour::new(PeerId::random(), relay::Config::default());
        let mut relay = Filtered::direct_only(relay);
        for (id, local) in [(1, "/memory/1/p2p-circuit"), (2, "/memory/1")] {
            relay.on_swarm_event(FromSwarm::ConnectionEstablished(ConnectionEstablished {
                peer_id: PeerId::random(),
                connection_id: ConnectionId::new_unchecked(id),
                endpoint: &ConnectedPoint::Listener {
                    local_addr: local.parse().unwrap(),
                    send_back_addr: Multiaddr::empty(),
                },
                failed_addresses: &[],
                other_established: 0,
            }));
        }
        relay.set_status(Some(relay::Status::Enable));
        let (mut cx, mut notified) = (Context::from_waker(Waker::noop()), Vec::new());
        while let Poll::Ready(ToSwarm::NotifyHandler { handler, .. }) = relay.poll(&mut cx) {
            notified.push(handler);
        }
        let direct = ConnectionId::new_unchecked(2);
        assert!(matches!(notified[..], [NotifyHandler::One(id)] if id == direct));
    }
}
