//! Adapts a machine to `NetworkBehaviour`: feeds its inputs, drains its outputs and runs its timer.

mod peers;

use std::{
    collections::VecDeque,
    convert::Infallible,
    fmt,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use futures::FutureExt;
use futures_timer::Delay;
use libp2p::{
    Multiaddr, PeerId,
    core::{Endpoint, transport::PortUse},
    swarm::{
        ConnectionDenied, ConnectionId, FromSwarm, NetworkBehaviour, THandler, THandlerInEvent,
        THandlerOutEvent, ToSwarm,
        behaviour::{ConnectionClosed, ConnectionEstablished, DialFailure},
        derive_prelude::Either,
        dummy,
    },
};
use opus_core::{Input, Lane, Machine, NodeId, Offence, Output, Time, Wire, codec, datagram};

use self::peers::{DialOutcome, Peers};
use crate::{
    Clock, Dials, FromHandler, Handler, Stats,
    connections::{Rank, is_circuit, is_dial_back},
    counters::{Counters, add},
    identity::{node_id, peer_id},
    mailbox::LaneLimits,
    score::Scores,
};

/// Maximum inputs handled per call. The limit is reached only if a machine reacts to `DialFailed`
/// with a dial that fails immediately. Remaining inputs wait for the next poll, so the swarm stays
/// responsive.
const INPUTS_MAX: usize = 64;
/// Minimum delay for a timer that is still due after firing. Such a machine violates its contract,
/// and the delay prevents a busy loop.
const TIMEOUT_MIN: Duration = Duration::from_millis(1);

/// Limits of one [`Behaviour`].
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The local node's id, used to choose between two connections to a peer.
    pub local: NodeId,
    /// Messages in one lane to one peer. Overflow: the oldest is dropped.
    pub lane_messages_max: usize,
    /// Encoded bytes in one lane to one peer. Overflow: the oldest message is dropped.
    pub lane_bytes_max: usize,
    /// Maximum peers that the machine wants at once. Overflow: evicts a peer that is neither
    /// connected nor being dialled, or else the dial fails.
    pub wanted_peers_max: usize,
    /// Idle timeout of a substream to a peer that the machine has not dialled.
    pub linger: Duration,
    /// Score at which a peer is banned. The ban ends when the score has decayed to half of this.
    pub ban_score: u32,
    /// Time for a score to decay by one point.
    pub fade: Duration,
    /// Ignore connections through a circuit relay. A peer without another one counts as not
    /// connected, and a dial that ends in one fails.
    pub direct_only: bool,
}

impl Config {
    /// Defaults: 256 messages and 256 KiB per lane, 4,096 wanted peers, 5 s linger, and a ban at
    /// 100 points, which decay in 10 minutes.
    pub fn new(local: NodeId) -> Self {
        Self {
            local,
            lane_messages_max: 256,
            lane_bytes_max: 256 << 10,
            wanted_peers_max: 4_096,
            linger: crate::opens::LINGER,
            ban_score: 100,
            fade: Duration::from_secs(6),
            direct_only: false,
        }
    }

    /// Sets `direct_only`, for a machine that never uses circuits.
    #[must_use]
    pub fn direct_only(self) -> Self {
        Self {
            direct_only: true,
            ..self
        }
    }
}

/// An event from a [`Behaviour`] to the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event<E> {
    /// An event of the machine.
    Machine(E),
    /// A message for the node to send over its datagram socket.
    Datagram {
        /// The receiver.
        to: NodeId,
        /// Encoded; at most [`datagram::BODY_BYTES`].
        message: Vec<u8>,
    },
    /// A peer broke the protocol.
    Penalised {
        /// The offender.
        peer: NodeId,
        /// The kind of offence.
        offence: Offence,
        /// Its score with this offence, in points.
        score: u32,
        /// Whether the peer was banned as a result.
        ban: bool,
    },
}

/// A request to the swarm. Handlers are reached through their mailbox instead.
type Action<E> = ToSwarm<Event<E>, Either<Infallible, Infallible>>;

