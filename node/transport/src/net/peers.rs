//! Maintains a small mesh of long-lived connections, and supplies addresses from the address book.
//!
//! The site manager gossips specs and roots among connected peers, so a node needs a few lasting
//! neighbours even without overlays. It dials until it has `mesh_min`: configured addresses first,
//! then random known peers. It keeps inbound connections up to `mesh_max`. Other connections last
//! only while a machine wants them, which bounds their number when Kademlia and overlays contact
//! many peers.
//!
//! The mesh neither dials nor keeps circuits, unless one is a bootstrap address. It keeps a punched
//! connection only while it lacks neighbours.
//!
//! If a neighbour has several connections, the mesh keeps the one that messages use and lets the
//! others time out. [`Behaviour::check`] closes unresponsive connections, which would otherwise
//! block new dials to the peer.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    convert::Infallible,
    task::{Context, Poll},
    time::Duration,
};

use futures::FutureExt;
use futures_timer::Delay;
use libp2p::{
    Multiaddr, PeerId,
    core::{ConnectedPoint, Endpoint, transport::PortUse},
    swarm::{
        CloseConnection, ConnectionDenied, ConnectionId, FromSwarm, NetworkBehaviour,
        NotifyHandler, THandler, THandlerInEvent, THandlerOutEvent, ToSwarm, dial_opts::DialOpts,
    },
};
use opus_core::{Backoff, Rng, Time};
use opus_swarm::{Clock, Dials};
use rand::seq::IteratorRandom;

use super::{
    addr::{is_relayed, peer_of},
    book::AddressBook,
    keep::{Keep, KeepCommand, Unresponsive},
};

/// Size limits and check interval of the mesh.
#[derive(Clone, Copy, Debug)]
pub struct MeshConfig {
    /// Target number of mesh connections to dial.
    pub mesh_min: usize,
    /// Maximum mesh connections, including inbound ones.
    pub mesh_max: usize,
    /// Interval between mesh checks.
    pub interval: Duration,
}

impl Default for MeshConfig {
    /// 6 and 24: a random graph of degree 6 is connected with high probability at 10,000 nodes.
    fn default() -> Self {
        Self {
            mesh_min: 6,
            mesh_max: 24,
            interval: Duration::from_secs(1),
        }
    }
}

/// Maximum dials started per mesh check.
const DIALS_PER_CHECK: usize = 3;
/// Backoff for a bootstrap address without a peer id, the same as for other configured peers.
const ANONYMOUS_BACKOFF: Backoff = Backoff::from_secs(1, 8);
/// A server that tests whether this node is reachable dials it within this time.
const DIAL_BACK_MAX: Duration = Duration::from_secs(40);

/// The connections to one peer; the swarm's limits bound their number.
#[derive(Debug, Default)]
struct NeighbourState {
    /// Sorted by ascending rank. Messages use the first.
    connections: Vec<(MeshRank, ConnectionId)>,
    /// The connection that the mesh keeps open.
    kept: Option<ConnectionId>,
    wanted: bool,
}

impl NeighbourState {
    fn is_direct(&self) -> bool {
        self.connections.iter().any(|(rank, _)| !rank.is_relayed)
    }
}

/// As `opus_swarm` ranks connections; the smallest is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MeshRank {
    is_relayed: bool,
    is_slowed_by_loss: bool,
    is_dialled_by_larger: bool,
}

/// The reason for closing a successful dial-back.
#[derive(Debug, thiserror::Error)]
#[error("dial-back completed; the connection is not needed")]
struct DialedBack;

/// A bootstrap address without a peer id.
#[derive(Debug)]
struct AnonymousBootstrap {
    address: Multiaddr,
    failures: u32,
    retry_at: Time,
    dialling: Option<ConnectionId>,
    peer: Option<PeerId>,
}

/// The mesh behaviour, which also owns the address book.
#[derive(Debug)]
pub struct Behaviour {
    /// Known peer addresses.
    pub book: AddressBook,
    config: MeshConfig,
    clock: Clock,
    rng: Rng,
    links: BTreeMap<PeerId, NeighbourState>,
    /// Peers that the mesh waits for.
    dialling: BTreeSet<PeerId>,
    dials: Dials,
    /// Servers that are testing this node's reachability, with the start time. Usually one or two.
    testers: BTreeMap<PeerId, Time>,
    anonymous: Vec<AnonymousBootstrap>,
    actions: VecDeque<ToSwarm<Infallible, KeepCommand>>,
    check_timer: Delay,
}

