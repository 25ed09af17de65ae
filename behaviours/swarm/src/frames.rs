//! Moves frames between libp2p substreams and a [`Plane`], in the task of each connection.
//!
//! A frame is a length (u32, little endian) and its bytes. Each peer has one *channel*: a
//! long-lived substream in each direction, on the preferred connection. Over QUIC, each batch of
//! timed frames takes a stream of its own ([`TimedTransport`]). Once woken, a writable channel
//! pulls batches with [`Plane::fill`]. It delivers incoming batches without copying, with
//! [`Plane::received`]. The swarm task only calls [`Plane::up`] and [`Plane::down`].
//!
//! Between `up` and `down`, frames are neither lost nor reordered, except timed ones. If either
//! main substream fails, both ends report `down`, and `up` once frames can flow again. After six
//! consecutive failures, the connection no longer carries frames.
//!
//! Back-pressure comes from the transport: while the peer does not read, `fill` is not called. An
//! idle connection holds no buffer. Beyond the muxer's buffers, a substream holds at most one
//! outgoing batch (60 KiB and a frame) or one incoming chunk (68 KiB). Frames from one read share
//! their chunk, or one copy if they fill less than a quarter of it. A retained frame thus pins
//! at most four times the size of its read.
//!
//! Under an upload limit, `fill` is called only when the [`meter`](crate::meter) has budget. Frames
//! therefore wait in the plane, which knows which of them may be dropped.
//!
//! Relayed connections do not carry frames: a stream would fill the line of their relay.
//!
//! Frames do not keep connections alive; machines do.
//! Limitation: frames in flight are lost when a channel breaks, and the plane must
//! detect which.

mod channel;
mod counters;
mod handler;
mod pacer;
mod plane;
mod reader;
mod scratch;
mod substream;
mod timed;
mod transport;
mod wake;
mod wire;

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::BytesMut;
use libp2p::{
    Multiaddr, PeerId,
    core::{Endpoint, transport::PortUse},
    multiaddr::Protocol,
    swarm::{
        ConnectionDenied, ConnectionId, FromSwarm, NetworkBehaviour, THandler, THandlerInEvent,
        THandlerOutEvent, ToSwarm,
        behaviour::{ConnectionClosed, ConnectionEstablished},
        derive_prelude::Either,
        dummy,
    },
};
use opus_core::NodeId;

use self::{channel::PeerChannel, counters::Counters, handler::Port, pacer::Pacer};
pub use self::{
    counters::Stats,
    handler::{FromHandler, Handler},
    plane::Plane,
    reader::{BadLength, Reader},
    transport::{Arrivals, TimedBatch, TimedReader, TimedTransport, TimedWriter},
    wake::Wake,
    wire::{FRAME_BYTES_MAX, PREFIX_BYTES, PROTOCOL},
};
use crate::{
    connections::{Connections, Rank, is_circuit, is_dial_back},
    identity::node_id,
};

/// An event from [`Behaviour`] to the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The peer violated the protocol with an invalid length, frames that the plane rejected, or
    /// too many substreams. Its substream was closed.
    Violated {
        /// The offender.
        peer: NodeId,
        /// Description of the violation.
        what: &'static str,
    },
}

/// Maintains one frame channel per connected peer.
pub struct Behaviour<P> {
    plane: Arc<P>,
    local: NodeId,
    counters: Arc<Counters>,
    /// Bounded by the swarm's connection limits.
    peers: BTreeMap<NodeId, PeerChannel>,
    /// The port of a handler whose connection another behaviour may still deny. One slot suffices,
    /// because the swarm reports the outcome before it creates another handler.
    prepared: Option<(ConnectionId, Arc<Port>)>,
    /// Drained by each poll of the swarm; connections wait before they add more.
    events: VecDeque<Event>,
}

impl<P> fmt::Debug for Behaviour<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Behaviour")
            .field("local", &self.local)
            .field("peers", &self.peers)
            .finish_non_exhaustive()
    }
}

impl<P: Plane> Behaviour<P> {
    /// Creates the behaviour that connects `plane` to the peers of node `local`.
    pub fn new(plane: Arc<P>, local: NodeId) -> Self {
        Self {
            plane,
            local,
            counters: Arc::default(),
            peers: BTreeMap::new(),
            prepared: None,
            events: VecDeque::new(),
        }
    }

    /// Counts since the start, over all peers.
    pub fn stats(&self) -> Stats {
        self.counters.stats()
    }