/// Drives one machine as a libp2p behaviour.
pub struct Behaviour<M: Machine> {
    config: Config,
    clock: Clock,
    machine: M,
    peers: Peers,
    dials: Dials,
    scores: Scores,
    counters: Arc<Counters>,
    /// Pending inputs in arrival order. Drained before any other work.
    inputs: VecDeque<Input<M::Command, M::Message>>,
    /// Pending requests to the swarm, which polls until the queue is empty.
    actions: VecDeque<Action<M::Event>>,
    timer: Option<(Time, Delay)>,
    /// See [`TIMEOUT_MIN`].
    not_before: Time,
    waker: Option<Waker>,
}

impl<M: Machine + fmt::Debug> fmt::Debug for Behaviour<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Behaviour")
            .field("machine", &self.machine)
            .field("peers", &self.peers)
            .finish_non_exhaustive()
    }
}

impl<M: Machine + 'static> Behaviour<M> {
    /// Drives `machine` by `clock`.
    pub fn new(machine: M, clock: Clock, config: Config) -> Self {
        let lanes = LaneLimits {
            messages: config.lane_messages_max,
            bytes: config.lane_bytes_max,
        };
        let mut behaviour = Self {
            peers: Peers::new(lanes, config.wanted_peers_max),
            dials: Dials::default(),
            scores: Scores::new(config.fade),
            config,
            clock,
            machine,
            counters: Arc::default(),
            inputs: VecDeque::new(),
            actions: VecDeque::new(),
            timer: None,
            not_before: Time::ZERO,
            waker: None,
        };
        behaviour.drain();
        behaviour
    }

    /// Passes a command to the machine immediately.
    pub fn command(&mut self, command: M::Command) {
        self.input(Input::Command(command));
        self.wake();
    }

    /// Handles a datagram from an authenticated sender; it may be a replay. Malformed ones are
    /// counted but not penalised.
    pub fn handle_datagram(&mut self, from: NodeId, message: &[u8]) {
        if self.peers.is_banned(from) {
            return;
        }
        match codec::decode_wire(message) {
            Ok(message) => {
                add(&self.counters.received, 1);
                self.input(Input::Received { from, message });
                self.wake();
            }
            Err(_) => add(&self.counters.malformed, 1),
        }
    }

    /// Returns the machine.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// Number of messages not yet written. A stopping node waits until this is 0.
    pub fn unsent(&self) -> u64 {
        self.peers.unsent()
    }

    /// Counts since the start.
    pub fn stats(&self) -> Stats {
        self.counters.stats()
    }

    /// The connection that messages to `peer` go out on.
    #[cfg(test)]
    pub(crate) fn used_connection(&self, peer: NodeId) -> Option<ConnectionId> {
        self.peers.active(peer)
    }

    /// Wakes the swarm after an input from outside its poll loop.
    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    fn input(&mut self, input: Input<M::Command, M::Message>) {
        self.inputs.push_back(input);
        self.run();
    }

    /// Handles queued inputs, and drains the outputs after each ("one mutation, then drain").
    fn run(&mut self) {
        for _ in 0..INPUTS_MAX {
            let Some(input) = self.inputs.pop_front() else {
                return;
            };
            self.machine.handle(self.clock.now(), input);
            self.drain();
        }
    }

    fn drain(&mut self) {
        while let Some(output) = self.machine.poll_output() {
            match output {
                Output::Send { to, message, lane } => match lane {
                    Lane::Control | Lane::Bulk => self.send(to, &message, lane),
                    Lane::Datagram => self.send_datagram(to, &message),
                },
                Output::Dial(peer) => self.dial(peer),
                Output::Release(peer) => self.peers.release(peer),
                Output::Penalise(peer, offence) => self.penalise(peer, offence),
                Output::Event(event) => self.event(Event::Machine(event)),
            }
        }
    }

    fn event(&mut self, event: Event<M::Event>) {
        self.actions.push_back(ToSwarm::GenerateEvent(event));
    }

    fn send(&mut self, to: NodeId, message: &M::Message, lane: Lane) {
        let Some(mailbox) = self.peers.mailbox(to) else {
            add(&self.counters.unsendable, 1);
            return;
        };
        let bytes = codec::encode(message);
        if bytes.len() > M::Message::LIMITS.bytes {
            tracing::error!(
                protocol = M::PROTOCOL,
                bytes = bytes.len(),
                "outgoing message too large"
            );
            add(&self.counters.unsendable, 1);
            return;
        }
        add(&self.counters.dropped, mailbox.enqueue(lane, bytes));
    }

    fn send_datagram(&mut self, to: NodeId, message: &M::Message) {
        let message = codec::encode(message);
        if message.len() > datagram::BODY_BYTES {
            let (protocol, bytes) = (M::PROTOCOL, message.len());
            tracing::error!(protocol, bytes, "outgoing message too large for a datagram");
            add(&self.counters.unsendable, 1);
            return;
        }
        add(&self.counters.sent, 1);
        self.event(Event::Datagram { to, message });
    }

    fn dial(&mut self, peer: NodeId) {
        match self.peers.want(peer) {
            DialOutcome::Connected => self.inputs.push_back(Input::Connected(peer)),
            DialOutcome::Refused => self.inputs.push_back(Input::DialFailed(peer)),
            DialOutcome::Wait => {}
            DialOutcome::Dial => {
                tracing::debug!(?peer, protocol = M::PROTOCOL, "dialling");
                self.dials.request(peer_id(&peer));
            }
        }
    }

    fn penalise(&mut self, peer: NodeId, offence: Offence) {
        let score = self.scores.add(self.clock.now(), peer, offence);
        let ban = score >= self.config.ban_score;
        self.event(Event::Penalised {
            peer,
            offence,
            score,
            ban,
        });
        if ban {
            tracing::debug!(
                ?peer,
                score,
                protocol = M::PROTOCOL,
                "peer disconnected for offences"
            );
            // Report it immediately, because a peer that does not read can delay the close.
            if self.peers.ban(peer) {
                self.inputs.push_back(Input::Disconnected(peer));
            }
            self.actions.push_back(ToSwarm::CloseConnection {
                peer_id: peer_id(&peer),
                connection: libp2p::swarm::CloseConnection::All,
            });
        }
    }

    /// Creates a connection's handler. `over` is the local address of an inbound connection, or the
    /// remote address of an outbound one. `port` is [`PortUse::New`] for a dial-back.
    fn handler(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        over: &Multiaddr,
        port: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        let Some(node) = node_id(&peer) else {
            return Ok(Either::Right(dummy::ConnectionHandler));
        };
        if self.scores.of(self.clock.now(), node) > self.config.ban_score / 2
            && self.peers.is_banned(node)
        {
            return Err(ConnectionDenied::new(Banned));
        }
        if port == PortUse::New {
            return Ok(Either::Right(dummy::ConnectionHandler));
        }
        let mailbox = self.peers.prepare(node, id);
        if self.config.direct_only && is_circuit(over) {
            return Ok(Either::Right(dummy::ConnectionHandler));
        }
        Ok(Either::Left(Handler::new(
            id,
            M::PROTOCOL,
            mailbox,
            Arc::clone(&self.counters),
            self.config.linger,
        )))
    }

    fn on_established(&mut self, event: ConnectionEstablished<'_>) {
        self.dials.on_ended(event.connection_id);
        let Some(peer) = node_id(&event.peer_id).filter(|_| !is_dial_back(event.endpoint)) else {
            return;
        };
        if self.config.direct_only && event.endpoint.is_relayed() {
            self.peers.established_unusable(peer, event.connection_id);
            // A direct connection may follow, from this dial or a punched hole.
            if self.peers.dial_failed(peer) {
                self.input(Input::DialFailed(peer));
            }
            return;
        }
        let rank = Rank::new(event.connection_id, event.endpoint, self.config.local, peer);
        if self.peers.established(peer, event.connection_id, rank) {
            self.input(Input::Connected(peer));
        }
    }

    fn on_closed(&mut self, event: ConnectionClosed<'_>) {
        let Some(peer) = node_id(&event.peer_id).filter(|_| !is_dial_back(event.endpoint)) else {
            return;
        };
        if self.peers.closed(peer, event.connection_id) {
            self.input(Input::Disconnected(peer));
        }
    }

    fn on_dial_failure(&mut self, event: DialFailure<'_>) {
        if !self.dials.on_ended(event.connection_id) {
            return;
        }
        let Some(peer) = event.peer_id.as_ref().and_then(node_id) else {
            return;
        };
        if self.peers.dial_failed(peer) {
            self.input(Input::DialFailed(peer));
        }
    }

    /// Fires due timers, or waits for the next deadline.
    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(deadline) = self.machine.poll_timeout() else {
            self.timer = None;
            return Poll::Pending;
        };
        let now = self.clock.now();
        let at = deadline.at.max(self.not_before);
        if at > now {
            ready!(self.timer_at(at, now).poll_unpin(cx));
            self.timer = None;
            return Poll::Ready(());
        }
        self.machine.handle_timeout(now);
        self.drain();
        if let Some(next) = self.machine.poll_timeout()
            && next.at <= now
        {
            tracing::error!(
                reason = next.reason,
                protocol = M::PROTOCOL,
                "timer is due again"
            );
            self.not_before = now + TIMEOUT_MIN;
        }
        Poll::Ready(())
    }

    /// Returns the timer, reset to `at` if necessary.
    fn timer_at(&mut self, at: Time, now: Time) -> &mut Delay {
        let (set, delay) = self
            .timer
            .get_or_insert_with(|| (at, Delay::new(at.since(now))));
        if *set != at {
            *set = at;
            delay.reset(at.since(now));
        }
        delay
    }
}

