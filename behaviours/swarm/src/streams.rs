//! Raw byte streams between peers.
//!
//! [`Behaviour::open`] opens a substream, dialling if needed, and [`Behaviour::inbound`] yields
//! incoming ones. A substream keeps its connection alive until it is dropped, and its bytes bypass
//! the swarm task.
//!
//! Use few long-lived substreams, with a muxer on top if needed: all protocols share about a
//! hundred per connection. Direct connections are preferred, since hole punching succeeds within a
//! second or fails. After [`DIRECT_WAIT`], a circuit is used, which its relay closes after a few
//! MiB. `open` waits until its caller gives up.

mod handler;

use std::{
    collections::{BTreeMap, VecDeque},
    convert::Infallible,
    fmt,
    task::{Context, Poll},
    time::Duration,
};

use futures::{
    FutureExt,
    channel::{mpsc, oneshot},
};
use futures_timer::Delay;
use libp2p::{
    Multiaddr, PeerId, Stream, StreamProtocol,
    core::{Endpoint, transport::PortUse},
    swarm::{
        ConnectionDenied, ConnectionId, FromSwarm, NetworkBehaviour, NotifyHandler, THandler,
        THandlerInEvent, THandlerOutEvent, ToSwarm,
        behaviour::{ConnectionClosed, ConnectionEstablished},
        derive_prelude::Either,
        dial_opts::{DialOpts, PeerCondition},
        dummy,
    },
};
use opus_core::NodeId;

pub use self::handler::Handler;
use crate::{
    connections::{Connections, Rank, is_dial_back},
    identity::{node_id, peer_id},
};

/// Substreams that wait for a connection, of all peers together. Overflow: refused at once.
const WAITING_MAX: usize = 256;
/// Substreams of peers that nobody has taken yet. Overflow: closed.
const INBOUND_MAX: usize = 64;

/// How long a substream waits for a direct connection before it takes a circuit.
pub const DIRECT_WAIT: Duration = Duration::from_millis(1_500);

/// A substream that is to be opened.
struct Waiting {
    peer: NodeId,
    opening: Opening,
    /// Runs while only a direct connection will do.
    patience: Option<Delay>,
}

/// Where an opened substream goes. Dropped: there is none.
pub type Opening = oneshot::Sender<Stream>;

/// Substreams that peers opened, and who.
pub type Inbound = mpsc::Receiver<(NodeId, Stream)>;

/// See the module.
pub struct Behaviour {
    protocol: StreamProtocol,
    local: NodeId,
    /// Which connections go through a relay. The swarm's connection limits bound it.
    peers: BTreeMap<NodeId, Connections<bool>>,
    waiting: Vec<Waiting>,
    /// Orders that the next polls carry out: one for each call, and one for each that waited.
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
            peers: BTreeMap::new(),
            waiting: Vec::new(),
            actions: VecDeque::new(),
            inbound,
            opened: Some(opened),
        }
    }

    /// What peers open: for one owner; `None` if it has it already. A few wait until it comes.
    pub fn inbound(&mut self) -> Option<Inbound> {
        self.opened.take()
    }

    /// Whether there is a direct connection to a peer.
    pub fn reaches(&self, peer: NodeId) -> bool {
        self.direct(peer).is_some()
    }

    /// Opens a substream to `peer`. Its addresses come from the other behaviours.
    ///
    /// Errors: the receiver is cancelled if the peer does not speak the protocol, or too many wait.
    /// It is not if the peer cannot be dialled, since that one may dial.
    pub fn open(&mut self, peer: NodeId) -> oneshot::Receiver<Stream> {
        let (opening, opened) = oneshot::channel();
        if let Some(id) = self.direct(peer) {
            self.order(peer, id, opening);
            return opened;
        }
        self.waiting.retain(|it| !it.opening.is_canceled());
        if self.waiting.len() < WAITING_MAX {
            self.waiting.push(Waiting {
                peer,
                opening,
                patience: Some(Delay::new(DIRECT_WAIT)),
            });
            let opts = DialOpts::peer_id(peer_id(&peer));
            // A circuit may be up, and this finds a direct way if one is known.
            let opts = opts.condition(PeerCondition::NotDialing).build();
            self.actions.push_back(ToSwarm::Dial { opts });
        }
        opened
    }

    /// The best connection to a peer that goes through no relay.
    fn direct(&self, peer: NodeId) -> Option<ConnectionId> {
        let connections = self.peers.get(&peer)?;
        // Relayed ones rank last.
        let best = connections.active()?;
        (connections.get(best) == Some(&false)).then_some(best)
    }

    fn order(&mut self, peer: NodeId, id: ConnectionId, opening: Opening) {
        self.actions.push_back(ToSwarm::NotifyHandler {
            peer_id: peer_id(&peer),
            handler: NotifyHandler::One(id),
            event: Either::Left(opening),
        });
    }

    fn handler(&self, peer: PeerId) -> THandler<Self> {
        node_id(&peer).map_or(Either::Right(dummy::ConnectionHandler), |node| {
            Either::Left(Handler::new(
                node,
                self.protocol.clone(),
                self.inbound.clone(),
            ))
        })
    }

    fn on_established(&mut self, event: ConnectionEstablished<'_>) {
        let Some(node) = node_id(&event.peer_id) else {
            return;
        };
        if is_dial_back(event.endpoint) {
            return;
        }
        let relayed = event.endpoint.is_relayed();
        let rank = Rank::new(event.connection_id, event.endpoint, self.local, node);
        let connections = self.peers.entry(node).or_insert_with(Connections::new);
        connections.insert(rank, relayed);
        let serves = |it: &mut Waiting| it.peer == node && (!relayed || it.patience.is_none());
        let waited = self.waiting.extract_if(.., serves);
        for waiting in waited.collect::<Vec<_>>() {
            self.order(node, event.connection_id, waiting.opening);
        }
    }

    /// Those that have waited for long enough take a circuit, if there is one.
    fn take_circuits(&mut self, cx: &mut Context<'_>) {
        let Self { waiting, peers, .. } = self;
        let mut taken = Vec::new();
        let tired = |it: &mut Waiting| {
            let over = it.patience.as_mut();
            if over.is_none_or(|patience| patience.poll_unpin(cx).is_pending()) {
                return false;
            }
            it.patience = None;
            let circuit = peers.get(&it.peer).and_then(Connections::active);
            taken.extend(circuit);
            circuit.is_some()
        };
        let tired: Vec<Waiting> = waiting.extract_if(.., tired).collect();
        for (Waiting { peer, opening, .. }, id) in tired.into_iter().zip(taken) {
            self.order(peer, id, opening);
        }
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

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ToSwarm<Infallible, THandlerInEvent<Self>>> {
        self.take_circuits(cx);
        self.actions.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}
