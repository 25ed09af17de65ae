//! The connections, substreams and dials that [`opus_tunnel::Paths`] and [`PeerPath`] request.
//!
//! These dials ignore the address book's backoff and overlap each other, because a dial that began
//! during an outage may not notice its end for ten seconds.

use std::{collections::BTreeMap, time::Duration};

use libp2p::{
    Multiaddr, PeerId,
    core::{ConnectedPoint, Endpoint},
    multiaddr::Protocol,
    swarm::{
        ConnectionId, DialError,
        dial_opts::{DialOpts, PeerCondition},
    },
};
use opus_congestion::is_distant;
use opus_core::{Bucket, Contact, NodeId, OverlayId, Time};
use opus_swarm::{
    frames::is_quic,
    peer_id,
    streams::{self, Inbound, Requested},
};
use opus_transport::net::addr::{ip_of, is_relayed, relay_of, twin_of, without_peer};
use opus_tunnel::{Carrier, Connection, PathAction, PathOutlook, PeerPath, Slot};

pub use self::needs::{LinkPath, LinkProtocol};
use super::{addresses::Addresses, bootstrap::innermost, ctx::RuntimeCtx};

mod needs;
mod quality;

/// Minimum interval between two dials of one kind to one peer.
const DIAL_INTERVAL: Duration = Duration::from_secs(2);
/// The same for lookups in Kademlia, and the lifetime of all entries.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);
/// Dials of all searches per second, and at once. They leave two thirds of the pending dials free.
const DIALS_PER_S: u32 = 3;
const DIALS_BURST: u32 = 12;
/// Relays through which a peer is dialled: its own, and then others, to which it may have moved.
const RELAYS_MAX: usize = 6;
/// Circuits to one peer from which no further one is dialled.
const CIRCUITS_MAX: usize = 4;
/// Time for which a full relay is reported.
const REPORT_TIME: Duration = Duration::from_secs(60);

/// The recent attempts to reach peers.
#[derive(Debug)]
pub(super) struct Redials {
    /// A few entries for each tunnel without a path.
    last: BTreeMap<(PeerId, RedialStep), Time>,
    /// Bounded by the hosts of stores, the members of groups, the gateways, plans and pings.
    needed: BTreeMap<NodeId, PeerPath>,
    dials: Bucket,
    /// The last peer to which a relay has denied a circuit.
    relay_full: Option<(PeerId, Time)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RedialStep {
    Introduce,
    Direct,
    Circuit,
    Add,
    Lookup,
    Refusal,
}

/// Operations on the paths of tunnels, with the parts of the event loop that they need.
#[expect(missing_debug_implementations, reason = "borrows the whole event loop")]
pub struct PathControl<'a> {
    redials: &'a mut Redials,
    ctx: &'a mut RuntimeCtx,
    addresses: &'a mut Addresses,
}

/// The inputs of [`opus_tunnel::Paths::poll`].
pub(crate) struct PathView {
    pub(crate) connections: Vec<Connection<ConnectionId>>,
    pub(crate) refused_at: Option<Time>,
    pub(crate) outlook: PathOutlook,
}

impl Redials {
    pub(super) fn new() -> Self {
        Self {
            last: BTreeMap::new(),
            needed: BTreeMap::new(),
            dials: Bucket::new(DIALS_PER_S, DIALS_BURST),
            relay_full: None,
        }
    }

