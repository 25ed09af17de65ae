//! Runs a live-stream scenario with one seed: starts and kills nodes, and plays their programs.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use opus_apps::{AppRef, SignedApp, Spec, overlay_of, owner_of};
use opus_chaos::Misconduct;
use opus_core::{Contact, Input, Machine, OverlayId, Rng, Seed, Time};
use opus_net::{Network, Parameters, Topology, TransitStub};
use opus_relay::{Delivery, FrameKeys};
use opus_site::{AppState, AttachOptions, Command, Event, Role};
use opus_stack::{MachineCommand, NodeEvent, OverlayConfig, OverlayNode};
use rand::{RngExt, seq::IteratorRandom};

use super::{
    audience::{Audience, Death, Life, SENDERS, SOURCE, STANDBY, Segment},
    host::{LimitedNode, Peaks},
    outcome::LiveOutcome,
    scenario::{Scenario, World},
    uplink::wire_bytes,
};
use crate::{
    driver::{Driver, DriverOptions, Snapshot, id_of, misconduct::JUMP},
    kind::ScenarioError,
    programs::{NETWORK, RETRY, taken},
};

/// Payload of a full frame.
const FRAME_BYTES: usize = 60_000;
/// A loss shows at its deadline of up to 8 s, and a node reports losses that last 15 s.
const REPORT_LAG_S: f64 = 23.0;
/// A line that slows down twice keeps this rate, bytes per second: 500 kbit/s.
const RATE_MIN: u32 = 62_500;
/// A relay with less than this part of the segments must report it.
const STARVED_BELOW: f64 = 0.5;
/// Bootstrap contacts of a node, drawn from the living ones.
const CONTACTS: usize = 3;
/// Time after the last segment in which late frames can still arrive.
const TAIL: Duration = Duration::from_secs(8);
/// The standby takes over when a segment is late by a quarter of its duration plus this.
const OVERDUE: Duration = Duration::from_millis(200);

/// A scheduled action.
#[derive(Clone, Copy, Debug)]
enum Action {
    StartRelay,
    Attach(usize),
    /// The encoder finishes a segment.
    Encode,
    BeginMeasurement,
    /// A random relay dies, and a new one starts.
    Replace {
        silent: bool,
    },
    /// The line of a random relay loses nine tenths of its rate.
    SlowDown(u64),
    LoseSource {
        silent: bool,
    },
    TakeOver,
    /// A faulty relay begins its misconduct.
    Misbehave(usize, Misconduct),
}

/// A run in progress.
struct Run<'a> {
    scenario: &'a Scenario,
    world: &'a World,
    seed: Seed,
    driver: Driver<LimitedNode>,
    app: AppRef,
    overlay: OverlayId,
    /// The roles of the source and the standby.
    roles: [Role; SENDERS],
    /// Scheduled actions, keyed by time and sequence number.
    agenda: BTreeMap<(Time, u64), Action>,
    sequence: u64,
    attachments: u32,
    audience: Audience,
    /// The node that publishes the segments.
    sender: usize,
    /// Of a file: the number of segments that the sender's node has taken.
    published: usize,
    delivered_bytes: u64,
    /// The traffic and the senders' frame bytes when the measurement began.
    baseline: (Snapshot, u64),
    /// The peaks and the frame bytes of each node that has died.
    departed: BTreeMap<usize, (Peaks, u64)>,
}

/// Runs a valid scenario with one seed.
pub(super) fn run(scenario: &Scenario, seed: u64) -> Result<LiveOutcome, ScenarioError> {
    let mut run = Run::new(scenario, &scenario.app_spec(seed)?, Seed::new(seed))?;
    while let Some((&(at, _), _)) = run.agenda.first_key_value() {
        if run.step(at) {
            continue;
        }
        if let Some((_, action)) = run.agenda.pop_first() {
            run.act(action);
        }
    }
    while run.step(run.end()) {}
    Ok(run.outcome())
}

