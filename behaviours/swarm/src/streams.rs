//! Raw byte streams between peers.
//!
//! [`Behaviour::open_on`] opens a substream on a connection that the caller chooses, and
//! [`Behaviour::inbound`] yields incoming ones. A substream keeps its connection alive until it is
//! dropped, and its bytes bypass the swarm task.
//!
//! Use few long-lived substreams, with a muxer on top if needed: all protocols share about a
//! hundred per connection.

mod handler;

use std::{
    collections::{BTreeMap, VecDeque},
    convert::Infallible,
    fmt,
    task::{Context, Poll},
};

use futures::channel::{mpsc, oneshot};
use libp2p::{
    Multiaddr, PeerId, Stream, StreamProtocol,
    core::{ConnectedPoint, Endpoint, transport::PortUse},
    swarm::{
        ConnectionDenied, ConnectionId, FromSwarm, NetworkBehaviour, NotifyHandler, THandler,
        THandlerInEvent, THandlerOutEvent, ToSwarm,
        behaviour::{ConnectionClosed, ConnectionEstablished},
        derive_prelude::Either,
        dummy,
    },
};
use opus_core::NodeId;

pub use self::handler::Handler;
use crate::{
    Dials,
    connections::{Connections, Rank, is_dial_back},
    identity::{node_id, peer_id},
};

/// Maximum inbound substreams not yet accepted. Overflow: the new one is closed.
const INBOUND_MAX: usize = 64;
/// Concurrent substreams of an honest peer, by default: the current one and its replacement.
const SUBSTREAMS: u32 = 2;

/// Delivers the result of a request.
pub type Opening = oneshot::Sender<Stream>;

/// Yields a substream. A failure cancels it.
pub type Requested = oneshot::Receiver<Stream>;

/// Inbound substreams with their peers.
pub type Inbound = mpsc::Receiver<(NodeId, Stream)>;

/// Opens and accepts raw substreams of one protocol.
pub struct Behaviour {
    protocol: StreamProtocol,
    local: NodeId,
    substreams: u32,
    is_passive: bool,
    /// Bounded by the swarm's connection limits.
    peers: BTreeMap<NodeId, Connections<ConnectedPoint>>,
    dials: Dials,
    /// Pending requests to the swarm: at most one per call of `open_on`.
    actions: VecDeque<ToSwarm<Infallible, THandlerInEvent<Self>>>,
    inbound: mpsc::Sender<(NodeId, Stream)>,
    opened: Option<Inbound>,
}

impl fmt::Debug for Behaviour {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Behaviour")
            .field("protocol", &self.protocol)
            .field("peers", &self.peers)
            .finish_non_exhaustive()
    }
}

impl Behaviour {
    /// Substreams of `protocol` for node `local`.
    pub fn new(protocol: &'static str, local: NodeId) -> Self {
        let (inbound, opened) = mpsc::channel(INBOUND_MAX);
        Self {
            protocol: StreamProtocol::new(protocol),
            local,
            substreams: SUBSTREAMS,
            is_passive: false,
            peers: BTreeMap::new(),
            dials: Dials::default(),
            actions: VecDeque::new(),
            inbound,
            opened: Some(opened),
        }
    }

    /// Sets the number of concurrent substreams of an honest peer, which limits their rate.
    #[must_use]
    pub const fn with_substreams(mut self, count: u32) -> Self {
        self.substreams = count;
        self
    }

    /// Tracks no connections or dials, to save memory. Only [`Self::open_on`] then works, with the
    /// connections of another behaviour.
    #[must_use]
    pub const fn passive(mut self) -> Self {
        self.is_passive = true;
        self
    }

    /// Takes the receiver of inbound substreams. Returns `None` after the first call. A few
    /// substreams are buffered until then.
    pub fn inbound(&mut self) -> Option<Inbound> {
        self.opened.take()
    }

