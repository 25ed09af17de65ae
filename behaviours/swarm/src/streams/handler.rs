//! Opens and accepts raw substreams on one connection.

use std::{
    collections::VecDeque,
    convert::Infallible,
    task::{Context, Poll},
};

use futures::channel::mpsc;
use libp2p::{
    Stream, StreamProtocol,
    core::upgrade::ReadyUpgrade,
    swarm::{
        ConnectionHandler, ConnectionHandlerEvent, SubstreamProtocol, handler::ConnectionEvent,
    },
};
use opus_core::NodeId;

use super::Opening;
use crate::opens::Opens;

/// The connection handler. Created only by [`super::Behaviour`].
#[derive(Debug)]
pub struct Handler {
    peer: NodeId,
    protocol: StreamProtocol,
    /// Requests not yet passed to the connection.
    wanted: VecDeque<Opening>,
    /// Requests in progress. They are interchangeable, so substreams may arrive in any order.
    requested: VecDeque<Opening>,
    inbound: mpsc::Sender<(NodeId, Stream)>,
    opens: Opens,
}

impl Handler {
    pub(super) fn new(
        peer: NodeId,
        protocol: StreamProtocol,
        inbound: mpsc::Sender<(NodeId, Stream)>,
        substreams: u32,
    ) -> Self {
        Self {
            peer,
            protocol,
            wanted: VecDeque::new(),
            requested: VecDeque::new(),
            inbound,
            opens: Opens::new(substreams),
        }
    }

    fn on_inbound(&mut self, stream: Stream) {
        if !self.opens.take() {
            tracing::debug!(peer = ?self.peer, protocol = %self.protocol, "too many substreams");
        } else if self.inbound.try_send((self.peer, stream)).is_err() {
            tracing::debug!(
                peer = ?self.peer,
                protocol = %self.protocol,
                "inbound substream dropped: queue full or closed"
            );
        }
    }
}

impl ConnectionHandler for Handler {
    type FromBehaviour = Opening;
    type ToBehaviour = Infallible;
    type InboundProtocol = ReadyUpgrade<StreamProtocol>;
    type OutboundProtocol = ReadyUpgrade<StreamProtocol>;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = ();

    fn listen_protocol(&self) -> SubstreamProtocol<Self::InboundProtocol> {
        SubstreamProtocol::new(ReadyUpgrade::new(self.protocol.clone()), ())
    }

    fn poll(
        &mut self,
        _: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<Self::OutboundProtocol, (), Infallible>> {
        let Some(opening) = self.wanted.pop_front() else {
            return Poll::Pending;
        };
        self.requested.push_back(opening);
        let protocol = self.listen_protocol();
        Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol })
    }

    fn on_behaviour_event(&mut self, opening: Opening) {
        self.wanted.push_back(opening);
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "ConnectionEvent is non-exhaustive; the other events do not concern substreams"
    )]
    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<Self::InboundProtocol, Self::OutboundProtocol>,
    ) {
        match event {
            ConnectionEvent::FullyNegotiatedInbound(event) => self.on_inbound(event.protocol),
            ConnectionEvent::FullyNegotiatedOutbound(event) => {
                if let Some(opening) = self.requested.pop_front() {
                    // The caller may have given up.
                    drop(opening.send(event.protocol));
                }
            }
            ConnectionEvent::DialUpgradeError(_) => drop(self.requested.pop_front()),
            _ => {}
        }
    }
}
