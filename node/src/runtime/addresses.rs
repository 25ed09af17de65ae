//! This node's own addresses: which others can dial, which are told, and what follows from that.
//!
//! An address is confirmed when servers have reached this node there ([`super::Reachability`]).
//! While there is one, the node relays circuits for others and serves Kademlia. Others are told
//! confirmed addresses first, then circuits. Private addresses are told in a network without public
//! ones only: every home has the same.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use libp2p::{Multiaddr, PeerId, autonat, kad, multiaddr::Protocol, relay};
use opus_core::{NodeId, Time};

use super::{Core, place, reach::Scene, told::Level};
use crate::net::{
    addr::{self, Policy, Reach, block_of, ip_of, is_global, is_relayed, own_subnets, reach_of},
    datagrams::Datagrams,
};

/// Time between two looks at the own addresses and reservations.
pub(super) const LOOK: Duration = Duration::from_secs(1);
/// All connections are checked at most this often.
const CHECK_PAUSE: Duration = Duration::from_secs(5);

/// What the connections show of the network around this node.
#[derive(Debug)]
pub(super) struct Surroundings {
    /// No peer is connected over a public address.
    pub(super) is_secluded: bool,
    /// When all connections were last checked.
    checked_at: Option<Time>,
}

impl Default for Surroundings {
    fn default() -> Self {
        Self {
            is_secluded: true,
            checked_at: None,
        }
    }
}

impl Core {
    /// Follows what has changed of this node's reachability.
    pub(super) fn look_at_addresses(&mut self) {
        self.forget_lost_addresses();
        self.settle_reach();
        self.look_at_circuits();
        let now = self.now();
        self.behaviour().links.twins.tick(now);
    }

    pub(super) fn on_autonat(&mut self, event: autonat::v1::Event) {
        use autonat::v1::{Event, InboundProbeEvent, OutboundProbeError, OutboundProbeEvent};
        match event {
            Event::OutboundProbe(OutboundProbeEvent::Request { peer, .. }) => {
                self.behaviour().links.peers.expect_dial_back(peer);
            }
            Event::OutboundProbe(OutboundProbeEvent::Response { peer, address, .. }) => {
                self.on_dialled_back(peer, Some(address));
            }
            Event::OutboundProbe(OutboundProbeEvent::Error {
                peer: Some(peer),
                // Other errors say nothing about this node.
                error: OutboundProbeError::Response(autonat::v1::ResponseError::DialError),
                ..
            }) => self.on_dialled_back(peer, None),
            Event::InboundProbe(
                InboundProbeEvent::Request { .. }
                | InboundProbeEvent::Response { .. }
                | InboundProbeEvent::Error { .. },
            )
            | Event::OutboundProbe(OutboundProbeEvent::Error { .. })
            | Event::StatusChanged { .. } => {}
        }
    }

    fn on_dialled_back(&mut self, server: PeerId, reached: Option<Multiaddr>) {
        let Some(ip) = self.links.public_ip(&server) else {
            return;
        };
        let observed = self.links.observed();
        tracing::debug!(
            %server, ?reached, ?observed, "a server has tested whether this node is reachable"
        );
        if let Some(at) = &reached
            && !ip_of(at).is_some_and(|ip| is_own(ip, &observed))
        {
            return;
        }
        let most = observed.iter().max_by_key(|(_, peers)| **peers);
        let own_block = most.map(|(ip, _)| block_of(*ip));
        let others = self.links.tester_blocks();
        let others = others.iter().filter(|block| Some(**block) != own_block);
        let scene = Scene {
            own_block,
            other_blocks: others.count(),
        };
        let now = self.now();
        let reached = reached.map(addr::without_peer);
        self.reach
            .answered(now, server, block_of(ip), reached, scene);
        self.settle_reach();
    }

    /// Forgets what was proved of an IP address that no peer observes any more.
    fn forget_lost_addresses(&mut self) {
        let observed = self.links.observed();
        let reached: BTreeSet<IpAddr> = self.reach.reached_at().filter_map(ip_of).collect();
        for ip in reached.iter().filter(|ip| !observed.contains_key(ip)) {
            let listens = self.swarm.listeners().any(|at| ip_of(at) == Some(*ip));
            if !listens && observed.keys().any(|other| other.is_ipv4() == ip.is_ipv4()) {
                self.reach.forget(*ip);
            }
        }
    }

