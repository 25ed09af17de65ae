//! Tests of one node's relocation, with all peers scripted by the test.

use std::time::Duration;

use opus_core::{
    ClusterRef, Contact, Input, Machine, NodeId, Output, Seed, Time, pack::Few, testing::contract,
};
use opus_model::{OptionalPosition, Position};

use crate::{
    Command, Config, Dicast, Event, Message,
    cluster::{Ancestor, MemberEntry, Roster, View, tests::entry},
    wire::{Join, Pong, Redirect, Welcome},
};

const AGENT: u32 = 1;
const ROOT: u32 = 2;

fn contact(index: u32) -> Contact {
    Contact::bare(NodeId::from_index(index))
}

/// Builds a welcome into this agent's cluster, which has the agent's index as its id and is a child
/// of the root.
fn welcome(agent: u32, own: MemberEntry) -> Welcome {
    let roster: Roster = [(0, entry(agent)), (1, own)].into_iter().collect();
    let id = u64::from(agent);
    let view = View {
        cluster: ClusterRef { id, epoch: 1 },
        level: 1,
        agent: contact(agent),
        deputies: Few(Vec::new()),
        roster,
    };
    let root = Ancestor {
        level: 2,
        cluster: ClusterRef {
            id: 1_000,
            epoch: 1,
        },
        agent: contact(ROOT),
        deputies: Few(Vec::new()),
    };
    Welcome {
        view,
        slot: 1,
        path: Few(vec![root]),
    }
}

struct Bench {
    machine: Dicast,
    now: Time,
    sent: Vec<(NodeId, Message)>,
    measured: Vec<(u64, Vec<Contact>)>,
}

impl Bench {
    /// Creates a node that is a member under `AGENT`.
    fn new() -> Self {
        Self::with(Config::default())
    }

    fn with(config: Config) -> Self {
        let mut bench = Self::seeking(config, AGENT);
        let join = bench.wait_for_join(AGENT);
        bench.receive(AGENT, Message::Welcome(welcome(AGENT, join.entry)));
        assert!(bench.machine.leaf().is_some());
        bench
    }

    /// Creates a node that searches for a cluster through `seed`.
    fn seeking(config: Config, seed: u32) -> Self {
        let rng = Seed::new(opus_core::testing::test_seed(31)).rng();
        let mut bench = Self {
            machine: Dicast::new(config, contact(0), 1, rng),
            now: Time::ZERO,
            sent: Vec::new(),
            measured: Vec::new(),
        };
        let seeds = vec![contact(seed)];
        bench.input(Input::Command(Command::Start { id: 1, seeds }));
        bench
    }

    fn input(&mut self, input: Input<Command, Message>) {
        self.machine.handle(self.now, input);
        self.drain();
    }

    fn receive(&mut self, from: u32, message: Message) {
        let from = NodeId::from_index(from);
        self.input(Input::Received { from, message });
    }

    /// Every dial succeeds.
    fn drain(&mut self) {
        let mut dialled = Vec::new();
        while let Some(output) = self.machine.poll_output() {
            match output {
                Output::Send { to, message, .. } => self.sent.push((to, message)),
                Output::Event(Event::Measure { id, targets }) => self.measured.push((id, targets)),
                Output::Dial(peer) => dialled.push(peer),
                Output::Event(_) | Output::Release(_) | Output::Penalise(..) => {}
            }
        }
        for peer in dialled {
            self.input(Input::Connected(peer));
        }
    }

    /// Drains the sent messages and returns the join requests to `peer`.
    fn joins(&mut self, peer: u32) -> Vec<Join> {
        let peer = NodeId::from_index(peer);
        let sent = std::mem::take(&mut self.sent);
        let asked = sent.into_iter().filter(|(to, _)| *to == peer);
        let joins = asked.filter_map(|(_, message)| {
            if let Message::Join(join) = message {
                Some(join)
            } else {
                None
            }
        });
        joins.collect()
    }

    /// Runs until the node sends a join request to `peer`.
    fn wait_for_join(&mut self, peer: u32) -> Join {
        for _ in 0..100 {
            if let Some(join) = self.joins(peer).pop() {
                return join;
            }
            let next = self
                .machine
                .poll_timeout()
                .expect("the heartbeat timer is set");
            self.now = next.at;
            contract::timeout(&mut self.machine, self.now);
            self.drain();
        }
        panic!("no join request was sent");
    }

    /// Runs until the node starts a relocation attempt.
    fn await_attempt(&mut self) {
        self.await_query_to(AGENT);
    }

    /// Runs until the node sends a relocation query to `agent`.
    fn await_query_to(&mut self, agent: u32) {
        let join = self.wait_for_join(agent);
        assert!(join.moves, "{join:?}");
    }

