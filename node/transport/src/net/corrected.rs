//! A wrapper that corrects one of libp2p's behaviours, by controlling its events and outputs.

use std::{
    ops::{Deref, DerefMut},
    task::{Context, Poll},
};

use libp2p::{
    Multiaddr, PeerId,
    core::{
        Endpoint,
        transport::{ListenerId, PortUse},
    },
    swarm::{
        ConnectionDenied, ConnectionHandler, ConnectionId, ExpiredListenAddr, FromSwarm,
        NetworkBehaviour, NewListenAddr, THandler, THandlerInEvent, THandlerOutEvent, ToSwarm,
    },
};

pub use self::relay::RelayLoad;
pub(super) use self::{
    autonat::DirectedTests, client::QuicFirst, dcutr::BoundedPunches, identify::BestListeners,
    relay::BoundedRelay,
};

mod autonat;
mod client;
mod dcutr;
mod identify;
mod relay;

type Output<B> = ToSwarm<<B as NetworkBehaviour>::ToSwarm, THandlerInEvent<B>>;

/// The changes to one behaviour.
pub trait Correction: 'static {
    /// The behaviour.
    type Inner: NetworkBehaviour;
    /// The behaviour's handler, or a wrapper of it.
    type Handler: From<THandler<Self::Inner>>
        + ConnectionHandler<
            FromBehaviour = THandlerInEvent<Self::Inner>,
            ToBehaviour = THandlerOutEvent<Self::Inner>,
        >;

    /// Whether the behaviour receives an event of the swarm.
    fn passes_event(&mut self, inner: &mut Self::Inner, event: FromSwarm<'_>) -> bool;

    /// Whether the swarm receives an output of the behaviour.
    fn passes_output(&mut self, _: &mut Self::Inner, _: &Output<Self::Inner>) -> bool {
        true
    }

    /// Takes an output that has not passed. By default, it is dropped.
    fn withhold(&mut self, _: Output<Self::Inner>) {}

    /// Returns a withheld output whose turn has come.
    fn release(&mut self) -> Option<Output<Self::Inner>> {
        None
    }

    /// The remote address of an inbound connection, as the behaviour's handler sees it.
    fn inbound_address(_: PeerId, remote: &Multiaddr) -> Multiaddr {
        remote.clone()
    }

    /// Whether the behaviour receives the events of this connection.
    fn hears(&self, _: ConnectionId) -> bool {
        true
    }

    /// The behaviour is about to receive an event of this connection.
    fn before_handler_event(
        &mut self,
        _: &mut Self::Inner,
        _: PeerId,
        _: ConnectionId,
        _: &THandlerOutEvent<Self::Inner>,
    ) {
    }

    /// The behaviour has no output left.
    fn on_idle(&mut self, _: &mut Self::Inner) {}
}

/// A behaviour with its correction.
#[derive(Debug)]
pub struct Corrected<C: Correction> {
    inner: C::Inner,
    correction: C,
}

impl<C: Correction> Corrected<C> {
    pub(super) const fn new(inner: C::Inner, correction: C) -> Self {
        Self { inner, correction }
    }
}

impl<C: Correction> Deref for Corrected<C> {
    type Target = C::Inner;

    fn deref(&self) -> &C::Inner {
        &self.inner
    }
}

impl<C: Correction> DerefMut for Corrected<C> {
    fn deref_mut(&mut self) -> &mut C::Inner {
        &mut self.inner
    }
}

impl<C: Correction> NetworkBehaviour for Corrected<C> {
    type ConnectionHandler = C::Handler;
    type ToSwarm = <C::Inner as NetworkBehaviour>::ToSwarm;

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
            .handle_established_inbound_connection(
                id,
                peer,
                local,
                &C::inbound_address(peer, remote),
            )
            .map(Into::into)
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
            .map(Into::into)
    }

    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        if self.correction.passes_event(&mut self.inner, event) {
            self.inner.on_swarm_event(event);
        }
    }

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        id: ConnectionId,
        event: THandlerOutEvent<Self>,
    ) {
        if !self.correction.hears(id) {
            return;
        }

        self.correction
            .before_handler_event(&mut self.inner, peer, id, &event);
        self.inner.on_connection_handler_event(peer, id, event);
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ToSwarm<Self::ToSwarm, THandlerInEvent<Self>>> {
        while let Poll::Ready(output) = self.inner.poll(cx) {
            if self.correction.passes_output(&mut self.inner, &output) {
                return Poll::Ready(output);
            }
            self.correction.withhold(output);
        }
        if let Some(output) = self.correction.release() {
            return Poll::Ready(output);
        }

        self.correction.on_idle(&mut self.inner);
        Poll::Pending
    }
}

/// The listen addresses that a behaviour knows, in place of the real ones.
#[derive(Debug, Default)]
struct ShownListeners(Vec<Multiaddr>);

impl ShownListeners {
    fn set(&mut self, inner: &mut impl NetworkBehaviour, wanted: Vec<Multiaddr>) {
        let listener_id = ListenerId::next();
        for addr in self.0.iter().filter(|it| !wanted.contains(it)) {
            let expired = ExpiredListenAddr { listener_id, addr };
            inner.on_swarm_event(FromSwarm::ExpiredListenAddr(expired));
        }
        for addr in wanted.iter().filter(|it| !self.0.contains(it)) {
            let new = NewListenAddr { listener_id, addr };
            inner.on_swarm_event(FromSwarm::NewListenAddr(new));
        }
        self.0 = wanted;
    }
}

#[cfg(test)]
mod tests;