impl Behaviour {
    /// Starts without neighbours. `bootstrap` holds the configured addresses.
    pub fn new(
        book: AddressBook,
        bootstrap: &[Multiaddr],
        config: MeshConfig,
        clock: Clock,
        rng: Rng,
    ) -> Self {
        let mut behaviour = Self {
            book,
            config,
            clock,
            rng,
            links: BTreeMap::new(),
            dialling: BTreeSet::new(),
            dials: Dials::default(),
            testers: BTreeMap::new(),
            anonymous: Vec::new(),
            actions: VecDeque::new(),
            check_timer: Delay::new(Duration::ZERO),
        };
        behaviour.set_bootstrap(bootstrap);
        behaviour
    }

    /// Replaces the operator's addresses. Connections to removed ones stay until they end.
    pub fn set_bootstrap(&mut self, bootstrap: &[Multiaddr]) {
        let now = self.clock.now();
        self.book.clear_configured();
        self.anonymous
            .retain(|entry| bootstrap.contains(&entry.address));
        for address in bootstrap {
            let known = self
                .anonymous
                .iter()
                .find(|entry| entry.address == *address);
            match peer_of(address).or(known.and_then(|entry| entry.peer)) {
                Some(peer) => self.book.add_configured(now, peer, address.clone()),
                None if known.is_some() => {}
                None => self.anonymous.push(AnonymousBootstrap {
                    address: address.clone(),
                    failures: 0,
                    retry_at: Time::ZERO,
                    dialling: None,
                    peer: None,
                }),
            }
        }
    }

    /// Connections that the mesh keeps.
    pub fn kept(&self) -> usize {
        self.links.values().filter(|link| link.wanted).count()
    }

    /// Whether a dial to the known addresses of `peer` is in progress.
    pub fn is_dialling(&self, peer: &PeerId) -> bool {
        self.dials.is_dialling(peer)
    }

    /// Pings all connections to `peer`, and closes the unresponsive ones.
    pub fn check(&mut self, peer: PeerId) {
        if let Some(link) = self.links.get(&peer) {
            let connections = link.connections.iter().map(|(_, id)| *id);
            notify_handlers(&mut self.actions, peer, connections, KeepCommand::Check);
        }
    }

    /// Checks the connections to all peers, after a change of the local network.
    pub fn check_all(&mut self) {
        let peers: Vec<PeerId> = self.links.keys().copied().collect();
        for peer in peers {
            self.check(peer);
        }
    }

    /// Expects a dial-back from a server that tests this node's reachability. That connection
    /// serves no other purpose.
    pub fn expect_dial_back(&mut self, server: PeerId) {
        let now = self.clock.now();
        self.testers.retain(|_, since| now - *since < DIAL_BACK_MAX);
        self.testers.insert(server, now);
    }

    /// Ends that expectation after a failed test, so that the server's next connection is kept.
    pub fn forget_dial_back(&mut self, server: PeerId) {
        self.testers.remove(&server);
    }

    /// Schedules an immediate mesh check, for example after new addresses were learned.
    pub fn maintain_now(&mut self) {
        self.check_timer = Delay::new(Duration::ZERO);
    }

    fn maintain_mesh(&mut self) {
        let now = self.clock.now();
        self.dial_anonymous(now);
        let kept = self.kept() + self.dialling.len();
        let wanted = self
            .config
            .mesh_min
            .saturating_sub(kept)
            .min(DIALS_PER_CHECK);
        if wanted == 0 {
            return;
        }
        let free = |peer: &PeerId| {
            !self.links.get(peer).is_some_and(|link| link.wanted) && !self.dialling.contains(peer)
        };
        let candidates = self.book.dialable(now).filter(|(peer, _)| free(peer));
        let (configured, learned): (Vec<_>, Vec<_>) =
            candidates.partition(|(_, configured)| *configured);
        let mut chosen: Vec<PeerId> = configured.into_iter().map(|(peer, _)| *peer).collect();
        chosen.truncate(wanted);
        let more = wanted - chosen.len();
        chosen.extend(
            learned
                .into_iter()
                .map(|(peer, _)| *peer)
                .sample(&mut self.rng, more),
        );
        for peer in chosen {
            self.want(peer);
        }
    }

