//! The addresses of this node: which are reachable, which it advertises, and the roles that follow.
//!
//! An address is confirmed once `AutoNAT` servers have reached the node there ([`Stacks`]). A
//! node with a confirmed address relays circuits and is a Kademlia server. It advertises confirmed
//! addresses first, then circuits. It advertises private addresses only in a network without public
//! ones, because all homes use the same ranges.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use libp2p::{
    Multiaddr, PeerId, autonat, core::transport::ListenerId, kad, multiaddr::Protocol, relay,
};
use opus_core::{HomeRouter, NodeId, Rng, Time};
use opus_dicast::Command;
use opus_transport::net::{
    addr::{self, Policy, Reach, ip_of, is_global, is_relayed, own_subnets, reach_of},
    datagrams::Datagrams,
};
use tokio::sync::watch;

pub use self::reachability::Reachability;
use self::{
    circuits::Circuits, detours::DetourReservations, mappings::PortMapper, stacks::Stacks,
    testers::Testers,
};
use super::{ctx::RuntimeCtx, event_log::Level};

mod circuits;
mod detours;
mod mappings;
mod reachability;
mod stacks;
mod swarm;
mod testers;
mod topology;

/// Interval between updates of the addresses and reservations.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between liveness checks of all connections.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(5);

/// The reachability of this node, and the addresses that it advertises.
#[derive(Debug)]
pub(super) struct Addresses {
    reach: Stacks,
    /// Whether this node is reachable through a relay.
    is_relayed: bool,
    testers: Testers,
    mapper: Option<PortMapper>,
    circuits: Circuits,
    detours: DetourReservations,
    /// When all connections were last checked.
    checked_at: Option<Time>,
    /// Whether the owner's policy and limits allow new circuits for others.
    relays_circuits: bool,
    /// The public addresses according to the latest verdict.
    proven: watch::Sender<Option<Vec<Multiaddr>>>,
}

impl Addresses {
    pub(super) fn new(mut rng: Rng) -> Self {
        Self {
            reach: Stacks::default(),
            is_relayed: false,
            testers: Testers::new(rand::SeedableRng::from_rng(&mut rng)),
            mapper: None,
            circuits: Circuits::new(rng),
            detours: DetourReservations::default(),
            checked_at: None,
            relays_circuits: true,
            proven: watch::Sender::default(),
        }
    }

    /// Applies changes of this node's reachability.
    pub(super) fn poll(&mut self, ctx: &mut RuntimeCtx) {
        if ctx.options.upnp
            && !ctx.draining
            && self.mapper.get_or_insert_with(PortMapper::start).poll(ctx)
        {
            self.reach.retest(ctx.now());
            self.refresh_hint(ctx);
        }
        self.forget_lost_addresses(ctx);
        if ctx.options.autonat_client {
            let mapped = self.mapper.iter().flat_map(PortMapper::external).cloned();
            self.testers.poll(ctx, &mut self.reach, mapped);
        }
        self.apply_reachability(ctx);
        self.poll_circuits(ctx);
        self.publish_proven(ctx);
        let now = ctx.now();
        ctx.behaviour().links.twins.tick(now);
    }

    pub(super) fn on_autonat(&mut self, ctx: &mut RuntimeCtx, event: autonat::v1::Event) {
        if let autonat::v1::Event::OutboundProbe(event) = event
            && testers::on_probe(ctx, &mut self.reach, event)
        {
            self.apply_reachability(ctx);
        }
    }

    /// Begins to remove the port mappings.
    pub(super) fn drain(&mut self) {
        if let Some(mapper) = &mut self.mapper {
            mapper.stop();
        }
    }

    pub(super) fn is_drained(&self) -> bool {
        self.mapper.as_ref().is_none_or(PortMapper::has_stopped)
    }

    pub(super) fn on_listening(&mut self, ctx: &mut RuntimeCtx, address: &Multiaddr, up: bool) {
        // Each container that starts or stops changes such an address.
        if is_undiallable(address) {
            return;
        }
        let what = if up {
            "listening on"
        } else {
            "no longer listening on"
        };
        let level = if is_relayed(address) {
            Level::Debug
        } else {
            Level::Info
        };
        ctx.log.record(level, "reach", format!("{what} {address}"));
        if !is_relayed(address) {
            // The network interface or the provider's address has changed. Connections over the old
            // one are dead, and dials that failed there may succeed now.
            self.check_connections(ctx);
            let peers = &mut ctx.behaviour().links.peers;
            peers.book.reset_backoffs();
            peers.maintain_now();
            self.reach.retest(ctx.now());
            let has = |ip: &IpAddr| ctx.swarm.listeners().any(|at| ip_of(at) == Some(*ip));
            if let Some(lost) = ip_of(address).filter(|ip| !up && !has(ip)) {
                self.reach.forget(ctx.now(), lost);
                self.apply_reachability(ctx);
            }
        }
        refresh_policy(ctx);
        self.refresh_hint(ctx);
    }