    pub(super) const fn control<'a>(
        &'a mut self,
        ctx: &'a mut RuntimeCtx,
        addresses: &'a mut Addresses,
    ) -> PathControl<'a> {
        PathControl {
            redials: self,
            ctx,
            addresses,
        }
    }

    /// Records that all ports of a wanted peer are closed, or that its relay is full.
    pub(super) fn on_dial_failed(&mut self, now: Time, peer: Option<PeerId>, error: &DialError) {
        let (Some(peer), DialError::Transport(errors)) = (peer, error) else {
            return;
        };
        if self.last.contains_key(&(peer, RedialStep::Direct))
            && errors
                .iter()
                .all(|(at, error)| !is_relayed(at) && has_cause(error, "connection refused"))
        {
            self.last.insert((peer, RedialStep::Refusal), now);
        }
        if self.last.contains_key(&(peer, RedialStep::Circuit))
            && errors
                .iter()
                .any(|(_, error)| has_cause(error, "resource limit"))
        {
            self.relay_full = Some((peer, now));
        }
    }

    pub(super) fn expire(&mut self, now: Time) {
        self.last.retain(|_, at| now.since(*at) < LOOKUP_INTERVAL);
        self.needed.retain(|_, path| !path.is_unused(now));
        self.relay_full
            .take_if(|(_, at)| now.since(*at) >= REPORT_TIME);
    }

    /// Records a step, unless it is too early for it.
    fn begin(&mut self, now: Time, peer: PeerId, step: RedialStep) -> bool {
        let last = self.last.get(&(peer, step));
        let is_due = last
            .is_none_or(|&at| step != RedialStep::Lookup && now.since(at) >= DIAL_INTERVAL)
            && (step == RedialStep::Introduce || self.dials.take(now));
        if is_due {
            self.last.insert((peer, step), now);
        }
        is_due
    }
}

