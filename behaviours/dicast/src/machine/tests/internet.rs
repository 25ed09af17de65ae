//! A small model internet: public nodes, and homes whose routers drop incoming dials.
//!
//! Each machine runs in a model of its node, which keeps connections to public nodes, reports new
//! peers to the machine, and closes dead connections. Connections can be dead without either end
//! knowing, and then block new dials.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{
    ClusterRef, Contact, Input, Machine, NodeId, Output, Rng, Seed, Time, seed::test_seed,
};
use rand::seq::IndexedRandom;

use crate::{Command, Config, Dicast, Event, Message};

mod counts;

/// One-way delay within a home, and between any other two nodes.
const NEAR: Duration = Duration::from_millis(1);
const FAR: Duration = Duration::from_millis(25);
/// Timeout of a dial.
const DIAL_MAX: Duration = Duration::from_secs(10);
/// Interval at which a node dials the public nodes to which it has no connection.
const REDIAL: Duration = Duration::from_secs(5);
/// Public nodes to which a node keeps connections.
const KEPT: usize = 3;
/// A node without a connection starts its join search after this.
const START_MAX: Duration = Duration::from_secs(5);
/// A dead connection closes after this timeout of libp2p's ping over TCP.
const DEAD_MAX: Duration = Duration::from_secs(60);
/// Time in which a node finds out whether a reported connection is dead.
const CHECK: Duration = Duration::from_secs(2);
/// A connection that neither end wants closes after this.
const IDLE: Duration = Duration::from_secs(10);
/// Time until a new public node has confirmed its reachability.
const PROVEN: Duration = Duration::from_secs(10);
/// Maximum duration of a graceful shutdown.
const FAREWELL: Duration = Duration::from_secs(4);
/// Maximum number of connected peers that a node reports at once.
const NAMED: usize = 8;
/// Seconds for which the counts have to stay complete.
const LASTS: u64 = 15;

#[derive(Clone, Copy, Debug)]
struct Link {
    number: u64,
    /// The connection drops all traffic, and neither end knows.
    dead: bool,
    used: Time,
}

#[derive(Default)]
struct Node {
    machine: Option<Dicast>,
    /// The node's home, or `None` if it has a public address.
    home: Option<usize>,
    boots: u64,
    started: bool,
    was_proven: bool,
    wanted: BTreeSet<usize>,
    dialling: BTreeSet<usize>,
    /// Public nodes that it keeps a connection to.
    kept: BTreeSet<usize>,
}

enum Action {
    Message(usize, usize, u64, Box<Message>),
    Dialled(usize, usize, u64),
    DialFailed(usize, usize, u64),
    /// One end learns that a connection is gone.
    Closed(usize, usize, u64),
    /// The protocols of a peer are known.
    Met(usize, usize, u64),
    Measured(usize, u64, usize, Option<u32>),
    /// A node checks whether a connection is dead.
    Checked(usize, usize, u64),
    Redial(usize, u64),
    StartLate(usize, u64),
    Proven(usize, u64),
    Stop(usize, u64),
}

pub(super) struct Internet {
    config: Config,
    seed: Seed,
    rng: Rng,
    now: Time,
    number: u64,
    nodes: Vec<Node>,
    /// Connections by their two ends, the smaller first.
    links: BTreeMap<(usize, usize), Link>,
    actions: BTreeMap<(Time, u64), Action>,
    /// Homes without a connection to the outside.
    cut: BTreeSet<usize>,
    /// Whether relays connect all nodes that cannot dial each other.
    pub(super) relayed: bool,
}

impl Internet {
    /// Creates `public` nodes, followed by the nodes of each home. None is started.
    pub(super) fn new(public: usize, homes: &[usize], config: Config, seed: u64) -> Self {
        let seed = Seed::new(test_seed(seed));
        let homes = homes.iter().enumerate();
        let homes = homes.flat_map(|(home, &nodes)| std::iter::repeat_n(Some(home), nodes));
        let homes = std::iter::repeat_n(None, public).chain(homes);
        let node = |home| Node {
            home,
            ..Node::default()
        };
        Self {
            config,
            seed,
            rng: seed.derive("internet", 0).rng(),
            now: Time::ZERO,
            number: 0,
            nodes: homes.map(node).collect(),
            links: BTreeMap::new(),
            actions: BTreeMap::new(),
            cut: BTreeSet::new(),
            relayed: false,
        }
    }