    /// Takes the result of the tests into force: confirmed addresses, and what this node does for
    /// others.
    fn settle_reach(&mut self) {
        if !self.options.autonat_client {
            return;
        }
        let is_public = self.reach.is_public(self.clock.now()) == Some(true);
        let wanted = if is_public {
            self.public_addresses()
        } else {
            BTreeSet::new()
        };
        let direct = self.swarm.external_addresses().filter(|at| !is_relayed(at));
        let before: BTreeSet<Multiaddr> = direct.cloned().collect();
        for address in before.difference(&wanted) {
            self.swarm.remove_external_address(address);
        }
        for address in wanted.difference(&before) {
            self.swarm.add_external_address(address.clone());
        }
        if wanted != before {
            self.serve_others();
            self.refresh_hint();
        }
        self.tell_tree_reach();
    }

    /// Where strangers can dial this node: its listeners' ports, at each IP address at which a
    /// server has reached one of them.
    fn public_addresses(&self) -> BTreeSet<Multiaddr> {
        let reached: BTreeSet<IpAddr> = self.reach.reached_at().filter_map(ip_of).collect();
        let listeners = self.swarm.listeners().filter(|at| !is_relayed(at));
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

    /// Relays circuits and keeps records for others, or ceases to.
    pub(super) fn serve_others(&mut self) {
        if !self.options.autonat_client {
            return;
        }
        let is_public = self.reach.is_public(self.clock.now()) == Some(true);
        let relays = is_public && self.limited.relays_circuits;
        let decides = self.options.kademlia == Some(None);
        let reach = &mut self.swarm.behaviour_mut().reach;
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

    pub(super) fn on_listening(&mut self, address: &Multiaddr, up: bool) {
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
        self.tellers
            .tell(level, "reach", format!("{what} {address}"));
        if !is_relayed(address) {
            // A cable, a radio network or a provider's address has changed: what went over the old
            // one is dead, and what failed there may work here.
            self.check_connections();
            let peers = &mut self.behaviour().links.peers;
            peers.book.forgive();
            peers.hurry();
            let has = |ip: &IpAddr| self.swarm.listeners().any(|at| ip_of(at) == Some(*ip));
            if let Some(lost) = ip_of(address).filter(|ip| !up && !has(ip)) {
                self.reach.forget(lost);
                self.settle_reach();
            }
        }
        self.refresh_policy();
        self.refresh_hint();
    }

    /// A peer does not answer: its connection may be dead. If it is the agent of this node's
    /// cluster, others may be too.
    pub(super) fn on_unresponsive(&mut self, peer: NodeId) {
        let leads_us = self
            .dicast()
            .leaf()
            .is_some_and(|(view, _)| view.agent.id == peer);
        if leads_us {
            self.check_connections();
        } else {
            let peer = opus_swarm::peer_id(&peer);
            self.behaviour().links.peers.check(peer);
        }
    }

    fn check_connections(&mut self) {
        let now = self.now();
        if self
            .around
            .checked_at
            .is_none_or(|at| now - at >= CHECK_PAUSE)
        {
            self.around.checked_at = Some(now);
            self.behaviour().links.peers.check_all();
        }
    }

    /// A node whose listeners are all on loopback speaks to loopback only; a home node to its own
    /// subnets. Written policies stay.
    fn refresh_policy(&mut self) {
        let listeners = self.swarm.listeners().filter(|at| !is_relayed(at));
        let listening: Vec<&Multiaddr> = listeners.collect();
        let loopback = |address: &&Multiaddr| reach_of(address) == Some(Reach::Loopback);
        let policy = match self.guard.policy() {
            Policy::Any => return,
            _ if !listening.is_empty() && listening.iter().all(loopback) => Policy::LoopbackOnly,
            _ if self.options.home => Policy::GlobalAndOwn(own_subnets()),
            Policy::LoopbackOnly | Policy::GlobalAndOwn(_) | Policy::GlobalOnly => {
                Policy::GlobalOnly
            }
        };
        self.guard.set_policy(policy.clone());
        self.behaviour().links.peers.book.set_policy(policy);
    }

    /// Whether there are public addresses around: then private ones from hints lead elsewhere.
    pub(super) fn refresh_seclusion(&mut self) {
        let is_secluded = self.links.public_ips().next().is_none();
        let book = &mut self.behaviour().links.peers.book;
        book.set_secluded(is_secluded);
        if std::mem::replace(&mut self.around.is_secluded, is_secluded) != is_secluded {
            self.refresh_hint();
        }
    }

    /// Where others can dial this node, the best first. Listeners only if nothing better is known,
    /// and private ones only where all nodes share the network.
    fn told_addresses(&self) -> Vec<Multiaddr> {
        let external = self.swarm.external_addresses().filter(|at| !is_relayed(at));
        let mut addresses: Vec<Multiaddr> = external.cloned().collect();
        addresses.sort_by_key(|at| (ip_of(at).map(|ip| ip.is_ipv6()), at.clone()));
        addresses.extend(self.circuit_addresses());
        if addresses.is_empty() {
            let judged = self.guard.policy() != Policy::Any && !self.around.is_secluded;
            let listeners = self.swarm.listeners().filter(|at| !is_relayed(at));
            let told = listeners.filter(|at| !judged || is_global(at));
            addresses.extend(told.cloned());
            addresses.sort_by_key(|address| match reach_of(address) {
                Some(Reach::Global) => 0,
                Some(Reach::Private) => 1,
                Some(Reach::Loopback | Reach::Memory) => 2,
                None => 3,
            });
        }
        addresses
    }

    /// Tells the machines where this node may be reached.
    pub(super) fn refresh_hint(&mut self) {
        let addresses = self.told_addresses();
        self.reach.is_relayed = !self.circuit_addresses().is_empty();
        let provider = self.prices.in_force.provider.as_deref();
        let hints = opus_probe::Command::Hints(place::hints(&addresses, provider));
        self.behaviour().opus.probe.command(hints);
        let port = self.datagrams.as_ref().map(Datagrams::port);
        let hint = addr::hint_of(&addresses, port);
        if hint == self.tree.hint {
            return;
        }
        self.tell_tree_hint(hint.clone());
        self.behaviour()
            .opus
            .site
            .command(opus_site::Command::Hint(hint));
    }

    /// Where this node listens, each address ending in `/p2p/ID`.
    pub fn listening(&self) -> Vec<Multiaddr> {
        let me = self.peer_id();
        let full =
            |address: &Multiaddr| addr::without_peer(address.clone()).with(Protocol::P2p(me));
        self.swarm.listeners().map(full).collect()
    }

    /// Where others may reach this node, each address ending in `/p2p/ID`: first where strangers
    /// have dialled it, then its listeners.
    pub fn addresses(&self) -> Vec<Multiaddr> {
        let me = Protocol::P2p(self.peer_id());
        let proven = self.proven_addresses().unwrap_or_default().into_iter();
        let mut addresses: Vec<_> = proven
            .map(|address| addr::without_peer(address).with(me.clone()))
            .collect();
        for address in self.listening() {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    /// `yes`, `no`, `relayed` or `unknown`.
    pub fn reach(&self) -> &'static str {
        self.reach.word(self.clock.now())
    }

    /// Addresses at which strangers can dial this node, for its next start; `None` until that is
    /// known.
    pub fn proven_addresses(&self) -> Option<Vec<Multiaddr>> {
        let is_public = self.reach.is_public(self.clock.now())?;
        let external = self.swarm.external_addresses();
        let proven = external.filter(|at| is_public && !is_relayed(at));
        let mut proven: Vec<Multiaddr> = proven.cloned().collect();
        proven.sort_unstable();
        Some(proven)
    }

    /// What [`Core::proven_addresses`] said a few minutes ago, in the last run of this node.
    pub fn restore_reach(&mut self, addresses: Vec<Multiaddr>) {
        let now = self.now();
        self.reach.restore(now, addresses);
        self.look_at_addresses();
    }
}

/// Whether `ip` is an address of this node: two peers observe it, or one if no more observe any
/// address of that family. A server may name any address in its answer.
fn is_own(ip: IpAddr, observed: &BTreeMap<IpAddr, usize>) -> bool {
    let family = observed
        .iter()
        .filter(|(other, _)| other.is_ipv4() == ip.is_ipv4());
    let observers: usize = family.map(|(_, peers)| *peers).sum();
    let peers = observed.get(&ip).copied().unwrap_or(0);
    peers > 0 && peers >= observers.min(2)
}