    fn want(&mut self, peer: PeerId) {
        if let Some(link) = self.links.get_mut(&peer)
            && (link.is_direct() || self.book.is_configured(&peer))
        {
            link.wanted = true;
            keep(&mut self.actions, peer, link);
            return;
        }
        self.dialling.insert(peer);
        self.dials.request(peer);
    }

    fn dial_anonymous(&mut self, now: Time) {
        for entry in &mut self.anonymous {
            let is_connected = entry
                .peer
                .is_some_and(|peer| self.links.contains_key(&peer));
            if is_connected || entry.dialling.is_some() || entry.retry_at > now {
                continue;
            }
            let opts = DialOpts::unknown_peer_id()
                .address(entry.address.clone())
                .build();
            entry.dialling = Some(opts.connection_id());
            self.actions.push_back(ToSwarm::Dial { opts });
        }
    }

    fn on_established(&mut self, peer: PeerId, connection: ConnectionId, end: &ConnectedPoint) {
        self.dials.on_ended(connection);
        // A dial-back carries no Opus traffic, and the peer closes it soon.
        if opus_swarm::is_dial_back(end) {
            return;
        }
        let now = self.clock.now();
        let mut wanted = self.dialling.remove(&peer);
        for entry in &mut self.anonymous {
            if entry.dialling == Some(connection) {
                entry.dialling = None;
                entry.failures = 0;
                // Back off in case the peer keeps closing the connection. The mesh also dials it
                // through the address book.
                entry.retry_at = now + ANONYMOUS_BACKOFF.max;
                entry.peer = Some(peer);
                self.book.add_configured(now, peer, entry.address.clone());
                wanted = true;
            }
        }
        self.book.connected(now, &peer);
        if wanted && end.is_relayed() && !self.book.is_configured(&peer) {
            self.book.set_behind_router(&peer, true);
            self.book.back_off_fully(now, &peer);
            wanted = false;
        }
        let is_punched = self.links.get(&peer).is_some_and(|link| !link.is_direct());
        let kept_max = if is_punched {
            self.config.mesh_min
        } else {
            self.config.mesh_max
        };
        let has_capacity = !end.is_relayed() && self.kept() < kept_max;

        // The peer may have dialled because it lost the existing connections.
        self.check(peer);
        let rank = rank_of(end, self.book.me(), peer);
        let link = self.links.entry(peer).or_default();
        link.connections.push((rank, connection));
        link.connections.sort_unstable();
        link.wanted |= wanted || has_capacity;
        keep(&mut self.actions, peer, link);
    }

    fn on_closed(&mut self, peer: PeerId, connection: ConnectionId) {
        if let Some(link) = self.links.get_mut(&peer) {
            link.connections.retain(|(_, other)| *other != connection);
            if link.connections.is_empty() {
                self.links.remove(&peer);
            } else {
                link.wanted &= link.is_direct() || self.book.is_configured(&peer);
                keep(&mut self.actions, peer, link);
            }
        }
    }

    fn on_dial_failed(&mut self, peer: Option<PeerId>, connection: ConnectionId) {
        let now = self.clock.now();
        for entry in self
            .anonymous
            .iter_mut()
            .filter(|e| e.dialling == Some(connection))
        {
            entry.dialling = None;
            let wait = ANONYMOUS_BACKOFF.nth(entry.failures);
            entry.failures = entry.failures.saturating_add(1);
            entry.retry_at = now + wait;
        }
        let Some(peer) = peer.filter(|_| self.dials.on_ended(connection)) else {
            return;
        };
        self.dialling.remove(&peer);
        // A failed second dial is no evidence against the peer.
        if !self.links.get(&peer).is_some_and(NeighbourState::is_direct) {
            self.book.failed(now, &peer);
        }
    }
}