impl<'a> Run<'a> {
    /// Starts the senders, deploys the application and schedules all actions.
    fn new(scenario: &'a Scenario, spec: &Spec, seed: Seed) -> Result<Self, ScenarioError> {
        let world = &scenario.world;
        let deaths = fault_times(
            world,
            world.deaths_per_min,
            &mut seed.derive("deaths", 0).rng(),
        );
        let network = network(scenario, SENDERS + world.relays + deaths.len(), seed)?;
        let options = DriverOptions {
            recent: 0,
            ..DriverOptions::default()
        };
        let driver = Driver::new(network, options);
        let secret = seed.derive("owner", 0).bytes();
        let mut run = Self {
            scenario,
            world,
            seed,
            baseline: (driver.traffic(), 0),
            driver,
            app: AppRef::new(&spec.name, owner_of(&secret)),
            overlay: overlay_of(&spec.name, &owner_of(&secret)),
            roles: if spec.has_many_senders() {
                [Role::Peer; SENDERS]
            } else {
                [Role::Source, Role::Sink]
            },
            agenda: BTreeMap::new(),
            sequence: 0,
            attachments: 0,
            audience: Audience::default(),
            sender: SOURCE,
            published: 0,
            delivered_bytes: 0,
            departed: BTreeMap::new(),
        };
        run.start(Duration::ZERO);
        run.deploy(spec, &secret)?;
        run.start(RETRY);
        let mut rng = seed.derive("joins", 0).rng();
        for _ in 0..world.relays {
            let at = Time(rng.random_range(0..=at_s(world.joined_s).0));
            run.schedule(at, Action::StartRelay);
        }
        run.schedule(at_s(world.measured_s), Action::BeginMeasurement);
        let first = at_s(world.stream_s);
        for due in world.segment_times() {
            run.schedule(if world.is_file { first } else { due }, Action::Encode);
        }
        for (at, silent) in deaths.into_iter().zip([true, false].into_iter().cycle()) {
            run.schedule(at, Action::Replace { silent });
        }
        let mut rng = seed.derive("slowdowns", 0).rng();
        for (number, at) in (0..).zip(fault_times(world, world.slowdowns_per_min, &mut rng)) {
            run.schedule(at, Action::SlowDown(number));
        }
        if let Some(loss) = scenario.source_loss {
            let silent = loss.silent;
            run.schedule(at_s(loss.at_s), Action::LoseSource { silent });
        }
        Ok(run)
    }

    fn deploy(&mut self, spec: &Spec, secret: &[u8; 32]) -> Result<(), ScenarioError> {
        let signed =
            SignedApp::sign(spec, NETWORK, secret).map_err(|it| ScenarioError::new("spec", it))?;
        let deploy = Command::Deploy {
            id: 0,
            signed: signed.encode(),
            dry_run: false,
        };
        self.driver.command(SOURCE, MachineCommand::Site(deploy));
        Ok(())
    }

    fn end(&self) -> Time {
        at_s(self.world.duration_s) + TAIL
    }

    /// Adds an action to the agenda, unless it would follow the end of the run.
    fn schedule(&mut self, at: Time, action: Action) {
        if at <= self.end() {
            self.sequence += 1;
            self.agenda.insert((at, self.sequence), action);
        }
    }

    /// Processes the next event up to `until`, and lets the programs react. Returns false if there
    /// was none.
    fn step(&mut self, until: Time) -> bool {
        let stepped = self.driver.step(until);
        self.run_programs();
        stepped
    }

    fn run_programs(&mut self) {
        while let Some((node, event)) = self.driver.poll_event() {
            if let NodeEvent::Delivery(delivery) = &event {
                self.on_delivery(node, delivery);
            } else if let NodeEvent::Relay(opus_relay::Event::WindowOpen { .. }) = event {
                self.publish_file();
            } else if let NodeEvent::Site(Event::Refused { .. } | Event::Ended { .. }) = event {
                self.schedule(self.driver.now() + RETRY, Action::Attach(node));
            }
        }
    }

