//! Machines with separate clocks, the messages in flight, and the faults that a network can apply.

use std::{
    collections::{BTreeMap, BTreeSet},
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
    time::Duration,
};

use opus_core::{
    ClusterRef, Contact, Input, Machine, NodeId, Output, Seed, Time, codec, testing::contract,
};
use opus_model::Position;

use super::{digest, invariants, network::is_apart};
use crate::{Command, Config, Dicast, Event, Message};

/// Maximum outputs per input: ten for each peer and level, with six nodes on three levels.
const OUTPUTS_MAX: usize = 192;

/// Maximum number of consecutive immediate deliveries; more would indicate a loop.
const EAGER_MAX: usize = 4_096;

/// Number of node groups. Nodes are near within a group and far from other groups.
pub(super) const GROUPS: u8 = 3;

/// Describes a violated invariant, whose name precedes the colon.
pub(super) type Violation = String;

/// Identifies a message by its sender and sequence number.
pub(super) type Id = (u8, u32);

/// One step of a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The message arrives.
    Deliver(Id),
    /// The message is lost.
    Lose(Id),
    /// The message arrives and stays in flight.
    Double(Id),
    /// This node's clock advances to its next deadline.
    Fire(u8),
    /// A node crashes; its peers eventually see their connections close.
    Crash(u8),
    /// A crashed node restarts with `seed` as its contact.
    Restart { node: u8, seed: u8 },
    /// A node receives the command to leave.
    Leave(u8),
    /// A node moves to another group and gets a new coordinate.
    Travel { node: u8, group: u8 },
    /// Partitions the nodes in this bitmap from the others.
    Cut(u8),
    /// The partition ends.
    Heal,
}

/// An input in flight.
#[derive(Clone, Debug)]
pub(super) struct Flight {
    pub(super) id: Id,
    pub(super) to: u8,
    pub(super) what: Payload,
    /// Arrival time in a fault-free run.
    pub(super) due: Time,
}

/// The content of an input in flight.
#[derive(Clone, Debug)]
pub(super) enum Payload {
    /// An encoded message and the name of its kind.
    Message(Rc<[u8]>, &'static str),
    Connected(u8),
    Disconnected(u8),
    DialFailed(u8),
}

/// One node.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) machine: Dicast,
    /// The node's own clock.
    pub(super) clock: Time,
    pub(super) digest: u64,
}

/// The state of all nodes and the network. Clones share unchanged nodes.
#[derive(Clone, Debug)]
pub(super) struct Scene {
    pub(super) config: Config,
    seed: Seed,
    pub(super) nodes: Vec<Option<Rc<Node>>>,
    incarnations: Vec<u64>,
    /// The group of each node.
    pub(super) groups: Vec<u8>,
    pub(super) flights: Vec<Flight>,
    pub(super) links: BTreeSet<(u8, u8)>,
    /// Bitmap of the nodes on one side of the partition.
    pub(super) side: u8,
    /// In a fault-free run, the time from which each clock has a constant offset.
    pub(super) now: Time,
    pub(super) sent: Vec<u32>,
    /// The node that held or was granted each cluster and epoch.
    pub(super) holders: Rc<BTreeMap<ClusterRef, u8>>,
    /// Number of relocated nodes and clusters.
    pub(super) moves: (u32, u32),
    /// Bitmap of the nodes that requested seeds.
    pub(super) wants: u8,
    /// Message kinds that are delivered immediately.
    pub(super) eager: &'static [&'static str],
}

impl Scene {
    /// Creates at most eight unstarted nodes, with a minimum cluster size of `size_min`.
    pub(super) fn new(nodes: u8, size_min: usize, seed: u64) -> Self {
        assert!(nodes <= 8, "a partition bitmap has eight bits");
        let count = usize::from(nodes);
        Self {
            config: Config {
                size_min,
                // Relocation would multiply the schedules that a walk must explore.
                early_relocations: 0,
                relocation_interval: Duration::from_secs(86_400),
                ..Config::default()
            },
            seed: Seed::new(seed),
            nodes: vec![None; count],
            incarnations: vec![0; count],
            groups: (0..nodes).map(|node| node / 3).collect(),
            flights: Vec::new(),
            links: BTreeSet::new(),
            side: 0,
            now: Time::ZERO,
            sent: vec![0; count],
            holders: Rc::default(),
            moves: (0, 0),
            wants: 0,
            eager: &[],
        }
    }

