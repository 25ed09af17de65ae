//! Answers a peer's identify request only after the peer has accepted this node's request.
//!
//! A node of another wire or network disconnects as soon as it has our answer. With libp2p's order,
//! it would often be gone before it has answered, and `status` could not name it.

use std::task::{Context, Poll};

use futures::future::Either;
use libp2p::{
    Stream, identify,
    swarm::{
        ConnectionHandler, ConnectionHandlerEvent, SubstreamProtocol, THandler,
        handler::{ConnectionEvent, FullyNegotiatedInbound, FullyNegotiatedOutbound},
    },
};

type Inner = THandler<identify::Behaviour>;

/// The handler of identify on one connection.
pub struct AskFirst<H = Inner> {
    inner: H,
    /// Whether the peer has accepted or failed this node's first request.
    has_asked: bool,
    /// The peer's request until then. Overflow: a newer one replaces it.
    held: Option<Box<Stream>>,
}

impl<H> From<H> for AskFirst<H> {
    fn from(inner: H) -> Self {
        Self {
            inner,
            has_asked: false,
            held: None,
        }
    }
}

impl std::fmt::Debug for AskFirst {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AskFirst").finish_non_exhaustive()
    }
}

impl ConnectionHandler for AskFirst {
    type FromBehaviour = <Inner as ConnectionHandler>::FromBehaviour;
    type ToBehaviour = <Inner as ConnectionHandler>::ToBehaviour;
    type InboundProtocol = <Inner as ConnectionHandler>::InboundProtocol;
    type OutboundProtocol = <Inner as ConnectionHandler>::OutboundProtocol;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = ();

    fn listen_protocol(&self) -> SubstreamProtocol<Self::InboundProtocol> {
        self.inner.listen_protocol()
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<Self::OutboundProtocol, (), Self::ToBehaviour>> {
        self.inner.poll(cx)
    }

    fn on_behaviour_event(&mut self, event: Self::FromBehaviour) {
        self.inner.on_behaviour_event(event);
    }

    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<Self::InboundProtocol, Self::OutboundProtocol>,
    ) {
        // `Left` is a request, and `Right` a push.
        self.has_asked |= matches!(
            event,
            ConnectionEvent::DialUpgradeError(_)
                | ConnectionEvent::FullyNegotiatedOutbound(FullyNegotiatedOutbound {
                    protocol: Either::Left(_),
                    ..
                })
        );
        if let ConnectionEvent::FullyNegotiatedInbound(FullyNegotiatedInbound {
            protocol: Either::Left(request),
            ..
        }) = event
        {
            self.held = Some(Box::new(request));
        } else {
            self.inner.on_connection_event(event);
        }

        if self.has_asked
            && let Some(request) = self.held.take()
        {
            let request = FullyNegotiatedInbound {
                protocol: Either::Left(*request),
                info: (),
            };
            self.inner
                .on_connection_event(ConnectionEvent::FullyNegotiatedInbound(request));
        }
    }
}