    /// Checks the connection to an unresponsive peer. If the peer is the agent of this node's
    /// cluster, checks all connections, because they may be dead too.
    pub(super) fn on_unresponsive(&mut self, ctx: &mut RuntimeCtx, peer: NodeId) {
        let is_our_agent = ctx
            .dicast()
            .leaf()
            .is_some_and(|(view, _)| view.agent.id == peer);
        if is_our_agent {
            self.check_connections(ctx);
        } else {
            let peer = opus_swarm::peer_id(&peer);
            ctx.behaviour().links.peers.check(peer);
        }
    }

    /// Replaces the reservation of a closed listener, if it had one.
    pub(super) fn on_reservation_ended(
        &mut self,
        ctx: &mut RuntimeCtx,
        listener: ListenerId,
        was_held: bool,
    ) {
        self.detours.on_listener_closed(ctx.now(), listener);
        if self.circuits.on_listener_closed(ctx, listener, was_held) {
            self.poll_circuits(ctx);
        }
    }

    /// Makes this node reachable for `peer` through further relays, for a while.
    pub(super) fn reserve_for_detour(&mut self, ctx: &mut RuntimeCtx, peer: PeerId) {
        if ctx.options.relay_client && !ctx.draining {
            let mut relays = circuits::connected_relays(ctx);
            relays.retain(|relay| {
                relay.peer != peer && !self.circuits.relays().contains(&relay.peer)
            });

            // If all are lossy, this node's line is the cause, and each may bypass a dead path.
            if !relays.iter().all(|relay| ctx.is_lossy(relay.peer)) {
                relays.retain(|relay| !ctx.is_lossy(relay.peer));
            }

            self.detours.reserve(
                ctx,
                relays
                    .iter()
                    .map(|relay| (relay.peer, relay.circuit_address())),
            );
        }
    }

    /// The relay whose reservation waits for a connection over QUIC.
    pub(super) fn next_relay(&self) -> Option<PeerId> {
        self.circuits.next_relay()
    }

    /// Allows or forbids new circuits for other nodes.
    pub(super) fn allow_circuits(&mut self, ctx: &mut RuntimeCtx, allowed: bool) {
        if std::mem::replace(&mut self.relays_circuits, allowed) != allowed {
            self.update_server_roles(ctx);
        }
    }

    pub(super) fn on_connected(&mut self, ctx: &mut RuntimeCtx) {
        self.circuits.on_connected(ctx.now());
        self.refresh_seclusion(ctx);
    }

    /// Tracks whether any peer has a public address. If one has, private addresses in hints
    /// probably belong to other networks.
    pub(super) fn refresh_seclusion(&mut self, ctx: &mut RuntimeCtx) {
        let has_changed = ctx.peers.update_seclusion();
        let is_secluded = ctx.peers.is_secluded();
        ctx.book_mut().set_secluded(is_secluded);
        if has_changed {
            self.refresh_hint(ctx);
        }
    }

    /// Reports the advertised addresses to the machines.
    pub(super) fn refresh_hint(&mut self, ctx: &mut RuntimeCtx) {
        let addresses = self.advertised_addresses(ctx);
        self.is_relayed = !self.circuits.addresses(ctx).is_empty();
        self.publish_proven(ctx);
        let provider = ctx.prices.in_force.provider.as_deref();
        let hints = opus_probe::Command::Hints(topology::hints(&addresses, provider));
        ctx.behaviour().opus.probe.command(hints);
        let port = ctx.datagrams.as_ref().map(Datagrams::port);
        let hint = addr::own_hint(home_router(ctx, &addresses), &addresses, port);
        if hint == ctx.hint {
            return;
        }
        ctx.hint.clone_from(&hint);
        ctx.dicast_command(Command::Hint(hint.clone()));
        ctx.site_command(opus_site::Command::Hint(hint));
    }

    pub(super) fn restore_reach(&mut self, ctx: &mut RuntimeCtx, addresses: Vec<Multiaddr>) {
        let now = ctx.now();
        self.circuits.was_private = addresses.is_empty();
        self.reach.restore(now, addresses);
        self.poll(ctx);
    }

    pub(super) fn reach(&self, ctx: &RuntimeCtx) -> Reachability {
        Reachability::of(self.reach.is_public(ctx.now()), self.is_relayed)
    }

