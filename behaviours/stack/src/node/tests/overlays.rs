//! Overlay nodes in virtual time. Every control message and every frame passes through its codec.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each test matches only the events that it checks"
)]

mod delivery;
mod failover;
mod groups;
mod help;
mod lending;
mod many;
mod plans;
mod programs;
mod scenarios;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use opus_apps::{AppKind, AppRef, SignedApp, Spec, owner_of};
use opus_core::{
    Contact, Deadline, Input, Lane, Limits, Machine, Malformed, NodeId, Output, OverlayId, Rng,
    Seed, Time, Wire,
    testing::{Net, Wake, node, test_seed},
};
use opus_relay::{SendError, SentBatch};
use opus_site::{AttachOptions, CellEvent, Command, Event, MemberState, Role, Site};
use rand::RngExt;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::{MachineCommand, NodeEvent, OverlayConfig, OverlayEnvelope, OverlayNode};

const OWNER: [u8; 32] = [3; 32];
/// Bytes of frames in one write.
const BUDGET: usize = 16 << 10;

/// A node whose frames also travel as messages, and whose programs take each delivery immediately.
#[derive(Debug)]
struct TestNode {
    peer: OverlayNode,
    now: Time,
    filling: Vec<NodeId>,
    taken: Vec<(u32, u64)>,
    /// Peers that are reachable only through circuits.
    circuit_peers: BTreeSet<NodeId>,
    /// Result of the last [`TestCommand::Publish`].
    published: Option<Result<SentBatch, SendError>>,
}