impl PathControl<'_> {
    /// Takes the receiver of the tunnels' inbound substreams; `None` after the first call.
    pub(crate) fn take_inbound(&mut self) -> Option<Inbound> {
        self.ctx.behaviour().opus.tunnels.inbound()
    }

    /// Connects to a replica's node for a new client. Both nodes dial, since one may be at home.
    pub(crate) fn introduce(&mut self, to: &Contact, service: OverlayId) {
        if !self
            .redials
            .begin(self.ctx.now(), peer_id(&to.id), RedialStep::Introduce)
        {
            return;
        }
        self.ctx.prepare_dial(to);
        if self.is_direct(to.id) {
            return;
        }

        self.ctx.behaviour().opus.tunnels.dial(to.id);
        // Between two homes, a dial back would only open a second circuit.
        if !to.is_behind_router() || self.ctx.hint.router().is_none() {
            self.ctx.site_command(opus_site::Command::DialBack {
                overlay: service,
                replica: to.id,
            });
        }
    }

    /// Takes the receiver of inbound surveys; `None` after the first call.
    pub(crate) fn take_surveys(&mut self) -> Option<Inbound> {
        self.ctx.behaviour().opus.survey.inbound()
    }

    /// Takes the receiver of other gateways' reports; `None` after the first call.
    pub(crate) fn take_gateway_reports(&mut self) -> Option<Inbound> {
        self.ctx.behaviour().opus.gateways.inbound()
    }

    /// Takes the receiver of other nodes' links to the stores; `None` after the first call.
    pub(crate) fn take_store_links(&mut self) -> Option<Inbound> {
        self.ctx.behaviour().opus.state.inbound()
    }

    /// Closes the dead connections to `peer`, and to the relays that lead to it.
    pub(crate) fn check(&mut self, peer: NodeId) {
        let relays = self.relays_of(peer).into_iter().map(|(relay, _)| relay);
        for other in relays.chain([peer_id(&peer)]) {
            self.ctx.behaviour().links.peers.check(other);
        }
    }

    /// Carries out `actions`, and returns the substreams that are opening.
    pub(crate) fn apply(
        &mut self,
        peer: NodeId,
        actions: Vec<PathAction<ConnectionId>>,
    ) -> Vec<(Slot, Connection<ConnectionId>, Requested)> {
        let mut opening = Vec::new();
        for action in actions {
            match action {
                PathAction::Open(slot, on) => {
                    let streams = &mut self.ctx.behaviour().opus.tunnels;
                    opening.push((slot, on, streams.open_on(peer, on.id)));
                }
                PathAction::Search => self.search(peer),
                PathAction::Punch(used) => self.punch(peer, Some(used)),
                PathAction::Reserve => self.addresses.reserve_for_detour(self.ctx, peer_id(&peer)),
                PathAction::Detour => self.add_circuit(peer),
                PathAction::CloseLossy => self.close_lossy_circuits(peer),
                PathAction::Add(carrier) => self.add(peer, carrier),
                PathAction::Check => self.check(peer),
            }
        }
        opening
    }

    pub(crate) fn view(&self, peer: NodeId) -> PathView {
        let connections = self
            .streams()
            .connections(peer)
            .map(|(id, end)| Connection {
                id,
                carrier: self.carrier_of(peer, end),
            });
        PathView {
            connections: connections.collect(),
            outlook: self.outlook(peer),
            refused_at: self
                .redials
                .last
                .get(&(peer_id(&peer), RedialStep::Refusal))
                .copied(),
        }
    }

    /// A wanted peer that has no connection because its relay is full.
    pub fn behind_full_relay(&self) -> Option<PeerId> {
        let (peer, _) = self.redials.relay_full?;
        (!self.ctx.peers.has(&peer)).then_some(peer)
    }

    /// The cause and the fix, if this node has no connection to any of `nodes`.
    pub fn obstacle(&self, nodes: &[NodeId]) -> Option<(String, &'static str)> {
        let peers: Vec<PeerId> = nodes.iter().map(peer_id).collect();
        if nodes.contains(&self.ctx.me) || peers.iter().any(|it| self.ctx.peers.has(it)) {
            return None;
        }
        if let Some(peer) = self.behind_full_relay().filter(|it| peers.contains(it)) {
            return Some(full_relay(peer));
        }
        let cause = format!("there is no path to {}", peers.first()?);
        Some((
            cause,
            "run `opus-node doctor` at both nodes; two homes also need a public node",
        ))
    }

    pub fn is_connected(&self, peer: NodeId) -> bool {
        self.streams().connections(peer).next().is_some()
    }

    pub(crate) fn is_direct(&self, peer: NodeId) -> bool {
        self.streams().reaches(peer)
    }

    /// Dials `peer` in all ways that are due, and looks it up.
    fn search(&mut self, peer: NodeId) {
        self.dial_peer(peer);
        for (relay, circuit) in self.relays_of(peer) {
            if !self.ctx.peers.has(&relay) {
                let parts = circuit
                    .iter()
                    .take_while(|it| !matches!(it, Protocol::P2p(_)));
                let mut addresses = self.direct_addresses(relay);
                addresses.push(parts.collect());
                self.dial(relay, RedialStep::Direct, addresses, Endpoint::Dialer);
            }
        }
        if self
            .redials
            .begin(self.ctx.now(), peer_id(&peer), RedialStep::Lookup)
        {
            self.ctx.find_peers_near(peer_id(&peer));
        }
    }

    /// libp2p punches only on a new circuit. It replaces the last attempt's circuit.
    fn punch(&mut self, peer: NodeId, used: Option<ConnectionId>) {
        let spares = self.streams().connections(peer).skip(1);
        let own =
            spares.filter(|&(id, end)| end.is_relayed() && end.is_dialer() && Some(id) != used);
        if let Some((last, _)) = own.last() {
            self.ctx.swarm.close_connection(last);
        }
        self.dial_peer(peer);
    }

    /// Dials the peer directly, and through the relays that are connected.
    fn dial_peer(&mut self, peer: NodeId) {
        let id = peer_id(&peer);
        self.dial(
            id,
            RedialStep::Direct,
            self.direct_addresses(id),
            Endpoint::Dialer,
        );

        // The dial of a new client may wait in line at the relay, where another would not pass it.
        let is_in_line = self.redials.last.contains_key(&(id, RedialStep::Introduce))
            && self.ctx.behaviour().links.peers.is_dialling(&id);
        let ends = self.streams().connections(peer);
        if !is_in_line && ends.filter(|(_, end)| end.is_relayed()).count() < CIRCUITS_MAX {
            let mut relays = self.relays_of(peer);
            relays.retain(|(relay, _)| self.ctx.peers.has(relay));
            let circuits = relays.into_iter().map(|(_, circuit)| circuit).collect();
            self.dial(id, RedialStep::Circuit, circuits, Endpoint::Dialer);
        }
    }

    /// Repeats the dial of the best connection with another transport.
    ///
    /// After hole punching both nodes have dialled, so they punch a second hole.
    fn add(&mut self, peer: NodeId, carrier: Carrier) {
        let best = self
            .streams()
            .connections(peer)
            .next()
            .map(|(_, end)| end.clone());
        let Some(ConnectedPoint::Dialer {
            address,
            role_override,
            ..
        }) = best
        else {
            return;
        };
        let address = without_peer(address);
        let mut addresses = self.direct_addresses(peer_id(&peer));
        if !addresses.contains(&address) {
            addresses.extend(twin_of(&address));
        }
        addresses.retain(|it| is_quic(it) == carrier.is_quic());
        if ip_of(&address).is_some() {
            addresses.retain(|it| ip_of(it) == ip_of(&address));
        }

        // Two dials over QUIC make two connections, which both ends must rank alike.
        let role = if carrier.is_quic() {
            Endpoint::Dialer
        } else {
            role_override
        };
        if !self.ctx.guard.traffic().is_narrow() {
            self.dial(peer_id(&peer), RedialStep::Add, addresses, role);
        }
    }

    fn dial(&mut self, peer: PeerId, step: RedialStep, addresses: Vec<Multiaddr>, role: Endpoint) {
        if addresses.is_empty() || !self.redials.begin(self.ctx.now(), peer, step) {
            return;
        }
        let mut opts = DialOpts::peer_id(peer)
            .condition(PeerCondition::Always)
            .addresses(addresses);
        if role == Endpoint::Listener {
            opts = opts.override_role();
        }
        if let Err(error) = self.ctx.swarm.dial(opts.build()) {
            tracing::debug!(%peer, %error, "failed to dial a needed peer");
        }
    }

    /// The relays that may lead to `peer`, each with the address of its circuit.
    fn relays_of(&self, peer: NodeId) -> Vec<(PeerId, Multiaddr)> {
        let peer = peer_id(&peer);
        let guesses = self
            .ctx
            .nearest_relays()
            .into_iter()
            .filter_map(|(relay, ..)| {
                let address = self.direct_addresses(relay).into_iter().next()?;
                Some(
                    address
                        .with(Protocol::P2p(relay))
                        .with(Protocol::P2pCircuit),
                )
            });
        let mut relays = Vec::new();
        for circuit in self.ctx.book().addresses(&peer).into_iter().chain(guesses) {
            let is_new = |it: &PeerId| *it != peer && relays.iter().all(|(other, _)| other != it);
            let relay = relay_of(&circuit).filter(is_new);
            relays.extend(relay.map(|relay| (relay, circuit)));
            if relays.len() == RELAYS_MAX {
                break;
            }
        }
        relays
    }

    fn direct_addresses(&self, peer: PeerId) -> Vec<Multiaddr> {
        let mut addresses = self.ctx.book().addresses(&peer);
        addresses.retain(|address| !is_relayed(address));
        addresses
    }

    fn carrier_of(&self, peer: NodeId, end: &ConnectedPoint) -> Carrier {
        let address = end.get_remote_address();
        let is_loopback = ip_of(address).is_some_and(|ip| ip.is_loopback());

        if end.is_relayed() {
            Carrier::Circuit
        } else if is_quic(address) {
            match self
                .ctx
                .guard
                .traffic()
                .quic_paths()
                .towards(peer_id(&peer))
            {
                Some(path) if (is_distant(path.rtt_min) || path.was_lossy) && !is_loopback => {
                    Carrier::Quic
                }
                Some(_) | None => Carrier::LocalQuic,
            }
        } else if is_loopback {
            Carrier::Loopback
        } else {
            Carrier::Tcp
        }
    }

    fn streams(&self) -> &streams::Behaviour {
        &self.ctx.swarm.behaviour().opus.tunnels
    }
}

/// The relay of a circuit.
fn relay_at(end: &ConnectedPoint) -> Option<PeerId> {
    match end {
        ConnectedPoint::Dialer { address, .. } => relay_of(address),
        ConnectedPoint::Listener { local_addr, .. } => relay_of(local_addr),
    }
}

/// The cause and the fix for a peer behind a full relay.
pub fn full_relay(peer: PeerId) -> (String, &'static str) {
    let cause = format!("there is no path to {peer}, because its circuit relay is full");
    (
        cause,
        "run `opus-node status` at the public node, or forward the node's port at a router",
    )
}

/// The transports hide an error's kind behind several layers, which leaves only its text.
fn has_cause(error: &dyn std::error::Error, text: &str) -> bool {
    innermost(error).to_lowercase().contains(text)
}