/// The error for connections from a banned peer.
#[derive(Debug, thiserror::Error)]
#[error("peer is banned for repeated protocol violations")]
struct Banned;

impl<M: Machine + 'static> NetworkBehaviour for Behaviour<M> {
    type ConnectionHandler = Either<Handler<M::Message>, dummy::ConnectionHandler>;
    type ToSwarm = Event<M::Event>;

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        _remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.handler(id, peer, local, PortUse::Reuse)
    }

    fn handle_pending_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: Option<PeerId>,
        addresses: &[Multiaddr],
        _: Endpoint,
    ) -> Result<Vec<Multiaddr>, ConnectionDenied> {
        self.dials.on_started(id, peer, addresses);
        Ok(Vec::new())
    }

    fn handle_established_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        address: &Multiaddr,
        _role: Endpoint,
        port: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.handler(id, peer, address, port)
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "FromSwarm is non-exhaustive; addresses and listeners do not concern a machine"
    )]
    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        match event {
            FromSwarm::ConnectionEstablished(event) => self.on_established(event),
            FromSwarm::ConnectionClosed(event) => self.on_closed(event),
            FromSwarm::DialFailure(event) => self.on_dial_failure(event),
            _ => {}
        }
    }

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        id: ConnectionId,
        event: THandlerOutEvent<Self>,
    ) {
        let Some(peer) = node_id(&peer).filter(|&node| self.peers.uses(node, id)) else {
            return;
        };
        match event {
            Either::Left(FromHandler::Received(message)) => {
                self.input(Input::Received {
                    from: peer,
                    message,
                });
            }
            Either::Left(FromHandler::Offence(offence)) => {
                self.penalise(peer, offence);
                self.run();
            }
            Either::Left(FromHandler::Gone) => {
                let protocol = M::PROTOCOL;
                tracing::debug!(?peer, %id, protocol, "peer unreachable on this protocol");
                if self.peers.mark_unusable(peer, id) {
                    self.input(Input::Disconnected(peer));
                }
            }
            Either::Right(never) => match never {},
        }
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ToSwarm<Self::ToSwarm, THandlerInEvent<Self>>> {
        loop {
            if let Some(action) = self.actions.pop_front() {
                return Poll::Ready(action);
            }
            // A burst of events would otherwise keep its memory for good.
            self.actions.shrink_to(4);
            // After the events, which may supply the addresses.
            let is_wanted = |id: &_| node_id(id).is_some_and(|it| self.peers.is_dialling(it));
            if let Some(opts) = self.dials.poll(is_wanted) {
                return Poll::Ready(ToSwarm::Dial { opts });
            }
            if !self.inputs.is_empty() {
                self.run();
                if self.actions.is_empty() && !self.inputs.is_empty() {
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                continue;
            }
            if self.poll_timer(cx).is_pending() {
                self.waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
        }
    }
}