    /// Starts all nodes during `within`, and waits until each counts all.
    pub(super) fn form(&mut self, within: Duration, formed_max: Duration) {
        let pause = within.div_f64(self.nodes.len() as f64);
        for node in 0..self.nodes.len() {
            self.start(node);
            self.run_for(pause);
        }
        let formed = self.recovers_within(formed_max.as_secs());
        assert!(formed.is_some(), "{}", self.describe());
    }

    pub(super) fn start(&mut self, node: usize) {
        let public = self.nodes.iter().take_while(|it| it.home.is_none()).count();
        let others: Vec<usize> = (0..public).filter(|it| *it != node).collect();
        // Every node has the first public node in its configuration.
        let more = others.sample(&mut self.rng, KEPT).copied();
        let first = others.first().copied();
        let mut kept: BTreeSet<usize> = first.into_iter().chain(more).take(KEPT).collect();
        // mDNS finds the nodes of the same home.
        let home = self.nodes[node].home;
        let housemates = (public..self.nodes.len()).filter(|it| *it != node);
        let housemates: Vec<usize> = housemates
            .filter(|it| self.nodes[*it].home == home)
            .collect();
        kept.extend(housemates.sample(&mut self.rng, if home.is_some() { KEPT } else { 0 }));
        let state = &mut self.nodes[node];
        assert!(state.machine.is_none());
        state.boots += 1;
        state.started = false;
        state.kept = kept;
        let boots = state.boots;
        let rng = self
            .seed
            .derive("machine", (node as u64) << 16 | boots)
            .rng();
        let me = Contact::bare(id(node));
        state.machine = Some(Dicast::new(self.config.clone(), me, boots, rng));
        let proven = if state.was_proven {
            Duration::ZERO
        } else {
            PROVEN
        };
        if state.home.is_none() {
            self.after(proven, Action::Proven(node, boots));
        }
        self.command(node, Command::Reachable(false));
        self.after(Duration::ZERO, Action::Redial(node, boots));
        self.after(START_MAX, Action::StartLate(node, boots));
    }

    /// The process ends; its system closes all connections.
    pub(super) fn crash(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        if state.machine.take().is_none() {
            return;
        }
        state.wanted.clear();
        state.dialling.clear();
        for peer in 0..self.nodes.len() {
            if let Some(link) = self.links.remove(&pair(node, peer)) {
                let open = !link.dead && self.is_open(node, peer);
                let wait = if open {
                    self.one_way(node, peer)
                } else {
                    DEAD_MAX
                };
                self.after(wait, Action::Closed(peer, node, link.number));
            }
        }
    }

    /// Transfers the node's roles, then stops it.
    pub(super) fn leave(&mut self, node: usize) {
        let boots = self.nodes[node].boots;
        self.after(FAREWELL, Action::Stop(node, boots));
        self.command(node, Command::Leave);
    }

    /// Disconnects the home from the outside.
    pub(super) fn cut(&mut self, home: usize) {
        self.cut.insert(home);
    }

    pub(super) fn heal(&mut self, home: usize) {
        self.cut.remove(&home);
    }

    /// The home has a new address: all its connections to the outside are dead.
    pub(super) fn renumber(&mut self, home: usize) {
        let homes: Vec<_> = self.nodes.iter().map(|node| node.home).collect();
        for (&(one, other), link) in &mut self.links {
            let concerned = homes[one] == Some(home) || homes[other] == Some(home);
            link.dead |= concerned && homes[one] != homes[other];
        }
    }

