//! The replicas that run at this node: what it announces about them, and which gets a client.
//!
//! The root of a service sees all replicas at one node as a single entry. The node itself gives
//! each new client to the least busy of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{Backoff, OverlayId, Time};

use super::{
    exposure::{Accepted, Exposure, NodeAddresses, unique},
    listing::{ListedPort, Listing, Port},
    offer::{Offer, Offers, split},
    replica::{FIRST_PORTS_MAX, Serving},
    sticky::{ClientKey, LastReplicas},
    target::{Target, Unreached},
    turns::{self, Contender, Turn},
};
use crate::command::Command;

/// The load level at which a replica loses its clients to less busy ones.
const LEVEL_OVERLOADED: u8 = 3;
/// A report is valid for this many of its periods.
const REPORT_PERIODS: u32 = 3;
/// Interval at which an endpoint is published in Kademlia: at least three times per record
/// lifetime. The first intervals are shorter, because a new node knows few Kademlia servers.
const REPUBLISH_INTERVAL: Backoff = Backoff::from_secs(10, 300).with_factor(3);

/// The replicas at this node.
#[derive(Debug, Default)]
pub struct HostedReplicas {
    /// By attachment. Bounded by the site manager's limit on attachments.
    serving: BTreeMap<u32, Hosted>,
    /// The services whose replicas take new clients, with the ports for their Kademlia records.
    announced: BTreeMap<OverlayId, Vec<Port>>,
    /// For each announced service, the time of its next record and the interval after that.
    records: BTreeMap<OverlayId, (Time, Duration)>,
    /// Number of times that a replica was chosen.
    turns: u64,
    /// The attachment that each client reached last.
    last: LastReplicas<u32>,
}

/// A program that attaches as a replica.
#[derive(Debug)]
pub struct NewReplica {
    /// Its service.
    pub overlay: OverlayId,
    /// Its attachment.
    pub att: u32,
    /// The ports that tunnels may reach, each with the number that clients request. One with
    /// [`Target::OWN_PORT`] also answers to the number at which it listens.
    pub ports: Vec<(Port, u16)>,
    /// Which of its addresses clients learn.
    pub exposure: Exposure,
    /// Whether it runs in leased slots. It then serves only while it holds some.
    pub leased: bool,
    /// The capacity and the URL that it states.
    pub offer: Offer,
}

/// A program's report of its recent work.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaReport {
    /// The period that the report covers.
    pub period: Duration,
    /// Requests answered in the period.
    pub served: u64,
    /// Requests answered in time.
    pub in_time: u64,
    /// Fraction of the program's capacity in use, 0 to 1.
    pub load: Option<f32>,
    /// Arrival time of the report.
    pub at: Time,
}

/// The replica that a client should try next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostedChoice {
    /// Its attachment.
    pub att: u32,
    /// The port at which its program listens.
    pub port: Port,
    /// The index of that port in [`NewReplica::ports`].
    pub port_index: usize,
    /// Whether no other replica is left to try.
    pub is_last: bool,
}

#[derive(Debug)]
struct Hosted {
    spec: NewReplica,
    is_ready: bool,
    /// Indices of the ports that take no new clients.
    down: Vec<usize>,
    /// Its number among the service's replicas at this node. It names the replica in DNS.
    index: u8,
    report: Option<ReplicaReport>,
    /// When it was last chosen, counted in choices.
    chosen_at: u64,
    turn: Turn,
}

impl HostedReplicas {
    /// Adds a replica, which is ready.
    pub fn insert(&mut self, spec: NewReplica) {
        let others = self.serving.values();
        let siblings = others.filter(|it| it.spec.overlay == spec.overlay);
        let used: BTreeSet<u8> = siblings.map(|it| it.index).collect();
        let hosted = Hosted {
            spec,
            is_ready: true,
            down: Vec::new(),
            index: (0..u8::MAX).find(|it| !used.contains(it)).unwrap_or(0),
            report: None,
            chosen_at: 0,
            turn: Turn::default(),
        };
        self.serving.insert(hosted.spec.att, hosted);
    }