    /// Whether there is a direct connection to a peer.
    pub fn reaches(&self, peer: NodeId) -> bool {
        // Relayed connections rank last.
        let best = self.connections(peer).next();
        best.is_some_and(|(_, end)| !end.is_relayed())
    }

    /// The connections to a peer, the best first.
    pub fn connections(
        &self,
        peer: NodeId,
    ) -> impl Iterator<Item = (ConnectionId, &ConnectedPoint)> {
        self.peers
            .get(&peer)
            .into_iter()
            .flat_map(Connections::iter)
    }

    /// Dials a peer, unless another behaviour is dialling it.
    pub fn dial(&mut self, peer: NodeId) {
        self.dials.request(peer_id(&peer));
    }

    /// Opens a substream on one of the [`Self::connections`].
    pub fn open_on(&mut self, peer: NodeId, id: ConnectionId) -> Requested {
        let (opening, opened) = oneshot::channel();
        self.actions.push_back(ToSwarm::NotifyHandler {
            peer_id: peer_id(&peer),
            handler: NotifyHandler::One(id),
            event: Either::Left(opening),
        });
        opened
    }

    fn handler(&self, peer: PeerId) -> THandler<Self> {
        node_id(&peer).map_or(Either::Right(dummy::ConnectionHandler), |node| {
            Either::Left(Handler::new(
                node,
                self.protocol.clone(),
                self.inbound.clone(),
                self.substreams,
            ))
        })
    }

    fn on_established(&mut self, event: ConnectionEstablished<'_>) {
        self.dials.on_ended(event.connection_id);
        let Some(node) = node_id(&event.peer_id) else {
            return;
        };
        if self.is_passive || is_dial_back(event.endpoint) {
            return;
        }
        let rank = Rank::new(event.connection_id, event.endpoint, self.local, node);
        let connections = self.peers.entry(node).or_insert_with(Connections::new);
        connections.insert(rank, event.endpoint.clone());
    }

    fn on_closed(&mut self, event: ConnectionClosed<'_>) {
        let Some(node) = node_id(&event.peer_id) else {
            return;
        };
        if let Some(connections) = self.peers.get_mut(&node) {
            connections.remove(event.connection_id);
            if connections.active().is_none() {
                self.peers.remove(&node);
            }
        }
    }
}

impl NetworkBehaviour for Behaviour {
    type ConnectionHandler = Either<Handler, dummy::ConnectionHandler>;
    type ToSwarm = Infallible;

    fn handle_established_inbound_connection(
        &mut self,
        _: ConnectionId,
        peer: PeerId,
        _: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        Ok(self.handler(peer))
    }

    fn handle_pending_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: Option<PeerId>,
        addresses: &[Multiaddr],
        _: Endpoint,
    ) -> Result<Vec<Multiaddr>, ConnectionDenied> {
        if !self.is_passive {
            self.dials.on_started(id, peer, addresses);
        }
        Ok(Vec::new())
    }

    fn handle_established_outbound_connection(
        &mut self,
        _: ConnectionId,
        peer: PeerId,
        _: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        Ok(self.handler(peer))
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "FromSwarm is non-exhaustive; only connections concern substreams"
    )]
    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        match event {
            FromSwarm::ConnectionEstablished(event) => self.on_established(event),
            FromSwarm::ConnectionClosed(event) => self.on_closed(event),
            FromSwarm::DialFailure(event) => drop(self.dials.on_ended(event.connection_id)),
            _ => {}
        }
    }

    fn on_connection_handler_event(
        &mut self,
        _: PeerId,
        _: ConnectionId,
        event: THandlerOutEvent<Self>,
    ) {
        match event {
            Either::Left(never) | Either::Right(never) => match never {},
        }
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<Infallible, THandlerInEvent<Self>>> {
        if let Some(opts) = self.dials.poll(|_| true) {
            return Poll::Ready(ToSwarm::Dial { opts });
        }
        self.actions.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}