    fn on_delivery(&mut self, node: usize, delivery: &Delivery) {
        let (now, count) = (self.driver.now(), self.frames_per_segment());
        if node != self.sender {
            self.delivered_bytes += delivery.data.len() as u64;
        }
        if delivery.seq & JUMP != 0 || delivery.data.get(3).is_some_and(|&it| it != 0) {
            self.audience.forged += 1;
        } else if let Some(&[low, high, index]) = delivery.data.first_chunk() {
            let number = usize::from(u16::from_le_bytes([low, high]));
            self.audience.segments[number].on_frame(now, node, index, count);
        }
        let taken = Input::Command(taken(delivery));
        self.driver.mutate(node, |host, now| {
            host.with(now, |node| node.handle(now, taken));
        });
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::StartRelay => self.start(Duration::ZERO),
            Action::Attach(node) => self.attach(node),
            Action::Encode => self.encode(),
            Action::BeginMeasurement => {
                self.baseline = (self.driver.traffic(), self.sender_bytes());
                for node in 0..self.audience.lives.len() {
                    self.driver
                        .mutate(node, |host, _| host.peaks = Peaks::default());
                }
            }
            Action::Replace { silent } => {
                let number = self.audience.lives.len() as u64;
                let mut rng = self.seed.derive("victim", number).rng();
                let relays = self.living().filter(|&node| node >= SENDERS);
                if let Some(node) = relays.choose(&mut rng) {
                    self.kill(node, silent);
                }
                self.start(Duration::ZERO);
            }
            Action::SlowDown(number) => {
                let relays = self.living().filter(|&node| node >= SENDERS);
                if let Some(node) = relays.choose(&mut self.seed.derive("slow", number).rng()) {
                    self.driver.mutate(node, |host, _| {
                        host.uplink.rate = (host.uplink.rate / 10).max(RATE_MIN);
                    });
                }
            }
            Action::LoseSource { silent } => self.kill(SOURCE, silent),
            Action::TakeOver => self.take_over(),
            Action::Misbehave(node, misconduct) => {
                let seed = self.seed.derive("node", node as u64);
                let rng = seed.derive("misconduct", 0).rng();
                self.driver
                    .misbehave(node, Some(misconduct), |host| host.node.relay(), rng);
            }
        }
        self.run_programs();
    }

    fn living(&self) -> impl Iterator<Item = usize> {
        self.driver.hosts().map(|(node, _)| node)
    }

    /// Starts the next node. Its program attaches after `delay`.
    fn start(&mut self, delay: Duration) {
        let (node, now) = (self.audience.lives.len(), self.driver.now());
        let seed = self.seed.derive("node", node as u64);
        let mut rng = seed.derive("home", 0).rng();
        let relay = node.checked_sub(SENDERS);
        let fault = relay.and_then(|it| self.scenario.fault_of(it));
        let misconduct = fault.map(|it| it.kind);
        if let Some(fault) = fault {
            let begins = if fault.turns {
                let measured = at_s(self.world.measured_s).0..at_s(self.world.duration_s).0;
                Time(seed.derive("turn", 0).rng().random_range(measured))
            } else {
                now
            };
            self.schedule(begins.max(now), Action::Misbehave(node, fault.kind));
        }
        let up_mbit = if node < SENDERS {
            self.world.source_up_mbit
        } else if fault.is_some_and(|it| it.boasts) {
            1_000.0
        } else if let Some(weak) = self
            .world
            .weak
            .filter(|weak| relay.is_some_and(|relay| weak.includes(relay)))
        {
            weak.up_mbit
        } else {
            rng.random_range(self.world.up_mbit.0..=self.world.up_mbit.1)
        };
        for contact in self.living().sample(&mut rng, CONTACTS) {
            self.driver.keep(node, contact);
        }
        let mut config = OverlayConfig::default();
        config.site.secret = seed.derive("secret", 0).bytes();
        config.relay.keys = FrameKeys::simulated(id_of(node));
        let mut host = OverlayNode::new(config, Contact::bare(id_of(node)), &seed, 0);
        host.set_disk_room(u64::MAX);
        let host = LimitedNode::new(host, bytes_of(up_mbit), self.world.limits_known, now);
        self.driver.start(node, host);
        self.audience.lives.push(Life {
            up_mbit,
            started: now,
            death: None,
            misconduct,
            told: 0,
        });
        self.schedule(now + delay, Action::Attach(node));
    }

    fn attach(&mut self, node: usize) {
        self.attachments += 1;
        let attach = Command::Attach {
            att: self.attachments,
            app: self.app.clone(),
            role: self.roles.get(node).copied().unwrap_or(Role::Sink),
            options: AttachOptions::default(),
        };
        self.driver.command(node, MachineCommand::Site(attach));
    }

    fn kill(&mut self, node: usize, silent: bool) {
        self.departed.insert(node, self.load(node));
        let at = self.driver.now();
        self.audience.lives[node].death = Some(Death { at, silent });
        self.driver.crash(node, silent);
    }

    /// Records the tree, and publishes a new segment if the sender lives.
    fn encode(&mut self) {
        let now = self.driver.now();
        let site = |node| Some(self.driver.host(node)?.node.site());
        let parent = |node| usize::try_from(site(node)?.edges(self.overlay)?.0?.index()).ok();
        let parents = (0..self.audience.lives.len()).map(parent).collect();
        let is_root = |&node: &usize| {
            site(node).is_some_and(|site| site.state(self.overlay) == AppState::Rooted)
        };
        let mut segment = Segment::new(now, (0..SENDERS).find(is_root), parents);
        segment.sender_bytes = self.sender_bytes();
        self.complain(&segment);
        if now >= at_s(self.world.measured_s) {
            self.note_told();
        }
        self.audience.segments.push(segment);
        if self.world.is_file {
            self.publish_file();
        } else if self.driver.is_running(self.sender) {
            self.publish(self.audience.segments.len() - 1);
        } else {
            let overdue = Duration::from_secs_f64(self.world.segment_s) / 4 + OVERDUE;
            self.schedule(now + overdue, Action::TakeOver);
        }
    }

    /// Lets each relay that complains accuse its parent.
    fn complain(&mut self, segment: &Segment) {
        for (node, life) in self.audience.lives.iter().enumerate() {
            if let (Some(Misconduct::Complains), Some(parent)) =
                (life.misconduct, segment.parents[node])
            {
                let (overlay, peer) = (self.overlay, id_of(parent));
                let accusation = opus_overlay::Command::Forged { overlay, peer };
                self.driver
                    .command(node, MachineCommand::Overlay(accusation));
            }
        }
    }

    /// The standby continues after the last segment that it has received.
    fn take_over(&mut self) {
        self.sender = STANDBY;
        let segments = &self.audience.segments;
        let last = segments.iter().rposition(|it| it.delays[STANDBY].is_some());
        for number in last.map_or(segments.len() - 1, |last| last + 1)..segments.len() {
            self.publish(number);
        }
    }

    /// Sends the next segments of a file, until the window is full.
    fn publish_file(&mut self) {
        while self.world.is_file
            && self.published < self.audience.segments.len()
            && self.publish(self.published)
        {
            self.published += 1;
        }
    }

    /// The time until all relays have the file, relative to the least that their lines allow. Both
    /// include packet headers, as the time of one upload does.
    fn times_optimum(&self) -> Option<f64> {
        let (lives, segments) = (&self.audience.lives, &self.audience.segments);
        let delays = segments.iter().flat_map(|it| &it.delays[SENDERS..]);
        let took = delays.map(|it| it.unwrap_or(Duration::MAX)).max()?;
        let all_mbit: f64 = lives.iter().map(|life| life.up_mbit).sum();
        let mbit = lives[SOURCE]
            .up_mbit
            .min(all_mbit / (lives.len() - 1) as f64);
        let bytes = wire_bytes(segments.len() * self.segment_bytes());
        let optimum_s = bytes as f64 / f64::from(bytes_of(mbit));
        self.world.is_file.then(|| took.as_secs_f64() / optimum_s)
    }

    /// Sends a segment, and returns whether the node took it. Each frame starts with the segment's
    /// number and its own index.
    fn publish(&mut self, number: usize) -> bool {
        let number = u16::try_from(number).expect("a run has at most 36,000 segments");
        let bytes = self.segment_bytes();
        let frame = |(offset, index): (usize, u8)| {
            let mut payload = [&number.to_le_bytes()[..], &[index]].concat();
            payload.resize((bytes - offset).clamp(payload.len(), FRAME_BYTES), 0);
            Bytes::from(payload)
        };
        let frames: Vec<_> = (0..bytes)
            .step_by(FRAME_BYTES)
            .zip(0..)
            .map(frame)
            .collect();
        let (overlay, count) = (self.overlay, self.world.segment_times().count());
        let file_bytes = self.world.is_file.then_some((count * bytes) as u64);
        let is_last = self.world.is_file && usize::from(number) + 1 == count;

        // A segment that the node refuses is missing at every relay, which the figures show.
        let sent = self.driver.mutate(self.sender, |host, now| {
            host.with(now, |node| {
                if let Some(bytes) = file_bytes.filter(|_| number == 0) {
                    node.begin_file(now, overlay, bytes);
                }
                node.publish(now, overlay, 0, &frames, is_last).ok()
            })
        });
        sent.flatten().is_some()
    }

    fn segment_bytes(&self) -> usize {
        bytes_of(self.world.stream_mbit * self.world.segment_s) as usize
    }

    fn frames_per_segment(&self) -> usize {
        self.segment_bytes().div_ceil(FRAME_BYTES)
    }

    /// The peaks of a node, living or dead, and the bytes of frames that it has sent.
    fn load(&self, node: usize) -> (Peaks, u64) {
        let living = self.driver.host(node).map(|it| (it.peaks, it.frame_bytes));
        living.unwrap_or_else(|| self.departed[&node])
    }

    fn sender_bytes(&self) -> u64 {
        let senders = (0..SENDERS).filter(|&node| self.roles[node] != Role::Sink);
        senders.map(|node| self.load(node).1).sum()
    }

    /// Notes the relays whose node reports a cause of missing frames.
    fn note_told(&mut self) {
        for (node, host) in self.driver.hosts() {
            let site = host.node.site();
            let is_told =
                site.obstacle(self.overlay).is_some() || !site.missed_targets().is_empty();
            self.audience.lives[node].told += usize::from(is_told);
        }
    }

    /// See [`LiveOutcome::untold`].
    fn untold(&self) -> usize {
        let world = self.world;
        let is_untold = |&(node, share): &(usize, f64)| {
            let lost_s = (1.0 - share) * f64::from(world.duration_s - world.measured_s);
            let told_s = self.audience.lives[node].told as f64 * world.segment_s;
            share < STARVED_BELOW && told_s + REPORT_LAG_S < lost_s && self.driver.is_running(node)
        };
        let shares = self.audience.shares(at_s(world.measured_s));
        shares.into_iter().filter(is_untold).count()
    }

    /// The frames of all nodes, relative to the payload that has reached programs.
    fn sent_per_needed(&self) -> f64 {
        let nodes = 0..self.audience.lives.len();
        let sent: u64 = nodes.map(|node| self.load(node).1).sum();
        sent as f64 / self.delivered_bytes.max(1) as f64
    }

    fn control_per_needed(&self) -> f64 {
        let sent: u64 = self
            .driver
            .hosts()
            .map(|(_, host)| host.control_bytes)
            .sum();
        sent as f64 / self.delivered_bytes.max(1) as f64
    }

    fn outcome(&self) -> LiveOutcome {
        let (world, nodes) = (self.world, 0..self.audience.lives.len());
        let since = at_s(world.measured_s);
        let peak = |of: fn(Peaks) -> f64| {
            let peaks = nodes.clone().map(|node| of(self.load(node).0));
            peaks.fold(0.0, f64::max)
        };
        let segments = self.audience.segments.iter().filter(|it| it.due >= since);
        let stream_bytes = segments.count().max(1) * self.segment_bytes();
        let control = self.driver.traffic().usage(&self.baseline.0, self.living());
        let relays = self.driver.hosts().map(|(_, host)| host.node.relay());
        let defects = self.driver.defects().iter();
        LiveOutcome {
            nodes: world.relays,
            forged_discarded: relays.map(|it| it.forged(self.overlay)).sum(),
            penalties: self.driver.counts().penalties,
            virtual_s: self.end().since(Time::ZERO).as_secs(),
            events: self.driver.trace.events(),
            trace_hash: self.driver.trace.hash(),
            times_optimum: self.times_optimum(),
            untold: self.untold(),
            sent_per_needed: self.sent_per_needed(),
            control_per_needed: self.control_per_needed(),
            source_copies_minute: self
                .audience
                .copies_in_worst_minute(since, self.segment_bytes()),
            limit_sent: peak(|it| it.sent),
            limit_offered: peak(|it| it.offered),
            backlog_s: peak(|it| it.backlog_s),
            source_copies: (self.sender_bytes() - self.baseline.1) as f64 / stream_bytes as f64,
            control_bytes_per_s: control.sent_mean,
            control_bytes_per_s_worst: control.worst,
            defects: defects.map(|defect| format!("{defect:?}")).collect(),
            ..LiveOutcome::of(
                &self.audience,
                since,
                Duration::from_secs_f64(world.within_s),
            )
        }
    }
}

