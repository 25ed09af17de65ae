//! A wrapper that hides the types of a composed behaviour from the compiler's type names.
//!
//! The handler of a composed behaviour has types that spell out all of its protocols, in tens of
//! kilobytes. libp2p passes these types through thousands of generic functions, and the compiler
//! hashes and compares each name. [`Opaque`] puts every such type into a newtype whose only
//! parameter is the behaviour. At run time, it costs one allocation for each new substream.

mod upgrade;

use std::{
    fmt,
    ops::{Deref, DerefMut},
    task::{Context, Poll},
};

use libp2p::{
    Multiaddr, PeerId,
    core::{Endpoint, transport::PortUse},
    swarm::{
        ConnectionDenied, ConnectionHandler, ConnectionHandlerEvent, ConnectionId, FromSwarm,
        NetworkBehaviour, SubstreamProtocol, THandler, THandlerInEvent, THandlerOutEvent, ToSwarm,
        handler::{
            ConnectionEvent, DialUpgradeError, FullyNegotiatedInbound, FullyNegotiatedOutbound,
            ListenUpgradeError,
        },
    },
};

use self::upgrade::{inbound, outbound};

/// Behaves exactly like `B`.
#[derive(Debug)]
pub struct Opaque<B>(pub B);

/// The connection handler of `B`.
pub struct Handler<B: NetworkBehaviour>(THandler<B>);

/// An event from `B` to its handler.
pub struct ToHandler<B: NetworkBehaviour>(THandlerInEvent<B>);

/// An event from the handler to `B`.
pub struct FromHandler<B: NetworkBehaviour>(THandlerOutEvent<B>);

impl<B: NetworkBehaviour> NetworkBehaviour for Opaque<B> {
    type ConnectionHandler = Handler<B>;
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
    ) -> Result<Handler<B>, ConnectionDenied> {
        self.0
            .handle_established_inbound_connection(id, peer, local, remote)
            .map(Handler)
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
    ) -> Result<Handler<B>, ConnectionDenied> {
        self.0
            .handle_established_outbound_connection(id, peer, address, role, port)
            .map(Handler)
    }

    fn on_swarm_event(&mut self, event: FromSwarm) {
        self.0.on_swarm_event(event);
    }

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        id: ConnectionId,
        event: FromHandler<B>,
    ) {
        self.0.on_connection_handler_event(peer, id, event.0);
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ToSwarm<B::ToSwarm, ToHandler<B>>> {
        self.0.poll(cx).map(|event| event.map_in(ToHandler))
    }
}

impl<B: NetworkBehaviour> ConnectionHandler for Handler<B> {
    type FromBehaviour = ToHandler<B>;
    type ToBehaviour = FromHandler<B>;
    type InboundProtocol = inbound::Upgrade<B>;
    type OutboundProtocol = outbound::Upgrade<B>;
    type InboundOpenInfo = inbound::OpenInfo<B>;
    type OutboundOpenInfo = outbound::OpenInfo<B>;

    fn listen_protocol(&self) -> SubstreamProtocol<inbound::Upgrade<B>, inbound::OpenInfo<B>> {
        let protocol = self.0.listen_protocol();
        protocol
            .map_upgrade(inbound::Upgrade)
            .map_info(inbound::OpenInfo)
    }

    fn connection_keep_alive(&self) -> bool {
        self.0.connection_keep_alive()
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<outbound::Upgrade<B>, outbound::OpenInfo<B>, FromHandler<B>>>
    {
        self.0.poll(cx).map(|event| {
            event
                .map_protocol(outbound::Upgrade)
                .map_outbound_open_info(outbound::OpenInfo)
                .map_custom(FromHandler)
        })
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<Option<FromHandler<B>>> {
        self.0.poll_close(cx).map(|event| event.map(FromHandler))
    }

    fn on_behaviour_event(&mut self, event: ToHandler<B>) {
        self.0.on_behaviour_event(event.0);
    }

    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<
            inbound::Upgrade<B>,
            outbound::Upgrade<B>,
            inbound::OpenInfo<B>,
            outbound::OpenInfo<B>,
        >,
    ) {
        use ConnectionEvent as Event;
        self.0.on_connection_event(match event {
            Event::FullyNegotiatedInbound(it) => {
                let (protocol, info) = (it.protocol.0, it.info.0);
                Event::FullyNegotiatedInbound(FullyNegotiatedInbound { protocol, info })
            }
            Event::FullyNegotiatedOutbound(it) => {
                let (protocol, info) = (it.protocol.0, it.info.0);
                Event::FullyNegotiatedOutbound(FullyNegotiatedOutbound { protocol, info })
            }
            Event::ListenUpgradeError(it) => {
                let (error, info) = (it.error.0, it.info.0);
                Event::ListenUpgradeError(ListenUpgradeError { info, error })
            }
            Event::DialUpgradeError(it) => {
                let (error, info) = (it.error.map_upgrade_err(|error| error.0), it.info.0);
                Event::DialUpgradeError(DialUpgradeError { info, error })
            }
            Event::AddressChange(it) => Event::AddressChange(it),
            Event::LocalProtocolsChange(it) => Event::LocalProtocolsChange(it),
            Event::RemoteProtocolsChange(it) => Event::RemoteProtocolsChange(it),
            // The enum is non-exhaustive. The linter reports a variant that a new libp2p adds.
            _ => return,
        });
    }
}

impl<B> Deref for Opaque<B> {
    type Target = B;

    fn deref(&self) -> &B {
        &self.0
    }
}

impl<B> DerefMut for Opaque<B> {
    fn deref_mut(&mut self) -> &mut B {
        &mut self.0
    }
}

impl<B: NetworkBehaviour> fmt::Debug for Handler<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handler").finish_non_exhaustive()
    }
}

impl<B: NetworkBehaviour> fmt::Debug for ToHandler<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<B: NetworkBehaviour> fmt::Debug for FromHandler<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
