//! Runs one timed application on complete nodes, over links that drop individual messages and
//! frames.
//!
//! Each frame contains its send time, so that the simulator can detect late deliveries.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use opus_apps as spec;
use opus_apps::{AppRef, SignedApp, Spec};
use opus_core::{Contact, Input, Machine, NodeId, OverlayId, Seed, Time};
use opus_net::{Conditions, Network, Topology};
use opus_site::{Command, Event, MemberState, Role};
use opus_stack::{MachineCommand, NodeEvent, OverlayConfig, OverlayNode};
use rand::{RngExt, seq::IteratorRandom};

use super::{Totals, outcome::SinkRow};
use crate::{
    driver::{Driver, DriverOptions, Transport, id_of},
    programs::{NETWORK, RETRY, taken},
};

/// Bootstrap contacts of each node.
const CONTACTS: usize = 3;
/// Attachment numbers of a node's sink and source.
const SINK: u32 = 1;
const SOURCE: u32 = 2;
/// Maximum time to wait for all nodes to join.
const JOINED_MAX: Duration = Duration::from_secs(60);

/// A network of complete nodes with delivery counters.
#[derive(Debug)]
pub(super) struct NodeNetwork {
    pub(super) driver: Driver<OverlayNode>,
    pub(super) overlay: OverlayId,
    app: AppRef,
    deadline: Duration,
    /// Nodes that send, the root first.
    senders: Vec<usize>,
    /// Attachments that were refused.
    refused: Vec<(usize, Role)>,
    /// Start of the measurement. Earlier frames are not counted.
    since: Time,
    /// Frames sent by each sender since the start of the measurement.
    sent: BTreeMap<usize, u64>,
    /// Deliveries, keyed by receiver and sender.
    got: BTreeMap<(usize, NodeId), Received>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Received {
    on_time: u64,
    late: u64,
    twice: u64,
    /// The last sequence.
    last: u64,
}

impl NodeNetwork {
    /// Starts all nodes, deploys the application at the first sender and attaches a sink
    /// everywhere. Returns when all nodes have joined, or after one minute.
    pub(super) fn new(
        topology: Topology,
        conditions: Conditions,
        (app_spec, senders): (&Spec, Vec<usize>),
        seed: Seed,
    ) -> Self {
        let nodes = topology.len();
        let network = Network::new(topology, conditions, seed);
        let options = DriverOptions {
            transport: Transport::Datagrams,
            ..DriverOptions::default()
        };
        let secret = seed.derive("owner", 0).bytes();
        let owner = spec::owner_of(&secret);
        let mut this = Self {
            driver: Driver::new(network.expect("the conditions were checked"), options),
            overlay: spec::overlay_of(&app_spec.name, &owner),
            app: AppRef::new(&app_spec.name, owner),
            deadline: Duration::from_millis(app_spec.sla.deadline_ms.into()),
            senders,
            refused: Vec::new(),
            since: Time::ZERO,
            sent: BTreeMap::new(),
            got: BTreeMap::new(),
        };
        this.start(nodes, &seed);
        let signed = SignedApp::sign(app_spec, NETWORK, &secret);
        let deploy = Command::Deploy {
            id: 1,
            signed: signed.expect("the application is valid").encode(),
            dry_run: false,
        };
        let root = this.senders[0];
        this.driver.command(root, MachineCommand::Site(deploy));
        this.attach(root, Role::Source);
        this.run_for(Duration::from_secs(2));
        for node in 0..nodes {
            this.attach(node, Role::Sink);
        }
        for number in 1..this.senders.len() {
            this.attach(this.senders[number], Role::Source);
        }
        while this.joined() + 1 < nodes && this.driver.now() < Time::ZERO + JOINED_MAX {
            this.run_for(RETRY);
        }
        this
    }

    fn start(&mut self, nodes: usize, seed: &Seed) {
        let mut rng = seed.derive("contacts", 0).rng();
        for node in 1..nodes {
            for contact in (0..node).sample(&mut rng, CONTACTS) {
                self.driver.keep(node, contact);
            }
        }
        for node in 0..nodes {
            let seed = seed.derive("node", node as u64);
            let mut config = OverlayConfig::default();
            config.site.secret = seed.derive("secret", 0).bytes();
            let peer = OverlayNode::new(config, Contact::bare(id_of(node)), &seed, 0);
            self.driver.start(node, peer);
        }
    }

    fn attach(&mut self, node: usize, role: Role) {
        let att = match role {
            Role::Sink => SINK,
            Role::Source | Role::Peer => SOURCE,
        };
        let attach = Command::Attach {
            att,
            app: self.app.clone(),
            role,
            options: opus_site::AttachOptions::default(),
        };
        self.driver.command(node, MachineCommand::Site(attach));
    }

    /// Members that have joined the first sender.
    fn joined(&self) -> usize {
        let root = self.driver.host(self.senders[0]);
        let members = root.map(|root| root.site().members(self.overlay));
        let members = members.into_iter().flatten();
        let joined = members.filter(|member| member.state == MemberState::Joined);
        joined.count()
    }