    /// Like [`Scene::new`], but all nodes attempt to relocate constantly.
    pub(super) fn relocating(nodes: u8, size_min: usize, seed: u64) -> Self {
        let mut scene = Self::new(nodes, size_min, seed);
        scene.config.early_relocation_interval = Duration::from_secs(1);
        scene.config.early_relocations = 80;
        scene
    }

    /// Adds one unstarted node.
    pub(super) fn grow(&mut self) {
        self.groups.push(self.count() / 3);
        self.nodes.push(None);
        self.incarnations.push(0);
        self.sent.push(0);
    }

    pub(super) fn count(&self) -> u8 {
        u8::try_from(self.nodes.len()).expect("at most eight")
    }

    /// Starts a node with an optional seed contact.
    pub(super) fn start(&mut self, node: u8, seed: Option<u8>) -> Result<(), Violation> {
        let at = usize::from(node);
        self.incarnations[at] += 1;
        let incarnation = self.incarnations[at];
        let purpose = u64::from(node) << 32 | incarnation;
        let rng = self.seed.derive("machine", purpose).rng();
        let contact = Contact::bare(id_of(node));
        let machine = Dicast::new(self.config.clone(), contact, incarnation, rng);
        let clock = self.now;
        let digest = 0;
        self.nodes[at] = Some(Rc::new(Node {
            machine,
            clock,
            digest,
        }));
        self.locate(node)?;
        let seeds = seed.map(|seed| Contact::bare(id_of(seed)));
        let seeds = seeds.into_iter().collect();
        let command = Command::Start { id: 1, seeds };
        self.touch(node, Some(Input::Command(command)))
    }

    /// Gives a node its coordinate. Groups lie on a line, initially with nodes 0, 1, 2 and 3, 4, 5.
    fn locate(&mut self, node: u8) -> Result<(), Violation> {
        let group = self.groups[usize::from(node)];
        let x = i32::from(node) * 1_000 + i32::from(group) * 40_000;
        let position = Position([x, 0, 0], 1_000, 10);
        let command = Command::Coordinate(position);
        self.touch(node, Some(Input::Command(command)))
    }

    /// Executes a step. Returns false and changes nothing if the step is not applicable.
    pub(super) fn apply(&mut self, step: Step) -> Result<bool, Violation> {
        let done = match step {
            Step::Deliver(id) => match self.position(id).filter(|&at| self.is_next(at)) {
                Some(at) => {
                    let flight = self.flights.remove(at);
                    self.arrive(&flight)?;
                    true
                }
                None => false,
            },
            Step::Double(id) => match self.message_at(id) {
                Some(at) => {
                    let flight = self.flights[at].clone();
                    self.arrive(&flight)?;
                    true
                }
                None => false,
            },
            Step::Lose(id) => match self.message_at(id) {
                Some(at) => {
                    self.flights.remove(at);
                    true
                }
                None => false,
            },
            Step::Fire(node) => self.fire(node)?,
            Step::Crash(node) => self.crash(node),
            Step::Restart { node, seed } => {
                let dead = self.node(node).is_none();
                if dead {
                    self.start(node, Some(seed))?;
                }
                dead
            }
            Step::Leave(node) => {
                let alive = self.node(node).is_some();
                if alive {
                    let leave = Input::Command(Command::Leave);
                    self.touch(node, Some(leave))?;
                }
                alive
            }
            Step::Travel { node, group } => {
                let elsewhere = self.groups[usize::from(node)] != group;
                if elsewhere {
                    self.groups[usize::from(node)] = group;
                    self.locate(node)?;
                }
                elsewhere
            }
            Step::Cut(side) => {
                self.side = side;
                let apart = |flight: &Flight| is_apart(side, flight.id.0, flight.to);
                self.flights
                    .retain(|flight| !flight.is_message() || !apart(flight));
                true
            }
            Step::Heal => std::mem::take(&mut self.side) != 0,
        };
        if done {
            self.absorb()?;
        }
        Ok(done)
    }