    /// Removes a replica. Returns whether the attachment was one.
    pub fn remove(&mut self, att: u32) -> bool {
        self.serving.remove(&att).is_some()
    }

    /// Sets whether a replica takes new clients.
    pub fn set_ready(&mut self, att: u32, is_ready: bool) {
        if let Some(hosted) = self.serving.get_mut(&att) {
            hosted.is_ready = is_ready;
        }
    }

    /// Sets the indices of a replica's ports that take no new clients.
    pub fn set_down(&mut self, att: u32, down: Vec<usize>) {
        if let Some(hosted) = self.serving.get_mut(&att) {
            hosted.down = down;
        }
    }

    /// Stores the result of testing the addresses of a replica.
    pub fn set_accepted(&mut self, att: u32, accepted: Accepted) {
        if let Some(hosted) = self.serving.get_mut(&att) {
            hosted.spec.exposure = Exposure::Tested(Some(accepted));
        }
    }

    /// Stores a report. Returns `false` if the attachment is not a replica of this service.
    pub fn set_report(&mut self, overlay: OverlayId, att: u32, report: ReplicaReport) -> bool {
        let hosted = self.serving.get_mut(&att);
        let hosted = hosted.filter(|it| it.spec.overlay == overlay);
        hosted.map(|it| it.report = Some(report)).is_some()
    }

    /// The commands that report the replicas which take new clients to the site manager.
    ///
    /// `slots_of`: the slots that a service has leased here. A replica that is losing its last
    /// slot keeps running without clients. If the service `is_hosted`, it becomes a standby.
    pub fn announce(
        &mut self,
        now: Time,
        node: &NodeAddresses,
        slots_of: impl Fn(OverlayId) -> u32,
        is_hosted: impl Fn(OverlayId) -> bool,
    ) -> Vec<Command> {
        let mut active: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for hosted in self.serving.values() {
            let spec = &hosted.spec;
            let has_slots = !spec.leased || is_hosted(spec.overlay) || slots_of(spec.overlay) > 0;
            let is_untested = matches!(spec.exposure, Exposure::Tested(None));
            if has_slots && !is_untested && hosted.is_ready {
                active.entry(spec.overlay).or_default().push(hosted);
            }
        }
        let mut commands = Vec::new();
        for overlay in std::mem::take(&mut self.announced).into_keys() {
            if !active.contains_key(&overlay) {
                let serving = None;
                commands.push(Command::Serving { overlay, serving });
            }
        }
        for (overlay, replicas) in active {
            let is_leased = is_hosted(overlay) || replicas.iter().any(|it| it.spec.leased);
            let slots = if is_leased { slots_of(overlay) } else { 0 };
            let serving = combine(now, node, &replicas, slots);
            self.announced.insert(overlay, serving.ports.clone());
            let serving = Some(serving);
            commands.push(Command::Serving { overlay, serving });
        }
        commands
    }

    /// The services whose endpoint is due in Kademlia, each with its ports.
    pub fn poll_records(&mut self, now: Time) -> Vec<(OverlayId, Vec<Port>)> {
        let mut due = Vec::new();
        self.records.retain(|it, _| self.announced.contains_key(it));
        for (&service, ports) in &self.announced {
            let (at, wait) = self
                .records
                .entry(service)
                .or_insert((now, REPUBLISH_INTERVAL.min));
            if *at <= now {
                (*at, *wait) = (now + *wait, REPUBLISH_INTERVAL.after(*wait));
                due.push((service, ports.clone()));
            }
        }
        due
    }

    /// Makes all endpoints due, because their records expire by the system clock.
    pub fn renew_records(&mut self) {
        self.records.clear();
    }

    /// Chooses the least busy ready replica that is not among `tried`. `clients`: the number of
    /// open connections of an attachment.
    pub fn choose(
        &mut self,
        now: Time,
        target: Target,
        tried: &[u32],
        clients: impl Fn(u32) -> usize,
    ) -> Result<HostedChoice, Unreached> {
        self.choose_for(now, target, None, tried, clients)
    }