/// Keeps the connection that messages use, and no other.
fn keep(
    actions: &mut VecDeque<ToSwarm<Infallible, KeepCommand>>,
    peer: PeerId,
    link: &mut NeighbourState,
) {
    let first = link.connections.first().map(|(_, id)| *id);
    let best = first.filter(|_| link.wanted);
    if link.kept == best {
        return;
    }
    let before = std::mem::replace(&mut link.kept, best);
    // A closed connection has no handler to notify.
    let before = before.filter(|id| link.connections.iter().any(|(_, other)| other == id));
    notify_handlers(actions, peer, before.into_iter(), KeepCommand::Keep(false));
    notify_handlers(actions, peer, best.into_iter(), KeepCommand::Keep(true));
}

fn notify_handlers(
    actions: &mut VecDeque<ToSwarm<Infallible, KeepCommand>>,
    peer_id: PeerId,
    connections: impl Iterator<Item = ConnectionId>,
    event: KeepCommand,
) {
    actions.extend(connections.map(|id| ToSwarm::NotifyHandler {
        peer_id,
        handler: NotifyHandler::One(id),
        event,
    }));
}

fn rank_of(end: &ConnectedPoint, me: PeerId, peer: PeerId) -> MeshRank {
    let dialled_by_us = match end {
        // After hole punching both ends dialled; the roles were agreed on beforehand.
        ConnectedPoint::Dialer { role_override, .. } => *role_override == Endpoint::Dialer,
        ConnectedPoint::Listener { .. } => false,
    };
    let is_smaller = opus_swarm::node_id(&me) < opus_swarm::node_id(&peer);
    MeshRank {
        is_relayed: end.is_relayed(),
        is_slowed_by_loss: opus_swarm::is_slowed_by_loss(end),
        is_dialled_by_larger: dialled_by_us != is_smaller,
    }
}

impl NetworkBehaviour for Behaviour {
    type ConnectionHandler = Keep;
    type ToSwarm = Infallible;

    fn handle_established_inbound_connection(
        &mut self,
        _: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        // Deny the dial-back before later behaviours see it, so that no traffic moves to a
        // connection that is about to close.
        if !is_relayed(local)
            && self.links.contains_key(&peer)
            && self.testers.remove(&peer).is_some()
        {
            return Err(ConnectionDenied::new(DialedBack));
        }
        Ok(Keep::default())
    }

    fn handle_pending_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: Option<PeerId>,
        addresses: &[Multiaddr],
        _: Endpoint,
    ) -> Result<Vec<Multiaddr>, ConnectionDenied> {
        self.dials.on_started(id, peer, addresses);
        Ok(peer.map_or_default(|peer| self.book.addresses_to_dial(&peer)))
    }

    fn handle_established_outbound_connection(
        &mut self,
        _: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        Ok(Keep::default())
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "FromSwarm is non-exhaustive; only connections and dials concern this behaviour"
    )]
    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        match event {
            FromSwarm::ConnectionEstablished(up) => {
                self.on_established(up.peer_id, up.connection_id, up.endpoint);
            }
            FromSwarm::ConnectionClosed(down) => self.on_closed(down.peer_id, down.connection_id),
            FromSwarm::DialFailure(failed) => {
                self.on_dial_failed(failed.peer_id, failed.connection_id);
            }
            _ => {}
        }
    }

    fn on_connection_handler_event(
        &mut self,
        peer_id: PeerId,
        connection: ConnectionId,
        Unresponsive: THandlerOutEvent<Self>,
    ) {
        tracing::debug!(%peer_id, %connection, "ping failed; closing the connection");
        self.actions.push_back(ToSwarm::CloseConnection {
            peer_id,
            connection: CloseConnection::One(connection),
        });
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ToSwarm<Infallible, THandlerInEvent<Self>>> {
        loop {
            if let Some(action) = self.actions.pop_front() {
                return Poll::Ready(action);
            }
            if let Some(opts) = self.dials.poll(|peer| self.dialling.contains(peer)) {
                return Poll::Ready(ToSwarm::Dial { opts });
            }
            match self.check_timer.poll_unpin(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(()) => {
                    self.check_timer = Delay::new(self.config.interval);
                    self.maintain_mesh();
                }
            }
        }
    }
}
