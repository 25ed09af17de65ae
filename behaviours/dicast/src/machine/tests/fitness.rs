//! Tests of agent roles when few or no nodes are reachable, and of join searches that lead to
//! unreachable agents.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{
    Contact, Hint, HomeRouter, Input, NodeId, Output, Seed, Time,
    pack::Few,
    testing::{Drained, feed, fire_until},
};
use opus_model::OptionalPosition;

use super::{
    directory,
    world::{World, members_but},
};
use crate::{Command, Config, Dicast, Event, Message, tree::role::Phase, wire::Redirect};

/// Creates nodes of which only the `fit` ones are reachable.
fn unstarted(nodes: u32, fit: &[u32], seed: u64) -> World {
    let mut world = World::new(nodes, 16, seed);
    for index in (0..nodes).filter(|index| !fit.contains(index)) {
        let unfit = Command::Reachable(false);
        world.net.command(World::id(index), unfit);
    }
    world
}

/// Reports `peer` as a contact.
fn found(peer: NodeId) -> Command {
    directory::found(None, vec![Contact::bare(peer)])
}

/// Builds one cluster in which only the `fit` nodes are reachable.
fn cluster(nodes: u32, fit: &[u32], seed: u64) -> World {
    let mut world = unstarted(nodes, fit, seed).run_from_start(10);
    world.assert_one_tree_within(10);
    world
}

#[test]
fn unfit_agent_permanently_transfers_role_to_fit_member() {
    for seed in 0..4 {
        let mut world = cluster(8, &[], 200 + seed);
        let fit = World::id(5);
        world.net.command(fit, Command::Reachable(true));
        world.run(4);
        for _ in 0..60 {
            assert_eq!(world.root(), fit, "seed {seed}");
            world.run(1);
        }
        world.assert_one_tree();
    }
}

#[test]
fn unfit_member_replaces_the_agent_without_a_fit_one() {
    for seed in 0..4 {
        let mut world = cluster(8, &[], 210 + seed);
        let agent = world.root();
        world.crash(agent.index());
        world.run(9);
        world.assert_one_tree();
    }
}

#[test]
fn split_is_abandoned_when_the_second_fit_member_leaves() {
    let mut world = unstarted(49, &[0, 1], 215);
    // Without delays, the split waits for its timeout.
    world
        .net
        .lose_if(|_, _, _, message| matches!(message, Message::SplitDelays(_)));
    world.start_all(Duration::from_millis(10));
    let is_measuring = |world: &World| {
        let role = &world.machine(World::id(0)).ctx.tree.roles[&1];
        matches!(role.phase, Phase::Measuring { .. })
    };
    while !is_measuring(&world) {
        assert!(world.net.now() < Time::from_secs(20), "no split began");
        world.run_for(Duration::from_millis(100));
    }

    world.leave(1);
    world.run(3);

    assert_eq!(world.clusters().len(), 1);
    world.assert_one_tree();
}

/// Drops messages to these nodes from peers that they have not contacted, as home routers do.
fn hide(world: &mut World, hidden: Vec<NodeId>, agent: NodeId) {
    let written = hidden.iter().map(|&node| (node, agent));
    let mut written: BTreeSet<_> = written.collect();
    world.net.lose_if(move |_, from, to, _| {
        if hidden.contains(&from) {
            written.insert((from, to));
        }
        hidden.contains(&to) && !written.contains(&(to, from))
    });
}

