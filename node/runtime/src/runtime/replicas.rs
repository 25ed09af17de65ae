//! The service replicas that run on this node: their ports, their load and their slots.
//!
//! The root of a service sees all replicas at one node as a single entry. The node itself gives
//! each client to the least busy of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Weak},
};

use futures::channel::oneshot;
use libp2p::Stream;
use opus_core::{Contact, OverlayId, Time};
use opus_site::{
    Command,
    routes::{Offers, Port, Serving, split},
};
use opus_swarm::streams::Inbound;

pub use self::{
    addresses::ProbeAddress,
    local::{Accepted, Exposure, NewReplica, ReplicaClient, ReplicaReport, SharedReplica},
};
use self::{
    addresses::{NodeAddresses, listens_at},
    local::LocalReplica,
};
use super::{ctx::RuntimeCtx, leases::Leases};
use crate::tunnel::{Target, Unreached};

pub(super) mod addresses;
mod local;
mod turns;

/// The replicas on this node.
#[derive(Debug, Default)]
pub(super) struct Replicas {
    /// By attachment. Bounded by the site manager's limit on attachments.
    serving: BTreeMap<u32, LocalReplica>,
    /// Replicas that have detached and still have clients, each with its program's connection.
    detached: Vec<(u64, Weak<SharedReplica>)>,
    /// The services whose replicas take new clients, with the ports for their Kademlia records.
    announced: BTreeMap<OverlayId, Vec<Port>>,
    /// Listen addresses of this node's gateways.
    gateways: Vec<SocketAddr>,
    /// Number of times that a replica was chosen.
    turns: u64,
}

/// Operations on the local replicas, with the parts of the event loop that they need.
pub struct ReplicaControl<'a> {
    replicas: &'a mut Replicas,
    ctx: &'a mut RuntimeCtx,
    leases: &'a Leases,
}

/// The replica that a client should try next.
#[derive(Debug)]
pub(crate) struct ReplicaChoice {
    pub(crate) client: ReplicaClient,
    /// The addresses at which it may listen, in the order to try.
    pub(crate) addresses: Vec<SocketAddr>,
    /// Whether no other replica is left to try.
    pub(crate) is_last: bool,
}

/// A port of a replica that refuses connections at some addresses of its node.
#[derive(Debug)]
pub(crate) struct RefusingPort {
    /// The service's full name.
    pub(crate) app: String,
    pub(crate) port: Port,
    pub(crate) addresses: Vec<SocketAddr>,
    /// Whether it accepts at another address, so that tunnels reach it.
    pub(crate) is_reachable: bool,
}

impl Replicas {
    pub(super) const fn control<'a>(
        &'a mut self,
        ctx: &'a mut RuntimeCtx,
        leases: &'a Leases,
    ) -> ReplicaControl<'a> {
        ReplicaControl {
            replicas: self,
            ctx,
            leases,
        }
    }

    /// Removes a replica that has detached. Its clients stay until its program is gone.
    pub(super) fn remove(&mut self, att: u32) {
        self.detached.retain(|(_, it)| it.strong_count() > 0);
        if let Some(local) = self.serving.remove(&att) {
            local.shared.set_ready(false);
            let replica = Arc::downgrade(&local.shared);
            self.detached.push((local.spec.conn, replica));
        }
    }

    /// Stores a report. Returns `false` if the attachment is not a replica of this service.
    pub(super) fn set_report(
        &mut self,
        overlay: OverlayId,
        att: u32,
        report: ReplicaReport,
    ) -> bool {
        let local = self.serving.get_mut(&att);
        let local = local.filter(|local| local.spec.overlay == overlay);
        local.map(|local| local.report = Some(report)).is_some()
    }

    /// Reports the replicas that take new clients to the site manager.
    pub(super) fn announce(&mut self, ctx: &mut RuntimeCtx, leases: &Leases) {
        if self.serving.is_empty() && self.announced.is_empty() {
            return;
        }
        let (now, node, active) = (ctx.now(), NodeAddresses::of(ctx), self.active(leases));
        for &overlay in self.announced.keys().filter(|it| !active.contains_key(it)) {
            let serving = None;
            ctx.site_command(Command::Serving { overlay, serving });
        }
        for (&overlay, replicas) in &active {
            let reports = || replicas.iter().filter_map(|local| local.report(now));
            let rates = reports().map(|report| report.served as f32 / report.period.as_secs_f32());
            let is_leased = replicas.iter().any(|local| local.spec.leased);
            // A single replica needs no level, and each change of a listing is pushed.
            let level = |local: &LocalReplica| local.load_level(now) * u8::from(replicas.len() > 1);
            let levels: Vec<_> = replicas.iter().map(|it| (*it, level(it))).collect();
            let serving = Some(Serving {
                ports: node.ports(replicas),
                listing: node.listing(&levels),
                slots: if is_leased {
                    leases.slots_of(overlay)
                } else {
                    0
                },
                load: mean_load(replicas, now),
                offers: Offers::new(replicas.iter().map(|it| (it.index, it.spec.offer.clone()))),
                served: rates.reduce(|sum, rate| sum + rate),
            });
            ctx.site_command(Command::Serving { overlay, serving });
        }
        let ports = active.iter().map(|(&app, it)| (app, node.ports(it)));
        self.announced = ports.collect();
    }

    pub(super) fn announced(&self) -> BTreeMap<OverlayId, Vec<Port>> {
        self.announced.clone()
    }

    /// The replicas to announce. One that is losing its last slot keeps running without clients.
    fn active(&self, leases: &Leases) -> BTreeMap<OverlayId, Vec<&LocalReplica>> {
        let mut active: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for local in self.serving.values() {
            let spec = &local.spec;
            let has_slots = !spec.leased || leases.slots_of(spec.overlay) > 0;
            let is_untested = matches!(spec.exposure, Exposure::Tested(None));
            if has_slots && !is_untested && local.shared.is_ready() {
                active.entry(spec.overlay).or_default().push(local);
            }
        }
        active
    }

    /// Whether a gateway listens at a TCP address. Connecting there would create a loop.
    fn is_gateway(&self, port: Port, address: SocketAddr) -> bool {
        !port.udp && self.gateways.iter().any(|&it| listens_at(it, address))
    }
}