    fn handler(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        over: &Multiaddr,
        remote: &Multiaddr,
    ) -> THandler<Self> {
        let Some(node) = node_id(&peer) else {
            return Either::Right(dummy::ConnectionHandler);
        };
        if is_circuit(over) {
            return Either::Right(dummy::ConnectionHandler);
        }
        let pacer = Pacer::new(&*self.plane, remote);
        let port = Arc::new(Port::new(pacer.is_remote()));
        self.prepared = Some((id, Arc::clone(&port)));
        Either::Left(Handler::new(
            node,
            port,
            Arc::clone(&self.plane),
            Arc::clone(&self.counters),
            is_quic(over),
            pacer,
        ))
    }

    fn on_established(&mut self, event: ConnectionEstablished<'_>) {
        let prepared = self.prepared.take();
        let Some(node) = node_id(&event.peer_id) else {
            return;
        };
        let Some((_, port)) = prepared.filter(|(id, _)| *id == event.connection_id) else {
            return;
        };

        let rank = Rank::new(event.connection_id, event.endpoint, self.local, node);
        let peer = self.peers.entry(node).or_insert_with(|| PeerChannel {
            usable: Connections::new(),
            established: 0,
            up: None,
        });
        peer.established += 1;
        peer.usable.insert(rank, port);
        peer.update_active(node, &*self.plane);
    }

    fn on_closed(&mut self, event: ConnectionClosed<'_>) {
        let Some(node) = node_id(&event.peer_id) else {
            return;
        };
        if event.endpoint.is_relayed() || is_dial_back(event.endpoint) {
            return;
        }
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        peer.usable.remove(event.connection_id);
        peer.update_active(node, &*self.plane);
        peer.established -= 1;
        if peer.established == 0 {
            self.peers.remove(&node);
        }
    }

    fn on_handler_event(&mut self, node: NodeId, id: ConnectionId, event: &FromHandler) {
        match *event {
            FromHandler::Violated(what) => {
                self.events.push_back(Event::Violated { peer: node, what });
            }
            FromHandler::Broken { breaks, gone } => {
                if let Some(peer) = self.peers.get_mut(&node) {
                    peer.on_broken(node, id, (breaks, gone), &*self.plane);
                    peer.update_active(node, &*self.plane);
                }
            }
        }
    }
}

impl<P: Plane> NetworkBehaviour for Behaviour<P> {
    type ConnectionHandler = Either<Handler<P>, dummy::ConnectionHandler>;
    type ToSwarm = Event;

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        Ok(self.handler(id, peer, local, remote))
    }

    fn handle_established_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        address: &Multiaddr,
        _role: Endpoint,
        port: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        if port == PortUse::New {
            return Ok(Either::Right(dummy::ConnectionHandler));
        }
        Ok(self.handler(id, peer, address, address))
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "FromSwarm is non-exhaustive; only connections concern frames"
    )]
    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        match event {
            FromSwarm::ConnectionEstablished(event) => self.on_established(event),
            FromSwarm::ConnectionClosed(event) => self.on_closed(event),
            _ => {}
        }
    }

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        id: ConnectionId,
        event: THandlerOutEvent<Self>,
    ) {
        let Some(node) = node_id(&peer) else {
            return;
        };
        match event {
            Either::Left(event) => self.on_handler_event(node, id, &event),
            Either::Right(never) => match never {},
        }
    }

    fn poll(
        &mut self,
        _cx: &mut Context<'_>,
    ) -> Poll<ToSwarm<Self::ToSwarm, THandlerInEvent<Self>>> {
        // Events only come from callbacks, after which the swarm polls anyway.
        self.events
            .pop_front()
            .map(ToSwarm::GenerateEvent)
            .map_or(Poll::Pending, Poll::Ready)
    }
}

/// Whether a connection uses QUIC, where each substream keeps its own order.
pub fn is_quic(address: &Multiaddr) -> bool {
    address.iter().any(|part| part == Protocol::QuicV1)
}

/// Appends `bytes` as a length-prefixed frame, for planes and tests that encode frames themselves.
///
/// # Panics
/// If `bytes` is longer than [`FRAME_BYTES_MAX`].
pub fn put_frame(out: &mut BytesMut, bytes: &[u8]) {
    assert!(bytes.len() <= FRAME_BYTES_MAX, "frame too long");
    let length = u32::try_from(bytes.len()).expect("the limit is below 4 GiB");
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(bytes);
}