    /// Whether a replica has the port of `target`, even if it takes no clients now.
    pub fn has_port(&self, target: Target) -> bool {
        let mut all = self.serving.values();
        all.any(|it| it.spec.overlay == target.service && it.port_for(target).is_some())
    }

    /// Like [`Self::choose`], but a known `client` keeps its replica unless that is overloaded.
    pub fn choose_for(
        &mut self,
        now: Time,
        target: Target,
        client: Option<ClientKey>,
        tried: &[u32],
        clients: impl Fn(u32) -> usize,
    ) -> Result<HostedChoice, Unreached> {
        let all = self.serving.values_mut();
        let mut fitting: Vec<_> = all.filter(|it| it.spec.overlay == target.service).collect();
        let has_replicas = fitting.iter().any(|it| it.is_ready);
        fitting.retain(|it| it.port_for(target).is_some());
        if has_replicas && fitting.is_empty() {
            return Err(Unreached::NoPort);
        }
        fitting.retain(|it| it.is_ready && !tried.contains(&it.spec.att));
        fitting.retain(|it| {
            it.port_for(target)
                .is_some_and(|port| !it.down.contains(&port))
        });
        let is_last = fitting.len() == 1;
        let last = client.and_then(|client| self.last.get(client));
        let has_room = |it: &Hosted| it.load_level(now) < LEVEL_OVERLOADED;
        if let Some(kept) = fitting.iter().find(|it| Some(it.spec.att) == last)
            && (has_room(kept) || !fitting.iter().any(|it| has_room(it)))
        {
            fitting.retain(|it| Some(it.spec.att) == last);
        }
        let contenders = fitting.iter().map(|it| Contender {
            capacity: it.spec.offer.capacity,
            load_level: it.load_level(now),
            clients: clients(it.spec.att),
            turn: it.turn,
            chosen_at: it.chosen_at,
        });
        let contenders: Vec<_> = contenders.collect();
        let (index, turn) = turns::next(&contenders).ok_or(Unreached::Unavailable)?;
        let hosted = fitting.swap_remove(index);
        self.turns += 1;
        (hosted.chosen_at, hosted.turn) = (self.turns, turn);
        if let Some(client) = client {
            self.last.insert(client, hosted.spec.att);
        }
        let port_index = hosted.port_for(target).ok_or(Unreached::NoPort)?;
        Ok(HostedChoice {
            att: hosted.spec.att,
            port: hosted.spec.ports[port_index].0,
            port_index,
            is_last,
        })
    }

    /// The replica of an attachment.
    pub fn get(&self, att: u32) -> Option<&NewReplica> {
        self.serving.get(&att).map(|it| &it.spec)
    }

    /// The replicas that are ready.
    pub fn ready(&self) -> impl Iterator<Item = &NewReplica> {
        let ready = self.serving.values().filter(|it| it.is_ready);
        ready.map(|it| &it.spec)
    }
}

impl NewReplica {
    /// The result of the last test of its addresses.
    pub const fn accepted(&self) -> Option<&Accepted> {
        match &self.exposure {
            Exposure::Tested(accepted) => accepted.as_ref(),
            Exposure::Untested(_) => None,
        }
    }
}

impl Hosted {
    /// The ports that take new clients.
    fn healthy_ports(&self) -> impl Iterator<Item = Port> {
        let ports = self.spec.ports.iter().enumerate();
        ports.filter_map(|(index, (port, _))| (!self.down.contains(&index)).then_some(*port))
    }

    /// The ports for readers that combine each with all addresses of the node: those that use
    /// Kademlia.
    fn open_ports(&self, node: &NodeAddresses) -> Vec<Port> {
        if let Exposure::Untested(ports) = &self.spec.exposure {
            return ports.clone();
        }
        let ips = node.for_clients();
        let accepts = |port, ip| {
            self.spec
                .accepted()
                .is_some_and(|it| it.contains(&(port, ip)))
        };
        let ports = self.healthy_ports();
        let open = ports.filter(|&port| ips.iter().any(|&ip| accepts(port, ip)));
        open.collect()
    }