    fn position(&self, id: Id) -> Option<usize> {
        self.flights.iter().position(|flight| flight.id == id)
    }

    fn message_at(&self, id: Id) -> Option<usize> {
        let at = self.position(id)?;
        self.flights[at].is_message().then_some(at)
    }

    /// Whether the input at `at` may be delivered next. Messages can overtake each other, but
    /// connection events for one peer stay in order.
    pub(super) fn is_next(&self, at: usize) -> bool {
        let flight = &self.flights[at];
        let peer = flight.what.peer();
        let before = |it: &Flight| it.to == flight.to && it.what.peer() == peer;
        peer.is_none() || !self.flights[..at].iter().any(before)
    }

    pub(super) fn node(&self, node: u8) -> Option<&Node> {
        self.nodes.get(usize::from(node))?.as_deref()
    }

    /// Iterates over the running nodes.
    pub(super) fn alive(&self) -> impl Iterator<Item = (u8, &Node)> {
        let numbered = (0..).zip(&self.nodes);
        let nodes = numbered.filter_map(|(at, node)| Some((at, &**node.as_ref()?)));
        nodes.filter(|(_, node)| node.machine.ctx.me.running)
    }

    /// Delivers all inputs of the immediate kinds.
    fn absorb(&mut self) -> Result<(), Violation> {
        for _ in 0..EAGER_MAX {
            let eager = |&at: &usize| {
                let kind = self.flights[at].kind();
                self.eager.contains(&kind) && self.is_next(at)
            };
            let Some(at) = (0..self.flights.len()).find(eager) else {
                return Ok(());
            };
            let flight = self.flights.remove(at);
            self.arrive(&flight)?;
        }
        Err(format!("loop: {EAGER_MAX} messages in a row"))
    }

    fn fire(&mut self, node: u8) -> Result<bool, Violation> {
        let Some(at) = self.node(node).and_then(|it| it.machine.poll_timeout()) else {
            return Ok(false);
        };
        self.fire_at(node, at.at)?;
        Ok(true)
    }

    /// Fires the timers that are due at this time of the node's clock.
    pub(super) fn fire_at(&mut self, node: u8, at: Time) -> Result<(), Violation> {
        self.set_clock(node, at);
        self.touch(node, None)
    }

    /// Clocks do not go back.
    pub(super) fn set_clock(&mut self, node: u8, at: Time) {
        if let Some(node) = &mut self.nodes[usize::from(node)]
            && node.clock < at
        {
            Rc::make_mut(node).clock = at;
        }
    }

    fn crash(&mut self, node: u8) -> bool {
        if self.nodes[usize::from(node)].take().is_none() {
            return false;
        }
        self.flights.retain(|flight| flight.to != node);
        let linked = |&(a, b): &(u8, u8)| a == node || b == node;
        let gone: Vec<_> = self.links.iter().copied().filter(linked).collect();
        for (a, b) in gone {
            self.links.remove(&(a, b));
            let peer = if a == node { b } else { a };
            self.enqueue(node, peer, Payload::Disconnected(node));
        }
        true
    }

    pub(super) fn arrive(&mut self, flight: &Flight) -> Result<(), Violation> {
        let to = flight.to;
        if self.node(to).is_none() {
            return Ok(());
        }
        let input = match &flight.what {
            Payload::Message(bytes, kind) => {
                let from = id_of(flight.id.0);
                let message = codec::decode_wire::<Message>(bytes)
                    .map_err(|e| format!("refused: {kind} of {from:?}: {e}"))?;
                Input::Received { from, message }
            }
            Payload::Connected(peer) => Input::Connected(id_of(*peer)),
            Payload::Disconnected(peer) => Input::Disconnected(id_of(*peer)),
            Payload::DialFailed(peer) => Input::DialFailed(id_of(*peer)),
        };
        self.touch(to, Some(input))
    }