    /// Moves the node to another home, which kills all its connections.
    pub(super) fn carry(&mut self, node: usize, home: usize) {
        for (&(one, other), link) in &mut self.links {
            link.dead |= one == node || other == node;
        }
        self.nodes[node].home = Some(home);
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        loop {
            let action = self.actions.first_key_value().map(|(&(at, _), _)| at);
            let timers = self.nodes.iter().enumerate().filter_map(|(node, state)| {
                Some((state.machine.as_ref()?.poll_timeout()?.at, node))
            });
            let timer = timers.min();
            let next = action.into_iter().chain(timer.map(|(at, _)| at)).min();
            let Some(at) = next.filter(|at| *at <= end) else {
                break;
            };
            self.now = self.now.max(at);
            if action == Some(at) {
                let (_, action) = self.actions.pop_first().expect("the queue is not empty");
                self.happen(action);
            } else if let Some((_, node)) = timer {
                let now = self.now;
                if let Some(machine) = &mut self.nodes[node].machine {
                    machine.handle_timeout(now);
                }
                self.drain(node);
            }
        }
        self.now = end;
        self.close_idle();
        self.assert_fenced();
    }

    /// Asserts that no two nodes hold the same cluster and epoch.
    fn assert_fenced(&self) {
        let mut held: BTreeMap<ClusterRef, usize> = BTreeMap::new();
        for (node, machine) in self.running() {
            for view in machine.agent_views() {
                let other = held.insert(view.cluster, node);
                assert!(other.is_none(), "{node} and {other:?} hold one cluster");
            }
        }
    }

    fn close_idle(&mut self) {
        let now = self.now;
        let wants = |from: usize, to: usize| {
            let node = &self.nodes[from];
            node.wanted.contains(&to) || node.kept.contains(&to)
        };
        let idle = self.links.iter().filter(|&(&(one, other), link)| {
            !wants(one, other) && !wants(other, one) && now.since(link.used) >= IDLE
        });
        let idle: Vec<_> = idle.map(|(&ends, link)| (ends, *link)).collect();
        for ((one, other), link) in idle {
            self.links.remove(&(one, other));
            for (node, peer) in [(one, other), (other, one)] {
                self.after(Duration::ZERO, Action::Closed(node, peer, link.number));
            }
        }
    }

    fn after(&mut self, wait: Duration, action: Action) {
        self.number += 1;
        self.actions.insert((self.now + wait, self.number), action);
    }

    fn one_way(&self, one: usize, other: usize) -> Duration {
        let home = self.nodes[one].home;
        let near = home.is_some() && home == self.nodes[other].home;
        if near { NEAR } else { FAR }
    }

    /// Whether traffic can pass between two nodes.
    fn is_open(&self, one: usize, other: usize) -> bool {
        let (one, other) = (self.nodes[one].home, self.nodes[other].home);
        let cut = |home: Option<usize>| home.is_some_and(|home| self.cut.contains(&home));
        one.is_some() && one == other || !cut(one) && !cut(other)
    }

    fn can_dial(&self, from: usize, to: usize) -> bool {
        let home = self.nodes[to].home;
        let known = home.is_none() || home == self.nodes[from].home || self.relayed;
        known && self.is_open(from, to)
    }

    fn dial(&mut self, from: usize, to: usize) {
        if self.links.contains_key(&pair(from, to)) || !self.nodes[from].dialling.insert(to) {
            return;
        }
        let boots = self.nodes[from].boots;
        let round_trip = self.one_way(from, to) * 2;
        if !self.can_dial(from, to) {
            self.after(DIAL_MAX, Action::DialFailed(from, to, boots));
        } else if self.nodes[to].machine.is_none() {
            self.after(round_trip, Action::DialFailed(from, to, boots));
        } else {
            self.after(round_trip * 2, Action::Dialled(from, to, boots));
        }
    }

    fn command(&mut self, node: usize, command: Command) {
        self.input(node, Input::Command(command));
    }

    fn input(&mut self, node: usize, input: Input<Command, Message>) {
        let now = self.now;
        if let Some(machine) = &mut self.nodes[node].machine {
            machine.handle(now, input);
            self.drain(node);
        }
    }