    /// Runs for `lasting` while each sender sends one frame per `gap`, at a random phase.
    pub(super) fn stream(&mut self, gap: Duration, lasting: Duration, seed: Seed) {
        let mut rng = seed.rng();
        let begins = self.driver.now();
        let share = |rng: &mut opus_core::Rng| gap.mul_f64(rng.random::<f64>());
        let mut next: Vec<(Time, usize)> = self
            .senders
            .iter()
            .map(|&sender| (begins + share(&mut rng), sender))
            .collect();
        next.sort_unstable();
        let rounds = lasting.as_micros() / gap.as_micros().max(1);
        for _ in 0..rounds {
            for (at, sender) in &mut next {
                self.run_until(*at);
                self.send(*sender);
                *at = *at + gap;
            }
        }
        self.run_until(begins + lasting);
    }

    fn send(&mut self, sender: usize) {
        let (overlay, now) = (self.overlay, self.driver.now());
        let frames = [Bytes::copy_from_slice(&now.0.to_le_bytes())];
        let publish = |peer: &mut OverlayNode, at| peer.publish(at, overlay, 0, &frames, false);
        // A frame that cannot be sent counts as missed by all sinks.
        *self.sent.entry(sender).or_default() += 1;
        if let Some(Err(error)) = self.driver.mutate(sender, publish) {
            let text = format!("cannot send: {error}");
            self.driver.trace.remark(now, sender, &text);
        }
        self.drain_events();
    }

    pub(super) fn run_for(&mut self, lasting: Duration) {
        self.run_until(self.driver.now() + lasting);
    }

    fn run_until(&mut self, until: Time) {
        while self.driver.step(until) {
            self.drain_events();
        }
        for (node, role) in std::mem::take(&mut self.refused) {
            self.attach(node, role);
        }
    }

    /// Consumes and counts the delivered frames.
    fn drain_events(&mut self) {
        while let Some((node, event)) = self.driver.poll_event() {
            match event {
                NodeEvent::Delivery(delivery) => {
                    let sent = delivery.data.first_chunk().expect("a payload is a time");
                    let sent = Time(u64::from_le_bytes(*sent));
                    self.count(node, delivery.flow.source, delivery.seq, sent);
                    let taken = taken(&delivery);
                    let take =
                        |peer: &mut OverlayNode, now| peer.handle(now, Input::Command(taken));
                    self.driver.mutate(node, take);
                }
                NodeEvent::Site(Event::Refused { id, .. }) => {
                    let is_source = id == u64::from(SOURCE);
                    let role = if is_source { Role::Source } else { Role::Sink };
                    self.refused.push((node, role));
                }
                NodeEvent::Site(_)
                | NodeEvent::Relay(_)
                | NodeEvent::Dicast(_)
                | NodeEvent::Trader(_) => {}
            }
        }
    }

    fn count(&mut self, node: usize, from: NodeId, seq: u64, sent: Time) {
        let got = self.got.entry((node, from)).or_default();
        let is_duplicate = seq <= got.last;
        got.last = got.last.max(seq);
        if sent < self.since {
            return;
        }
        if is_duplicate {
            got.twice += 1;
        } else if self.driver.now().since(sent) <= self.deadline {
            got.on_time += 1;
        } else {
            got.late += 1;
        }
    }

    /// Resets the counters and starts the measurement.
    pub(super) fn begin_count(&mut self) {
        self.since = self.driver.now();
        self.sent.clear();
        for got in self.got.values_mut() {
            let last = got.last;
            *got = Received {
                last,
                ..Received::default()
            };
        }
    }

    /// Runs past the last deadline and returns the delivery counts of each sink.
    pub(super) fn sinks(&mut self, totals: &mut Totals) -> Vec<SinkRow> {
        self.run_for(2 * self.deadline);
        self.add_to(totals);
        let rows = (0..self.driver.len()).filter_map(|node| {
            let others = self.sent.iter().filter(|&(&sender, _)| sender != node);
            let (mut row, mut sources) = (SinkRow::default(), 0);
            (row.node, row.on_time_least) = (node, 1.0);
            for (&sender, &sent) in others {
                let got = self.got.get(&(node, id_of(sender)));
                let got = got.copied().unwrap_or_default();
                row.offered += sent;
                row.on_time += got.on_time;
                row.late += got.late;
                row.duplicates_delivered += got.twice;
                row.on_time_least = row.on_time_least.min(got.on_time as f64 / sent as f64);
                sources += 1;
            }
            row.lost = row.offered.saturating_sub(row.on_time + row.late);
            row.on_time_fraction = row.on_time as f64 / row.offered.max(1) as f64;
            (sources > 0).then_some(row)
        });
        rows.collect()
    }

    /// Returns the primary links of the first sender's plan, starting at the source.
    pub(super) fn hot(&self) -> Vec<(NodeId, NodeId)> {
        let root = self.driver.host(self.senders[0]);
        let plan = root.and_then(|root| root.site().plan(self.overlay));
        plan.filter(|plan| plan.followed)
            .map_or_else(Vec::new, |plan| plan.hot)
    }

    fn add_to(&self, totals: &mut Totals) {
        let counts = self.driver.network().counts();
        totals.micros += self.driver.now().0;
        totals.events += self.driver.trace.events();
        totals.sends += counts.sent;
        totals.lost += counts.lost;
        totals.hasher.update(self.driver.trace.hash().as_bytes());
    }
}