impl ReplicaControl<'_> {
    /// Adds a replica.
    pub fn insert(&mut self, replica: NewReplica) {
        let others = self.replicas.serving.values();
        let siblings = others.filter(|it| it.spec.overlay == replica.overlay);
        let used: BTreeSet<u8> = siblings.map(|it| it.index).collect();
        let index = (0..u8::MAX).find(|it| !used.contains(it)).unwrap_or(0);
        let (att, local) = (replica.att, LocalReplica::new(replica, index));
        self.replicas.serving.insert(att, local);
        self.announce();
    }

    /// Sets whether a replica takes new clients, unless `is_ready` is `None`. Returns the number of
    /// its clients, or `None` if the attachment is not a replica.
    pub fn set_ready(&mut self, att: u32, is_ready: Option<bool>) -> Option<usize> {
        let replica = Arc::clone(&self.replicas.serving.get(&att)?.shared);
        if let Some(is_ready) = is_ready.filter(|&it| it != replica.is_ready()) {
            replica.set_ready(is_ready);
            self.announce();
        }
        Some(replica.clients())
    }

    /// Stores the result of testing the addresses of a replica.
    pub fn set_accepted(&mut self, att: u32, accepted: Accepted) {
        if let Some(local) = self.replicas.serving.get_mut(&att) {
            local.spec.exposure = Exposure::Tested(Some(accepted));
            self.announce();
        }
    }

    /// Sets the addresses of the gateways, which never count as addresses of a replica.
    pub fn set_gateways(&mut self, gateways: Vec<SocketAddr>) {
        self.replicas.gateways = gateways;
    }

    /// Ends a replica whose attachment the node has ended, and resets its clients.
    pub fn end(&mut self, att: u32) {
        if let Some(local) = self.replicas.serving.remove(&att) {
            local.shared.died.cancel();
            self.announce();
        }
    }

    /// Resets the clients of the replicas of a closed connection.
    pub fn end_program(&mut self, conn: u64) {
        let Replicas {
            serving, detached, ..
        } = &mut *self.replicas;
        for local in serving.values().filter(|local| local.spec.conn == conn) {
            local.shared.died.cancel();
        }
        serving.retain(|_, local| local.spec.conn != conn);
        let ended = detached.extract_if(.., |(of, _)| *of == conn);
        for replica in ended.filter_map(|(_, replica)| replica.upgrade()) {
            replica.died.cancel();
        }
        self.announce();
    }

    /// Counts a client for the least busy ready replica that is not among `tried`.
    pub(crate) fn choose(
        &mut self,
        target: Target,
        tried: &[u32],
    ) -> Result<ReplicaChoice, Unreached> {
        let (now, replicas) = (self.ctx.now(), &mut *self.replicas);
        let all = replicas.serving.values_mut();
        let mut fitting: Vec<_> = all.filter(|it| it.spec.overlay == target.service).collect();
        let has_replicas = !fitting.is_empty();
        fitting.retain(|local| local.port_for(target).is_some());
        if has_replicas && fitting.is_empty() {
            return Err(Unreached::NoPort);
        }
        fitting.retain(|local| local.shared.is_ready() && !tried.contains(&local.spec.att));
        let is_last = fitting.len() == 1;
        let contenders: Vec<_> = fitting.iter().map(|local| local.contender(now)).collect();
        let (index, turn) = turns::next(&contenders).ok_or(Unreached::Unavailable)?;
        let local = fitting.swap_remove(index);
        let port = local.port_for(target).ok_or(Unreached::NoPort)?;
        replicas.turns += 1;
        (local.chosen_at, local.turn) = (replicas.turns, turn);
        let mut ips = NodeAddresses::of(self.ctx).own();
        ips.sort_by_key(|&ip| local.accepted().is_none_or(|it| !it.contains(&(port, ip))));
        let client = ReplicaClient::of(&local.shared);
        let addresses = ips.into_iter().map(|ip| SocketAddr::new(ip, port.port));
        let addresses = addresses.filter(|&at| !replicas.is_gateway(port, at));
        Ok(ReplicaChoice {
            client,
            addresses: addresses.collect(),
            is_last,
        })
    }

    /// The addresses to test for a replica, or `None` if it has ended.
    pub(crate) fn probe_addresses(&self, att: u32) -> Option<Vec<ProbeAddress>> {
        let (local, node) = (
            self.replicas.serving.get(&att)?,
            NodeAddresses::of(self.ctx),
        );
        let ports = local.spec.ports.iter();
        let all = ports.flat_map(|&(port, _)| node.to_probe(port));
        let is_gateway = |at: &ProbeAddress| {
            self.replicas
                .is_gateway(at.port, (at.ip, at.port.port).into())
        };
        Some(all.filter(|at| !is_gateway(at)).collect())
    }

    /// The ports of ready replicas that refuse connections at addresses of this node.
    pub(crate) fn refusing_ports(&self) -> Vec<RefusingPort> {
        let ips = NodeAddresses::of(self.ctx).for_clients();
        let mut refusing = Vec::new();
        for local in self.replicas.serving.values() {
            let Some(accepted) = local.accepted().filter(|_| local.shared.is_ready()) else {
                continue;
            };
            for &(port, _) in &local.spec.ports {
                let closed = ips.iter().filter(|&&ip| !accepted.contains(&(port, ip)));
                refusing.push(RefusingPort {
                    app: self.ctx.name_of(local.spec.overlay),
                    port,
                    addresses: closed.map(|&ip| SocketAddr::new(ip, port.port)).collect(),
                    is_reachable: accepted.iter().any(|(it, _)| *it == port),
                });
            }
        }
        refusing.retain(|port| !port.addresses.is_empty());
        refusing
    }

    /// Takes the receivers of inbound tunnels of versions 1 and 2; `None` after the first call.
    pub(crate) fn take_inbound(&mut self) -> Option<(Inbound, Inbound)> {
        let opus = &mut self.ctx.behaviour().opus;
        opus.tunnels.inbound().zip(opus.tunnels_2.inbound())
    }

    /// Opens a substream for clients of another node's replica. Without a connection, both nodes
    /// try to open one, and the substream waits for it.
    pub(crate) fn open_tunnel(
        &mut self,
        to: &Contact,
        service: OverlayId,
        is_legacy: bool,
    ) -> oneshot::Receiver<Stream> {
        self.ctx.prepare_dial(to);
        let opus = &mut self.ctx.behaviour().opus;
        if !opus.tunnels.reaches(to.id) {
            opus.site.command(Command::DialBack {
                overlay: service,
                replica: to.id,
            });
        }
        if is_legacy {
            opus.tunnels.open(to.id)
        } else {
            opus.tunnels_2.open(to.id)
        }
    }

    fn announce(&mut self) {
        self.replicas.announce(self.ctx, self.leases);
    }
}

impl std::fmt::Debug for ReplicaControl<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.replicas.fmt(f)
    }
}

/// The mean of the loads that `replicas` report, weighted by their capacities.
fn mean_load(replicas: &[&LocalReplica], now: Time) -> Option<f32> {
    let reported = |it: &&LocalReplica| Some((it.spec.offer.capacity, it.report(now)?.load?));
    let (capacities, loads): (Vec<_>, Vec<_>) = replicas.iter().filter_map(reported).unzip();
    let parts = split(&capacities).into_iter().zip(loads);
    parts
        .map(|(share, load)| share * load)
        .reduce(|sum, part| sum + part)
}