    pub(super) fn addresses(&self, ctx: &RuntimeCtx) -> Vec<Multiaddr> {
        let me = Protocol::P2p(ctx.peer_id());
        let proven = self.proven_addresses(ctx).unwrap_or_default().into_iter();
        let mut addresses: Vec<_> = proven
            .map(|address| addr::without_peer(address).with(me.clone()))
            .collect();
        for address in listening(ctx) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    pub(super) fn watch_proven(&self) -> watch::Receiver<Option<Vec<Multiaddr>>> {
        self.proven.subscribe()
    }

    fn publish_proven(&self, ctx: &RuntimeCtx) {
        // A router drops the tests without a reply, so a verdict against this node takes a minute.
        let presumed = (self.is_relayed && self.proven.borrow().is_none()).then(Vec::new);
        let proven = self.proven_addresses(ctx).or(presumed);

        if proven.is_some() && *self.proven.borrow() != proven {
            self.proven.send_replace(proven);
        }
    }

    fn proven_addresses(&self, ctx: &RuntimeCtx) -> Option<Vec<Multiaddr>> {
        let is_public = self.reach.is_public(ctx.clock.now())?;
        let external = ctx.swarm.external_addresses();
        let proven = external.filter(|at| is_public && !is_relayed(at));
        let mut proven: Vec<Multiaddr> = proven.cloned().collect();
        proven.sort_unstable();
        Some(proven)
    }

    /// The relays at which this node holds or has requested a reservation.
    pub(super) fn reserved_relays(&self) -> Vec<PeerId> {
        self.circuits.relays()
    }

    /// Discards the test results for IP addresses that no peer observes any more.
    fn forget_lost_addresses(&mut self, ctx: &RuntimeCtx) {
        let observed = ctx.peers.observed();
        let reached: BTreeSet<IpAddr> =
            self.reach.reached_at(ctx.now()).filter_map(ip_of).collect();
        for ip in reached.iter().filter(|ip| !observed.contains_key(ip)) {
            let listens = ctx.swarm.listeners().any(|at| ip_of(at) == Some(*ip));
            if !listens && observed.keys().any(|other| other.is_ipv4() == ip.is_ipv4()) {
                self.reach.forget(ctx.now(), *ip);
            }
        }
    }

    /// Applies the test results to the confirmed addresses and the server roles.
    fn apply_reachability(&mut self, ctx: &mut RuntimeCtx) {
        if !ctx.options.autonat_client {
            return;
        }
        let wanted = self.public_addresses(ctx);
        if swarm::set_external_addresses(ctx, &wanted) {
            self.update_server_roles(ctx);
            self.refresh_hint(ctx);
        }
    }

    /// The public addresses: each listener's port, at each IP address that a server has reached.
    fn public_addresses(&self, ctx: &RuntimeCtx) -> BTreeSet<Multiaddr> {
        let reached: BTreeSet<IpAddr> =
            self.reach.reached_at(ctx.now()).filter_map(ip_of).collect();
        let listeners = ctx.swarm.listeners().filter(|at| !is_relayed(at));
        let listeners: Vec<&Multiaddr> = listeners
            .filter(|at| reach_of(at) != Some(Reach::Loopback))
            .collect();
        let at = |ip: IpAddr, listener: &Multiaddr| {
            let fits = ip_of(listener).is_some_and(|own| own.is_ipv4() == ip.is_ipv4());
            fits.then(|| listener.replace(0, |_| Some(Protocol::from(ip))))
                .flatten()
        };
        let public = reached.into_iter().flat_map(|ip| {
            let addresses = listeners
                .iter()
                .filter_map(move |listener| at(ip, listener));
            addresses.collect::<Vec<_>>()
        });
        public.collect()
    }

    /// Enables or disables the circuit relay and the Kademlia server mode.
    fn update_server_roles(&mut self, ctx: &mut RuntimeCtx) {
        if !ctx.options.autonat_client {
            return;
        }
        let is_public = self.reach.is_public(ctx.clock.now()) == Some(true);
        let relays = is_public && self.relays_circuits;
        let decides = ctx.options.kademlia == Some(None);
        let reach = &mut ctx.swarm.behaviour_mut().reach;
        if let Some(relay) = reach.relay_server.as_mut() {
            relay.set_status(Some(if relays {
                relay::Status::Enable
            } else {
                relay::Status::Disable
            }));
        }
        if let Some(kad) = reach.kad.as_mut().filter(|_| decides) {
            kad.set_mode(Some(if is_public {
                kad::Mode::Server
            } else {
                kad::Mode::Client
            }));
        }
    }

    fn check_connections(&mut self, ctx: &mut RuntimeCtx) {
        let now = ctx.now();
        if self
            .checked_at
            .is_none_or(|at| now - at >= CHECK_INTERVAL_MIN)
        {
            self.checked_at = Some(now);
            ctx.behaviour().links.peers.check_all();
        }
    }

    /// The addresses to advertise, best first. Listen addresses are the last resort, and private
    /// ones are included only if all nodes share a network.
    fn advertised_addresses(&self, ctx: &RuntimeCtx) -> Vec<Multiaddr> {
        let external = ctx.swarm.external_addresses().filter(|at| !is_relayed(at));
        let mut addresses: Vec<Multiaddr> = external.cloned().collect();
        addresses.sort_by_key(|at| (ip_of(at).map(|ip| ip.is_ipv6()), at.clone()));
        // A hint holds two addresses, and peers without IPv6 need a circuit among them.
        let is_v6_only = addresses
            .first()
            .and_then(ip_of)
            .is_some_and(|ip| ip.is_ipv6());
        let position = if is_v6_only { 1 } else { addresses.len() };
        addresses.splice(position..position, self.circuits.addresses(ctx));
        if addresses.is_empty() {
            let public_only = ctx.guard.policy() != Policy::Any && !ctx.peers.is_secluded();
            let listeners = ctx.swarm.listeners().filter(|at| !is_relayed(at));
            let advertised = listeners.filter(|at| !public_only || is_global(at));
            addresses.extend(advertised.filter(|at| !is_undiallable(at)).cloned());
            addresses.sort_by_key(|address| match reach_of(address) {
                Some(Reach::Global) => 0,
                Some(Reach::Private) => 1,
                Some(Reach::Loopback | Reach::Memory) => 2,
                None => 3,
            });
        }
        addresses
    }

    fn poll_circuits(&mut self, ctx: &mut RuntimeCtx) {
        if !ctx.options.relay_client || ctx.draining {
            return;
        }
        let now = ctx.now();
        if self.circuits.expire(ctx) {
            self.refresh_hint(ctx);
        }
        // Many peers have no IPv6.
        let is_public = self.reach.is_public_v4(now).or(self.reach.is_public(now));
        self.detours.expire(ctx);

        // A reservation that is taken over from a detour brings no event.
        let before = self.circuits.addresses(ctx).len();
        self.circuits
            .reserve(ctx, now, is_public, &mut self.detours);
        if self.circuits.addresses(ctx).len() != before {
            self.refresh_hint(ctx);
        }
    }
}

pub(super) fn listening(ctx: &RuntimeCtx) -> Vec<Multiaddr> {
    let me = ctx.peer_id();
    let full = |address: &Multiaddr| addr::without_peer(address.clone()).with(Protocol::P2p(me));
    ctx.swarm.listeners().map(full).collect()
}

/// The router in front of this node, if all its `advertised` addresses are circuits.
fn home_router(ctx: &RuntimeCtx, advertised: &[Multiaddr]) -> Option<HomeRouter> {
    if advertised.is_empty() || !advertised.iter().all(is_relayed) {
        return None;
    }

    let listeners = ctx.swarm.listeners().filter(|address| !is_relayed(address));
    let ports: BTreeSet<u16> = listeners.filter_map(addr::port_of).collect();
    if ctx
        .peers
        .ports_at_relays()
        .any(|port| ports.contains(&port))
    {
        Some(HomeRouter::KeepsPorts)
    } else {
        Some(HomeRouter::ChangesPorts)
    }
}

/// Updates the dial policy. A node that listens only on loopback dials only loopback, and a home
/// node also dials its own subnets. A configured policy is not changed.
fn refresh_policy(ctx: &mut RuntimeCtx) {
    let listeners = ctx.swarm.listeners().filter(|at| !is_relayed(at));
    let listening: Vec<&Multiaddr> = listeners.collect();
    let loopback = |address: &&Multiaddr| reach_of(address) == Some(Reach::Loopback);
    let policy = match ctx.guard.policy() {
        Policy::Any => return,
        _ if !listening.is_empty() && listening.iter().all(loopback) => Policy::LoopbackOnly,
        _ if ctx.options.home => Policy::GlobalAndOwn(own_subnets()),
        Policy::LoopbackOnly | Policy::GlobalAndOwn(_) | Policy::GlobalOnly => Policy::GlobalOnly,
    };
    ctx.guard.set_policy(policy.clone());
    ctx.book_mut().set_policy(policy);
}

fn is_undiallable(address: &Multiaddr) -> bool {
    ip_of(address).is_some_and(|ip| ip.is_ipv6() && addr::is_link_local(ip))
}