    /// Feeds a machine an input, or its timeout if there is none. Then executes its outputs and
    /// checks the invariants.
    fn touch(&mut self, node: u8, input: Option<Input<Command, Message>>) -> Result<(), Violation> {
        let Some(touched) = &mut self.nodes[usize::from(node)] else {
            return Ok(());
        };
        let it = Rc::make_mut(touched);
        let clock = it.clock;
        let wanted = it
            .machine
            .relocation
            .candidate()
            .filter(|wanted| match &input {
                Some(Input::Received { from, message }) => {
                    from == wanted && matches!(message, Message::Welcome(_))
                }
                Some(_) | None => false,
            });
        let before = levels_under(&it.machine, wanted);
        let free = invariants::movable(&it.machine);
        let handle = || match input {
            Some(input) => it.machine.handle(clock, input),
            None => contract::timeout(&mut it.machine, clock),
        };
        catch_unwind(AssertUnwindSafe(handle))
            .map_err(|_| format!("panic: of node {node} at {clock:?}"))?;
        let outputs: Vec<_> = std::iter::from_fn(|| it.machine.poll_output())
            .take(OUTPUTS_MAX + 1)
            .collect();
        it.digest = digest::of(&it.machine, it.clock);
        let after = levels_under(&it.machine, wanted).into_iter();
        for level in after.filter(|level| !before.contains(level)) {
            if !free.contains(&level) {
                return Err(format!("moves: node {node} relocates at level {level}"));
            }
            self.moves.0 += u32::from(level == 1);
            self.moves.1 += u32::from(level > 1);
        }
        if outputs.len() > OUTPUTS_MAX {
            return Err(format!(
                "bounds: node {node} made {} outputs",
                outputs.len()
            ));
        }
        invariants::node(&it.machine)?;
        self.note_roles(node)?;
        let mut measures = Vec::new();
        for output in outputs {
            match output {
                Output::Send { to, message, .. } => self.send(node, to, &message)?,
                Output::Dial(peer) => self.dial(node, index_of(peer)),
                Output::Penalise(peer, why) => {
                    return Err(format!("penalty: node {node} against {peer:?}: {why:?}"));
                }
                Output::Event(Event::Measure { id, targets }) => measures.push((id, targets)),
                Output::Event(Event::WantSeeds) => self.wants |= 1 << node,
                Output::Release(_) | Output::Event(_) => {}
            }
        }
        for (id, targets) in measures {
            for target in targets {
                let rtt_us = self.rtt_us(node, index_of(target.id));
                let peer = target.id;
                let answer = Input::Command(Command::Measured { id, peer, rtt_us });
                self.touch(node, Some(answer))?;
            }
        }
        Ok(())
    }

    /// Sends a node a directory result with these contacts.
    pub(super) fn found(&mut self, node: u8, others: &[u8]) -> Result<(), Violation> {
        let contacts = others.iter().map(|&other| Contact::bare(id_of(other)));
        let contacts = contacts.collect();
        let found = Input::Command(Command::Found {
            id: 2,
            name: None,
            contacts,
        });
        self.touch(node, Some(found))
    }
}

impl Payload {
    /// Returns the peer of a connection event.
    fn peer(&self) -> Option<u8> {
        match self {
            Self::Message(..) => None,
            Self::Connected(peer) | Self::Disconnected(peer) | Self::DialFailed(peer) => {
                Some(*peer)
            }
        }
    }
}

impl Flight {
    pub(super) fn is_message(&self) -> bool {
        matches!(self.what, Payload::Message(..))
    }

    pub(super) fn kind(&self) -> &'static str {
        match &self.what {
            Payload::Message(_, kind) => kind,
            Payload::Connected(_) => "Connected",
            Payload::Disconnected(_) => "Disconnected",
            Payload::DialFailed(_) => "DialFailed",
        }
    }
}

/// Returns the levels at which a machine is a member under this agent.
fn levels_under(machine: &Dicast, agent: Option<NodeId>) -> Vec<u8> {
    let mut levels: Vec<u8> = machine.ctx.tree.membership_levels().collect();
    levels.retain(|&level| {
        let membership = machine.ctx.tree.membership(level);
        membership.is_some_and(|it| Some(it.view.agent.id) == agent)
    });
    levels
}

pub(super) fn id_of(node: u8) -> NodeId {
    NodeId::from_index(u32::from(node))
}

pub(super) fn index_of(id: NodeId) -> u8 {
    u8::try_from(id.index()).expect("there are at most eight nodes")
}