#[derive(Debug)]
enum TestCommand {
    Machine(MachineCommand),
    /// Sends one frame of a local program.
    Say(opus_relay::FlowId, Bytes),
    /// Calls [`OverlayNode::publish`] for flow 0.
    Publish(OverlayId, Vec<Bytes>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a test has few of them")]
enum TestMessage {
    Control(OverlayEnvelope),
    Frames(ByteBuf),
}

impl Wire for TestMessage {
    const LIMITS: Limits = Limits {
        bytes: 1 << 20,
        ..OverlayEnvelope::LIMITS
    };

    fn check(&mut self) -> Result<(), Malformed> {
        match self {
            Self::Control(message) => message.check(),
            Self::Frames(_) => Ok(()),
        }
    }
}

impl TestNode {
    fn received(&mut self, from: NodeId, bytes: &[u8]) {
        let mut rest = bytes;
        while let Some((length, tail)) = rest.split_first_chunk() {
            let length = u32::from_le_bytes(*length) as usize;
            let (frame, tail) = tail.split_at(length);
            assert!(
                self.peer
                    .received(self.now, from, Bytes::copy_from_slice(frame))
            );
            rest = tail;
        }
    }

    fn frames(&mut self) -> Option<Output<TestMessage, NodeEvent>> {
        while let Some(to) = self.filling.pop().or_else(|| self.peer.poll_wake()) {
            let mut out = BytesMut::new();
            if self.peer.fill(self.now, to, &mut out, BUDGET) {
                self.filling.push(to);
            }
            if !out.is_empty() {
                return Some(Output::Send {
                    to,
                    message: TestMessage::Frames(ByteBuf::from(out.to_vec())),
                    lane: Lane::Bulk,
                });
            }
        }
        None
    }

    fn take(&mut self) -> bool {
        let taken = std::mem::take(&mut self.taken);
        for &(att, bytes) in &taken {
            let command = MachineCommand::Relay(opus_relay::Command::Taken {
                att,
                frames: 1,
                bytes,
            });
            self.peer.handle(self.now, Input::Command(command));
        }
        !taken.is_empty()
    }
}

impl Machine for TestNode {
    const PROTOCOL: &'static str = opus_core::protocol!("whole");
    type Command = TestCommand;
    type Message = TestMessage;
    type Event = NodeEvent;

    fn handle(&mut self, now: Time, input: Input<TestCommand, TestMessage>) {
        self.now = now;
        let input = match input {
            Input::Command(TestCommand::Machine(command)) => Input::Command(command),
            Input::Command(TestCommand::Publish(overlay, frames)) => {
                self.published = Some(self.peer.publish(now, overlay, 0, &frames, false));
                return;
            }
            Input::Command(TestCommand::Say(flow, frame)) => {
                let relay = &mut self.peer.machines.overlays.as_mut().unwrap().relay;
                let options = opus_relay::SendOptions::default();
                self.published = Some(relay.send_as(now, flow, &[frame], options));
                return self.peer.pump(now);
            }
            Input::Connected(peer) if self.circuit_peers.contains(&peer) => {
                return self.peer.circuit(now, peer, true);
            }
            Input::Disconnected(peer) if self.circuit_peers.contains(&peer) => {
                return self.peer.circuit(now, peer, false);
            }
            Input::Connected(peer) => Input::Connected(peer),
            Input::Disconnected(peer) => Input::Disconnected(peer),
            Input::DialFailed(peer) => Input::DialFailed(peer),
            Input::Received {
                from,
                message: TestMessage::Control(message),
            } => Input::Received { from, message },
            Input::Received {
                from,
                message: TestMessage::Frames(bytes),
            } => return self.received(from, &bytes),
        };
        self.peer.handle(now, input);
    }

    fn handle_timeout(&mut self, now: Time) {
        self.now = now;
        self.peer.handle_timeout(now);
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        self.peer.poll_timeout()
    }

    fn poll_output(&mut self) -> Option<Output<TestMessage, NodeEvent>> {
        loop {
            let Some(output) = self.peer.poll_output() else {
                let frames = self.frames();
                if frames.is_none() && self.take() {
                    continue;
                }
                return frames;
            };
            if let Output::Event(NodeEvent::Delivery(delivery)) = &output {
                self.taken.push((delivery.att, delivery.data.len() as u64));
            }
            return Some(output.map_message(TestMessage::Control));
        }
    }
}

/// Limits each sender to one copy.
fn one_copy(spec: &mut Spec) {
    spec.delivery = Some(opus_apps::Delivery {
        sender_copies: Some(1),
        ..opus_apps::Delivery::default_for(spec.class())
    });
}

fn resuming(resume: Option<(NodeId, u64)>) -> AttachOptions {
    AttachOptions {
        resume,
        ..AttachOptions::default()
    }
}

fn test_node(index: u32, boots: u64, seed: &Seed) -> TestNode {
    let mut config = OverlayConfig::default();
    config.site.secret = [index.to_le_bytes()[0]; 32];
    let seed = seed.derive("node", u64::from(index));
    TestNode {
        peer: OverlayNode::new(config, Contact::bare(node(index)), &seed, boots),
        now: Time::ZERO,
        filling: Vec::new(),
        taken: Vec::new(),
        circuit_peers: BTreeSet::new(),
        published: None,
    }
}

/// Nodes in a plane; the source is node 0, all others are sinks.
struct World {
    net: Net<TestNode>,
    seed: Seed,
    rng: Rng,
    overlay: OverlayId,
    nodes: u32,
    /// Reliability target of the deployed application.
    reliability: f64,
    deadline_ms: u32,
    kind: AppKind,
    /// Index of the source's node.
    source: u32,
    /// Number of starts of each node.
    boots: BTreeMap<u32, u64>,
    /// The first sequence number and the frame count of each publish call.
    sent: Vec<SentBatch>,
}

impl World {
    fn new(nodes: u32, seed: u64) -> Self {
        Self::with_homes(nodes, 0, seed)
    }

    /// The first `homes` nodes reach each other only through circuits.
    fn with_homes(nodes: u32, homes: u32, seed: u64) -> Self {
        let seed = Seed::new(test_seed(seed));
        let mut rng = seed.derive("plane", 0).rng();
        let places: Vec<(f64, f64)> = (0..nodes)
            .map(|_| (rng.random_range(0.0..40.0), rng.random_range(0.0..40.0)))
            .collect();
        let delay = move |a: NodeId, b: NodeId| {
            let (a, b) = (places[a.index() as usize], places[b.index() as usize]);
            Duration::from_secs_f64((1.0 + (a.0 - b.0).hypot(a.1 - b.1)) / 1_000.0)
        };
        let machine = |index| {
            let mut machine = test_node(index, 1, &seed);
            if index < homes {
                machine.circuit_peers = (0..homes).map(node).collect();
            }
            (node(index), machine)
        };
        let net = Net::new((0..nodes).map(machine)).with_delay(delay);
        let mut world = Self {
            net,
            seed,
            rng,
            overlay: opus_apps::overlay_of("a", &owner_of(&OWNER)),
            nodes,
            reliability: 1.0,
            deadline_ms: 1_000,
            kind: AppKind::Multicast,
            source: 0,
            boots: BTreeMap::new(),
            sent: Vec::new(),
        };
        for index in 0..nodes {
            world.bootstrap(index);
        }
        world
    }

    /// Connects a node to its successor and to two random nodes.
    fn bootstrap(&mut self, index: u32) {
        let next = (index + 1) % self.nodes;
        let others = [
            next,
            self.rng.random_range(0..self.nodes),
            self.rng.random_range(0..self.nodes),
        ];
        for other in others {
            self.net.connect(node(index), node(other));
        }
    }

    fn site(&mut self, at: u32, command: Command) {
        let command = TestCommand::Machine(MachineCommand::Site(command));
        self.net.command(node(at), command);
    }

    /// Crashes a node, and restarts it without state after `secs`.
    fn restart(&mut self, at: u32, secs: u64) {
        self.net.crash(node(at));
        self.run(secs);
        let boots = self.boots.entry(at).or_insert(1);
        *boots += 1;
        let (boots, seed) = (*boots, self.seed);
        self.net.insert(node(at), test_node(at, boots, &seed));
        self.bootstrap(at);
    }

    fn start_source(&mut self) {
        self.deploy(|_| {});
        self.attach(0, Role::Source);
    }

    /// Starts the source, and attaches `sinks` two seconds later.
    fn start(&mut self, sinks: Range<u32>) {
        self.start_source();
        self.run(2);
        for at in sinks {
            self.attach(at, Role::Sink);
        }
    }

    /// Deploys the application at node 0, after `adjust` has changed its spec.
    fn deploy(&mut self, adjust: impl FnOnce(&mut Spec)) {
        let mut spec = Spec::new("a", self.kind, 1).unwrap();
        spec.sla.reliability = self.reliability;
        spec.sla.latency_ms = self.deadline_ms;
        spec.sla.deadline_ms = self.deadline_ms;
        adjust(&mut spec);
        let signed = SignedApp::sign(&spec, "main", &OWNER).unwrap().encode();
        let deploy = Command::Deploy {
            id: 1,
            signed,
            dry_run: false,
        };
        self.site(0, deploy);
    }

    fn attach(&mut self, at: u32, role: Role) {
        self.attach_resuming(at, role, None);
    }

    fn attach_resuming(&mut self, at: u32, role: Role, resume: Option<(NodeId, u64)>) {
        let att = match role {
            Role::Sink => 1,
            Role::Source => 2,
            Role::Peer => 3,
        };
        programs::attach(self, (at, att), role, resuming(resume));
    }

    /// A world in which the source and all sinks have joined the tree.
    fn settled(nodes: u32, seed: u64) -> Self {
        let mut world = Self::new(nodes, seed);
        world.start(1..nodes);
        world.run(20);
        world
    }

    fn run(&mut self, secs: u64) {
        self.net.run_for(Duration::from_secs(secs));
    }

    fn publish_at(&mut self, at: u32, frames: Vec<Bytes>) -> Result<SentBatch, SendError> {
        let publish = TestCommand::Publish(self.overlay, frames);
        self.net.command(node(at), publish);
        let result = self.net.machine(node(at)).published;
        result.expect("publish returns immediately")
    }

    /// Sends `count` frames, 10 every 20 ms, waiting when the window is full.
    fn publish(&mut self, count: usize) {
        let mut left = count;
        for _ in 0..100_000 {
            if left == 0 {
                return;
            }
            let frames: Vec<Bytes> = (0..left.min(10))
                .map(|i| Bytes::from(vec![i.to_le_bytes()[0]; 100]))
                .collect();
            match self.publish_at(self.source, frames) {
                Ok(sent) => {
                    left -= sent.n;
                    self.sent.push(sent);
                }
                Err(SendError::Blocked) => {}
                Err(error) => panic!("{error}"),
            }
            self.net.run_for(Duration::from_millis(20));
        }
        panic!("the source stayed blocked with {left} of {count} frames unsent");
    }

    /// All sequence numbers sent, in order.
    fn sequences(&self) -> Vec<u64> {
        self.sent
            .iter()
            .flat_map(|sent| sent.seq..sent.seq + sent.n as u64)
            .collect()
    }

    /// The sequence numbers that each sink received, in order.
    fn delivered(&self) -> BTreeMap<NodeId, Vec<u64>> {
        let mut delivered: BTreeMap<NodeId, Vec<u64>> = BTreeMap::new();
        for (_, at, event) in &self.net.events {
            if let NodeEvent::Delivery(delivery) = event {
                delivered.entry(*at).or_default().push(delivery.seq);
            }
        }
        delivered
    }

    /// Asserts that each sink that received anything received all frames, in order.
    fn assert_sinks_are_complete(&self) {
        let sent = self.sequences();
        for (at, got) in self.delivered() {
            assert_eq!(got, sent, "{at:?}");
        }
    }

    fn peer(&self, at: u32) -> &OverlayNode {
        &self.net.machine(node(at)).peer
    }

    fn joined(&self) -> Vec<NodeId> {
        let members = self.peer(self.source).site().members(self.overlay);
        let joined = members
            .into_iter()
            .filter(|member| member.state == MemberState::Joined);
        joined.map(|member| member.contact.id).collect()
    }

    /// A node with children that is not the root.
    fn inner_node(&self) -> u32 {
        let children = |&at: &u32| {
            let edges = self.peer(at).site().edges(self.overlay);
            edges.map_or(0, |(_, children)| children.len())
        };
        (1..self.nodes)
            .max_by_key(children)
            .filter(|at| children(at) > 0)
            .expect("the tree has an inner node")
    }
}