/// A generated transit-stub network with places for `nodes`.
fn network(scenario: &Scenario, nodes: usize, seed: Seed) -> Result<Network, ScenarioError> {
    let routers = TransitStub::new(&Parameters::for_members(nodes), seed.derive("topology", 0));
    let routers = routers.map_err(|error| ScenarioError::new("world.relays", error))?;
    let topology = Topology::of_transit_stub(routers, nodes, seed.derive("members", 0));
    let topology = topology.map_err(|error| ScenarioError::new("world.relays", error))?;
    Network::new(topology, scenario.conditions, seed)
        .map_err(|it| ScenarioError::new("conditions", it))
}

/// The times of faults that hit the fraction `per_min` of the relays each minute. Their number is
/// fixed, and each is uniformly distributed.
fn fault_times(world: &World, per_min: f64, rng: &mut Rng) -> Vec<Time> {
    let minutes = f64::from(world.duration_s - world.measured_s) / 60.0;
    let expected = world.relays as f64 * per_min * minutes;
    let numbers = (0_u32..).take_while(|&number| f64::from(number) + 0.5 < expected);
    let measured = at_s(world.measured_s).0..at_s(world.duration_s).0;
    numbers
        .map(|_| Time(rng.random_range(measured.clone())))
        .collect()
}

fn at_s(seconds: u32) -> Time {
    Time::from_secs(seconds.into())
}

/// Converts Mbit to bytes.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a scenario's rates are positive and at most 10,000 Mbit/s"
)]
fn bytes_of(mbit: f64) -> u32 {
    (mbit * 125_000.0) as u32
}