#[test]
fn members_that_cannot_be_dialled_find_their_new_agent() {
    for seed in 0..4 {
        let mut world = cluster(10, &[0, 1, 2], 220 + seed);
        let agent = world.root();
        hide(&mut world, (3..10).map(World::id).collect(), agent);
        world.crash(agent.index());
        world.run(9);
        let successor = world.root();
        assert!(
            successor.index() < 3,
            "seed {seed}: {successor:?} cannot be dialled"
        );
        for node in world.alive() {
            let known = world.agent_of(node);
            assert_eq!(known, Some(successor), "seed {seed}: {node:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn members_move_when_their_only_fit_member_is_gone() {
    for seed in 0..4 {
        let mut world = World::new(60, 4, 230 + seed).run_from_start(60);
        let root = world.root();
        let (agent, view) = world.cluster_where(|agent, view| {
            let is_below = world.parent_of(agent).is_some_and(|above| above != agent);
            is_below && agent != root && view.roster.find(root).is_none()
        });
        let members = members_but(&view, agent);
        for &member in &members {
            world.net.command(member, Command::Reachable(false));
        }
        world.run(3);
        world.crash(agent.index());
        world.run(11);
        for member in members {
            let agent = world.agent_of(member).expect("it has joined a cluster");
            assert!(world.alive().contains(&agent), "seed {seed}: {member:?}");
            assert!(world.machine(agent).ctx.is_fit(), "seed {seed}: {member:?}");
        }
    }
}

/// The members of a fit root could not dial an unfit one.
#[test]
fn unfit_root_merges_into_the_fit_one() {
    for seed in 0..4 {
        let mut world = unstarted(8, &[6], 240 + seed);
        world.start(0, &[]);
        world.start(6, &[]);
        world.run(1);
        for index in 1..6 {
            world.start(index, &[0]);
        }
        world.start(7, &[6]);
        world.run(5);
        let fit = World::id(6);
        world.net.command(fit, found(World::id(0)));
        for _ in 0..200 {
            world.run_for(Duration::from_millis(100));
            let holds = world.machine(fit).agent_views().next().is_some();
            assert!(holds, "seed {seed} at {:?}", world.net.now());
        }
        world.assert_one_tree();
    }
}

/// 40 nodes without a fit one, and 28 with one: the unfit root splits its cluster first.
#[test]
#[ignore = "slow"]
fn trees_that_do_not_fit_into_one_cluster_join() {
    let mut world = unstarted(68, &[40], 260);
    world.start(0, &[]);
    world.start(40, &[]);
    world.run(1);
    for index in 1..40 {
        world.start(index, &[0]);
    }
    for index in 41..68 {
        world.start(index, &[40]);
    }
    world.run(20);
    world.net.command(World::id(40), found(World::id(0)));
    world.run(90);
    world.assert_one_tree();
}

#[test]
#[ignore = "slow"]
fn member_moves_if_only_its_parent_reaches_the_agent() {
    let mut world = World::new(60, 4, 250).run_from_start(60);
    let root = world.root();
    let (agent, view) = world.cluster_where(|agent, view| {
        agent != root && view.roster.find(root).is_none() && view.roster.len() > 3
    });
    let first = view.deputies.0[0];
    let member = view.roster.get(first).expect("it is a member").id();
    world.net.lose_if(move |_, from, to, _| {
        (from, to) == (member, agent) || (from, to) == (agent, member)
    });
    world.run(40);
    assert_ne!(world.agent_of(member), Some(agent));
}

#[test]
fn reports_an_unresponsive_agent_once_every_five_seconds() {
    let mut world = cluster(4, &[0, 1, 2, 3], 260);
    let agent = world.root();
    let others: Vec<NodeId> = world.alive();
    let others: Vec<NodeId> = others.into_iter().filter(|id| *id != agent).collect();
    let from = world.net.now();
    world.cut(move |id| id == agent);
    world.run(12);
    for node in others {
        let events = world.net.events.iter();
        let reported = events.filter_map(|(at, who, event)| {
            let agent = *event == Event::Unresponsive(agent);
            (agent && *who == node && *at >= from).then_some(*at)
        });
        let reported: Vec<Time> = reported.collect();
        let first = reported.first().expect("the agent is reported");
        assert!(first.since(from) < Duration::from_secs(7), "{reported:?}");
        let apart = reported.windows(2).map(|two| two[1].since(two[0]));
        assert!(apart.min().is_none_or(|it| it >= Duration::from_secs(5)));
    }
}

/// A machine that the test drives directly.
struct Joiner {
    machine: Dicast,
    now: Time,
    /// Receivers of `Join`, and dialled peers.
    asked: Vec<NodeId>,
    dialled: Vec<NodeId>,
    wants_seeds: bool,
}

impl Joiner {
    /// Starts with `seeds`; `connected` peers need no dial.
    fn new(seeds: &[u32], connected: &[u32]) -> Self {
        let me = Contact::bare(World::id(99));
        let rng = Seed::new(1).derive("seeker", 0).rng();
        let mut joiner = Self {
            machine: Dicast::new(Config::default(), me, 1, rng),
            now: Time::from_secs(1),
            asked: Vec::new(),
            dialled: Vec::new(),
            wants_seeds: false,
        };
        for &peer in connected {
            joiner.handle(Input::Connected(World::id(peer)));
        }
        let seeds = seeds.iter().map(|&seed| Contact::bare(World::id(seed)));
        let seeds = seeds.collect();
        joiner.handle(Input::Command(Command::Start { id: 1, seeds }));
        joiner.wait(Duration::from_millis(10));
        joiner
    }

    fn handle(&mut self, input: Input<Command, Message>) {
        let outputs = feed(&mut self.machine, self.now, input);
        self.record(outputs);
    }

    fn wait(&mut self, duration: Duration) {
        self.now = self.now + duration;
        let outputs = fire_until(&mut self.machine, self.now);
        self.record(outputs);
    }

    fn record(&mut self, outputs: Drained<Dicast>) {
        for output in outputs {
            match output {
                Output::Send {
                    to,
                    message: Message::Join(_),
                    ..
                } => self.asked.push(to),
                Output::Dial(peer) => self.dialled.push(peer),
                Output::Event(Event::WantSeeds) => self.wants_seeds = true,
                Output::Send { .. }
                | Output::Release(_)
                | Output::Penalise(..)
                | Output::Event(_) => {}
            }
        }
    }

    /// Replies to the last join request with a redirect to `agent`.
    fn answer(&mut self, agent: NodeId) {
        let from = *self.asked.last().expect("a join request was sent");
        let redirect = Redirect {
            level: 1,
            same: true,
            agents: Few(vec![(Contact::bare(agent), OptionalPosition::default())]),
        };
        let message = Message::Redirect(redirect);
        self.handle(Input::Received { from, message });
    }
}

#[test]
fn search_asks_next_seed_after_unreachable_agent() {
    let mut joiner = Joiner::new(&[1, 2, 3], &[1, 2, 3]);
    let agent = World::id(50);
    joiner.answer(agent);
    joiner.handle(Input::DialFailed(agent));
    joiner.wait(Duration::from_millis(10));
    assert_eq!(joiner.asked.len(), 2, "{:?}", joiner.asked);
    joiner.answer(agent);
    joiner.wait(Duration::from_millis(10));
    let asked: BTreeSet<NodeId> = joiner.asked.iter().copied().collect();
    assert_eq!(asked, [1, 2, 3].map(World::id).into(), "each seed once");
    assert_eq!(joiner.dialled, [agent], "the agent once");
}

#[test]
fn search_asks_connected_peers_after_the_first_dead_seed() {
    let mut joiner = Joiner::new(&[1, 2, 3, 4, 5], &[]);
    assert!(joiner.wants_seeds, "a search starts by requesting seeds");
    let peer = World::id(9);
    joiner.handle(Input::Connected(peer));
    joiner.handle(Input::Command(found(peer)));
    joiner.wait(Duration::from_millis(2_100));
    assert_eq!(joiner.asked, [peer]);
}

#[test]
#[ignore = "slow"]
fn homes_that_keep_ports_lead_beside_one_public_node() {
    let mut world = unstarted(120, &[0], 290);
    for home in 1..120 {
        let router = if home % 3 == 0 {
            HomeRouter::ChangesPorts
        } else {
            HomeRouter::KeepsPorts
        };
        world
            .net
            .command(World::id(home), Command::Hint(Hint::behind(router)));
    }

    let mut world = world.run_from_start(30);
    world.run(30);

    assert_eq!(world.root(), World::id(0));
    for home in 1..120 {
        let (cell, _) = world.net.machine(World::id(home)).leaf().unwrap();
        assert!(cell.roster.len() >= 16);
        assert_ne!(cell.agent.hint.router(), Some(HomeRouter::ChangesPorts));
    }
}