    fn drain(&mut self, node: usize) {
        while let Some(output) = self.nodes[node]
            .machine
            .as_mut()
            .and_then(Machine::poll_output)
        {
            match output {
                Output::Send { to, message, .. } => self.send(node, index(to), message),
                Output::Dial(peer) => {
                    self.nodes[node].wanted.insert(index(peer));
                    self.dial(node, index(peer));
                }
                Output::Release(peer) => {
                    self.nodes[node].wanted.remove(&index(peer));
                }
                Output::Penalise(peer, why) => panic!("{node} penalises {peer:?}: {why:?}"),
                Output::Event(event) => self.on_event(node, event),
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        let open = self.is_open(from, to);
        let now = self.now;
        let Some(link) = self.links.get_mut(&pair(from, to)) else {
            return;
        };
        link.used = now;
        if open && !link.dead {
            let number = link.number;
            let action = Action::Message(from, to, number, Box::new(message));
            self.after(self.one_way(from, to), action);
        }
    }

    fn on_event(&mut self, node: usize, event: Event) {
        match event {
            Event::Measure { id, targets } => {
                for target in targets {
                    let to = index(target.id);
                    let up = self.nodes[to].machine.is_some() && self.is_open(node, to);
                    let link = self.links.get(&pair(node, to));
                    let reached = match link {
                        Some(link) => !link.dead,
                        None => self.can_dial(node, to),
                    };
                    let rtt = self.one_way(node, to) * 2;
                    if up && reached {
                        let us = u32::try_from(rtt.as_micros()).unwrap();
                        self.after(rtt * 2, Action::Measured(node, id, to, Some(us)));
                    } else {
                        self.after(DIAL_MAX, Action::Measured(node, id, to, None));
                    }
                }
            }
            Event::WantSeeds => self.introduce(node),
            Event::Unresponsive(peer) => {
                let link = self.links.get(&pair(node, index(peer)));
                let number = link.map_or(0, |link| link.number);
                self.after(CHECK, Action::Checked(node, index(peer), number));
            }
            Event::Left => {
                let boots = self.nodes[node].boots;
                let leaving = self
                    .actions
                    .values()
                    .any(|action| matches!(action, Action::Stop(who, _) if *who == node));
                if leaving {
                    self.after(Duration::from_millis(100), Action::Stop(node, boots));
                }
            }
            Event::Refused { .. }
            | Event::Joined(_)
            | Event::Address(_)
            | Event::Want(_)
            | Event::Publish { .. }
            | Event::MemberUp(_)
            | Event::MemberDown(_)
            | Event::AgentChanged(_)
            | Event::AgentRemoved(_)
            | Event::RootChanged(_) => {}
        }
    }

    /// Reports connected peers to the machine.
    fn introduce(&mut self, node: usize) {
        let peers = (0..self.nodes.len())
            .filter(|peer| *peer != node && self.links.contains_key(&pair(node, *peer)));
        let peers: Vec<usize> = peers.collect();
        let named = peers.sample(&mut self.rng, NAMED).copied();
        let contacts: Vec<Contact> = named.map(|peer| Contact::bare(id(peer))).collect();
        if !contacts.is_empty() {
            self.command(node, found(contacts));
        }
    }

    fn happen(&mut self, action: Action) {
        let lives = |node: usize, boots: u64| {
            self.nodes[node].machine.is_some() && self.nodes[node].boots == boots
        };
        match action {
            Action::Message(from, to, number, message) => {
                let link = self.links.get(&pair(from, to));
                let up = link.is_some_and(|link| link.number == number && !link.dead);
                if up && self.is_open(from, to) {
                    let (from, message) = (id(from), *message);
                    self.input(to, Input::Received { from, message });
                }
            }
            Action::Dialled(from, to, boots) => {
                if lives(from, boots) {
                    self.on_dialled(from, to);
                }
            }
            Action::DialFailed(from, to, boots) => {
                if lives(from, boots) {
                    self.nodes[from].dialling.remove(&to);
                    let wanted = self.nodes[from].wanted.contains(&to);
                    if wanted && !self.links.contains_key(&pair(from, to)) {
                        self.input(from, Input::DialFailed(id(to)));
                    }
                }
            }
            Action::Closed(node, peer, number) => {
                let link = self.links.get(&pair(node, peer));
                if link.is_none_or(|link| link.number == number) {
                    self.links.remove(&pair(node, peer));
                    self.input(node, Input::Disconnected(id(peer)));
                }
            }
            Action::Met(node, peer, boots) => {
                if lives(node, boots) && self.links.contains_key(&pair(node, peer)) {
                    self.on_met(node, peer);
                }
            }
            Action::Measured(node, id, peer, rtt_us) => {
                let peer = self::id(peer);
                self.command(node, Command::Measured { id, peer, rtt_us });
            }
            Action::Checked(node, peer, number) => self.on_checked(node, peer, number),
            Action::Redial(node, boots) => {
                if lives(node, boots) {
                    for peer in self.nodes[node].kept.clone() {
                        self.dial(node, peer);
                    }
                    self.after(REDIAL, Action::Redial(node, boots));
                }
            }
            Action::StartLate(node, boots) => {
                if lives(node, boots) && !self.nodes[node].started {
                    let named = self.nodes[node].kept.first().copied();
                    self.search(node, named);
                }
            }
            Action::Proven(node, boots) => {
                if lives(node, boots) {
                    self.nodes[node].was_proven = true;
                    self.command(node, Command::Reachable(true));
                }
            }
            Action::Stop(node, boots) => {
                if lives(node, boots) {
                    self.crash(node);
                }
            }
        }
    }

    fn on_dialled(&mut self, from: usize, to: usize) {
        self.nodes[from].dialling.remove(&to);
        if self.nodes[to].machine.is_none() || !self.can_dial(from, to) {
            self.input(from, Input::DialFailed(id(to)));
            return;
        }
        self.number += 1;
        let link = Link {
            number: self.number,
            dead: false,
            used: self.now,
        };
        self.links.insert(pair(from, to), link);
        for (node, peer) in [(from, to), (to, from)] {
            self.input(node, Input::Connected(id(peer)));
            let boots = self.nodes[node].boots;
            self.after(self.one_way(from, to) * 4, Action::Met(node, peer, boots));
        }
    }

    fn on_met(&mut self, node: usize, peer: usize) {
        if self.nodes[node].started {
            self.command(node, found(vec![Contact::bare(id(peer))]));
        } else {
            self.search(node, Some(peer));
        }
    }

    fn search(&mut self, node: usize, seed: Option<usize>) {
        self.nodes[node].started = true;
        let seeds = seed.into_iter().map(|seed| Contact::bare(id(seed)));
        let seeds = seeds.collect();
        self.command(node, Command::Start { id: 1, seeds });
    }

    /// Closes a connection that proved dead, without notifying the other end.
    fn on_checked(&mut self, node: usize, peer: usize, number: u64) {
        let open = self.is_open(node, peer) && self.nodes[peer].machine.is_some();
        match self.links.get(&pair(node, peer)) {
            Some(link) if link.number == number && (link.dead || !open) => {
                self.links.remove(&pair(node, peer));
                self.after(DEAD_MAX, Action::Closed(peer, node, number));
                self.input(node, Input::Disconnected(id(peer)));
            }
            Some(_) => {}
            // The other end has closed it.
            None => self.input(node, Input::Disconnected(id(peer))),
        }
    }
}

fn found(contacts: Vec<Contact>) -> Command {
    Command::Found {
        id: 2,
        name: None,
        contacts,
    }
}

fn id(node: usize) -> NodeId {
    NodeId::from_index(u32::try_from(node).unwrap())
}

fn index(id: NodeId) -> usize {
    usize::try_from(id.index()).unwrap()
}

fn pair(one: usize, other: usize) -> (usize, usize) {
    (one.min(other), one.max(other))
}