    /// The index of the port for clients of `target`.
    fn port_for(&self, target: Target) -> Option<usize> {
        self.spec.ports.iter().position(|(port, requested)| {
            let is_meant = |number| {
                number == *requested || (*requested == Target::OWN_PORT && number == port.port)
            };
            port.udp == target.is_udp && target.port.is_none_or(is_meant)
        })
    }

    /// The last report, unless it has expired.
    fn report(&self, now: Time) -> Option<ReplicaReport> {
        let is_fresh = |it: &ReplicaReport| now.since(it.at) < it.period * REPORT_PERIODS;
        self.report.filter(is_fresh)
    }

    /// The reported load in quarters, 0 to 3. Finer steps would only follow its noise.
    fn load_level(&self, now: Time) -> u8 {
        let load = self.report(now).and_then(|it| it.load).unwrap_or(0.0);
        let steps = [0.25, 0.5, 0.75].map(|step| u8::from(load >= step));
        steps.iter().sum()
    }
}

/// The single entry for the `replicas` of one service, which has leased `slots` here.
fn combine(now: Time, node: &NodeAddresses, replicas: &[&Hosted], slots: u32) -> Serving {
    let reports = replicas.iter().filter_map(|it| it.report(now));
    let rates = reports.map(|report| report.served as f32 / report.period.as_secs_f32());
    let first_ports = first_ports(replicas);
    Serving {
        ports: unique(replicas.iter().flat_map(|it| it.open_ports(node))),
        listing: listing(now, node, replicas),
        slots,
        load: mean_load(now, replicas),
        offers: Offers::new(replicas.iter().map(|it| (it.index, it.spec.offer.clone()))),
        served: rates.reduce(|sum, rate| sum + rate),
        other_ports: other_ports(replicas, &first_ports),
        first_ports,
    }
}

fn other_ports(replicas: &[&Hosted], first_ports: &[u16]) -> Vec<Port> {
    let all = replicas.iter().flat_map(|it| &it.spec.ports);
    let requested = all.map(|&(Port { udp, .. }, port)| Port { udp, port });
    unique(
        requested.filter(|it| {
            it.port != Target::OWN_PORT && (it.udp || !first_ports.contains(&it.port))
        }),
    )
}

fn first_ports(replicas: &[&Hosted]) -> Vec<u16> {
    let mut numbers = Vec::new();
    for replica in replicas {
        if let Some((_, number)) = replica.spec.ports.iter().find(|(port, _)| !port.udp)
            && !numbers.contains(number)
        {
            numbers.push(*number);
        }
    }
    numbers.truncate(FIRST_PORTS_MAX);
    numbers
}

/// The tested addresses of `replicas`; `None` if none is tested.
fn listing(now: Time, node: &NodeAddresses, replicas: &[&Hosted]) -> Option<Listing> {
    let mut ports = None;
    for replica in replicas {
        let Some(accepted) = replica.spec.accepted() else {
            continue;
        };
        let listed = replica.healthy_ports().map(|port| ListedPort {
            replica: replica.index,
            // A single replica needs no level, and each change of a listing is pushed.
            load_level: replica.load_level(now) * u8::from(replicas.len() > 1),
            port,
            ips: node.published(port, accepted),
        });
        ports.get_or_insert_with(Vec::new).extend(listed);
    }
    ports.map(|ports| Listing::new(&ports))
}

/// The mean of the loads that `replicas` report, weighted by their capacities.
fn mean_load(now: Time, replicas: &[&Hosted]) -> Option<f32> {
    let reported = |it: &&Hosted| Some((it.spec.offer.capacity, it.report(now)?.load?));
    let (capacities, loads): (Vec<_>, Vec<_>) = replicas.iter().filter_map(reported).unzip();
    let shares = split(&capacities).into_iter().zip(loads);
    let parts = shares.map(|(share, load)| share * load);
    parts.reduce(|sum, part| sum + part)
}

#[cfg(test)]
mod tests;