    /// Runs for `time`, collecting the sent messages.
    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(next) = self.machine.poll_timeout().filter(|next| next.at < end) {
            self.now = next.at;
            contract::timeout(&mut self.machine, self.now);
            self.drain();
        }
        self.now = end;
    }

    /// Drains the sent messages and counts the leave messages to `peer`.
    fn leaves(&mut self, peer: u32) -> usize {
        let peer = NodeId::from_index(peer);
        let sent = std::mem::take(&mut self.sent);
        let left =
            |(to, message): &(NodeId, Message)| *to == peer && matches!(message, Message::Leave(_));
        sent.iter().filter(|it| left(it)).count()
    }

    /// Relocates the node to the cluster of node 12.
    fn move_away(&mut self) {
        self.await_attempt();
        self.find(50_000, &[(12, 10_000)]);
        let join = self.joins(12).pop().expect("a join request was sent");
        self.receive(12, Message::Welcome(welcome(12, join.entry)));
    }

    /// Replies with the agents in `others` and reports their round-trip times, and `own_us` for the
    /// current agent.
    fn find(&mut self, own_us: u32, others: &[(u32, u32)]) {
        self.find_from(AGENT, own_us, others);
    }

    fn find_from(&mut self, agent: u32, own_us: u32, others: &[(u32, u32)]) {
        let agents = others
            .iter()
            .map(|(index, _)| (contact(*index), OptionalPosition::default()));
        let redirect = Redirect {
            level: 1,
            same: false,
            agents: Few(agents.collect()),
        };
        self.receive(agent, Message::Redirect(redirect));
        let (id, targets) = self.measured.pop().expect("a measurement was requested");
        for target in targets {
            let other = others.iter().find(|it| contact(it.0) == target);
            let rtt_us = Some(other.map_or(own_us, |it| it.1));
            let peer = target.id;
            self.input(Input::Command(Command::Measured { id, peer, rtt_us }));
        }
    }
}

#[test]
fn refused_node_tries_only_other_nearer_agents() {
    let mut bench = Bench::new();
    bench.await_attempt();
    bench.find(50_000, &[(11, 20_000), (12, 10_000), (13, 60_000)]);
    assert_eq!(bench.joins(12).len(), 1);
    bench.receive(12, Message::Busy((1, Duration::from_secs(1))));
    assert_eq!(bench.joins(11).len(), 1);
    bench.receive(11, Message::Busy((1, Duration::from_secs(1))));
    assert_eq!(bench.sent, []);
}

#[test]
fn ignores_unsolicited_refusal() {
    let mut bench = Bench::new();
    bench.await_attempt();
    bench.find(50_000, &[(11, 20_000), (12, 10_000)]);
    assert_eq!(bench.joins(12).len(), 1);
    // Node 13 received no join request.
    bench.receive(13, Message::Busy((1, Duration::from_secs(1))));
    assert_eq!(bench.sent, []);
}

#[test]
fn moved_node_sends_one_leave() {
    let mut bench = Bench::new();
    bench.move_away();
    assert_eq!(bench.leaves(AGENT), 1);
    bench.run_for(Duration::from_secs(4));
    assert_eq!(bench.leaves(AGENT), 0);
}

#[test]
fn ignores_unsolicited_membership_and_renews_only_its_own() {
    let mut bench = Bench::new();
    bench.sent.clear();

    bench.receive(21, Message::Welcome(welcome(21, entry(0))));
    bench.receive(21, Message::Ping(7));

    let (view, _) = bench.machine.leaf().expect("it stays a member");
    assert_eq!(view.agent, contact(AGENT));
    let clusters = Few(vec![view.cluster.tag()]);
    let pong = Message::Pong(Pong { nonce: 7, clusters });
    assert_eq!(bench.sent, [(NodeId::from_index(21), pong)]);
}

#[test]
fn repeats_join_request_after_getting_a_coordinate() {
    let mut bench = Bench::seeking(Config::default(), ROOT);
    let join = bench.wait_for_join(ROOT);
    assert_eq!(join.entry.place, OptionalPosition::default());
    let at = Position([7_000, 0, 0], 1_000, 300);
    bench.input(Input::Command(Command::Coordinate(at)));
    bench.find_from(ROOT, 0, &[(11, 20_000), (12, 10_000)]);
    let again = bench.joins(ROOT);
    assert_eq!(again.len(), 1);
    assert_eq!(again[0].entry.place, OptionalPosition::at(at));
    bench.find_from(ROOT, 0, &[(13, 5_000), (12, 10_000)]);
    assert_eq!(bench.joins(13).len(), 1);
}

#[test]
fn refusal_by_nearer_cluster_extends_early_relocation() {
    let attempts = |refused: bool| {
        let mut bench = Bench::with(Config {
            early_relocations: 2,
            ..Config::default()
        });
        let receive_welcome =
            |bench: &mut Bench| bench.receive(AGENT, Message::Welcome(welcome(AGENT, entry(0))));
        bench.await_attempt();
        receive_welcome(&mut bench);
        bench.await_query_to(ROOT);
        if refused {
            bench.find_from(ROOT, 50_000, &[(12, 10_000)]);
            bench.receive(12, Message::Busy((1, Duration::from_secs(1))));
        }
        receive_welcome(&mut bench);
        bench.sent.clear();
        bench.run_for(Duration::from_secs(5));
        bench.joins(AGENT).len()
    };
    assert_eq!((attempts(false), attempts(true)), (0, 1));
}

/// The notice of a split was lost, and the agent has forgotten the old name. Leaving the old
/// cluster would remove the new entry.
#[test]
fn rejoining_the_same_agent_sends_no_leave() {
    let mut bench = Bench::new();
    let (view, _) = bench.machine.leaf().unwrap();
    let tag = view.cluster.tag();
    bench.receive(AGENT, Message::NotMember(tag));
    let mut back = None;
    for _ in 0..20 {
        let join = bench.wait_for_join(AGENT);
        if !join.moves {
            back = Some(join);
            break;
        }
    }
    let mut welcome = welcome(AGENT, back.expect("a join search started").entry);
    welcome.view.cluster = ClusterRef { id: 77, epoch: 1 };
    bench.sent.clear();
    bench.receive(AGENT, Message::Welcome(welcome));
    let (view, _) = bench.machine.leaf().unwrap();
    assert_eq!(view.cluster.id, 77);
    let leaves = |(_, message): &(NodeId, Message)| matches!(message, Message::Leave(_));
    assert!(!bench.sent.iter().any(leaves), "{:?}", bench.sent);
}
