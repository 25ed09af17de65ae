//! Tests that misreporting agents lose their roles and honest ones keep them.

use std::time::Duration;

use opus_core::{
    ClusterRef, Input, NodeId, Seed, Time,
    pack::Few,
    testing::{Wake, feed, messages},
};

use super::{
    values::{self, LOAD, Walk},
    world::World,
};
use crate::{
    Config, Event, Message,
    aggregate::KeyId,
    cluster::{EntryStatus, View, tests::entry},
    label::MemberFlags,
    misreport::Misreport,
    wire::{Accusation, Audit},
};

fn config(audit: Duration) -> Config {
    Config {
        size_min: 4,
        audit: Some(audit),
        ..Config::default()
    }
}

/// Builds a tree in which every node has a load value.
fn loaded(nodes: u32, audit: Duration, seed: u64) -> World {
    let mut world = World::with(nodes, config(audit), seed);
    world.start_all(Duration::from_millis(100));
    world.define(3, LOAD, values::load());
    for node in world.alive() {
        let load = 10.0 + f64::from(node.index() % 7);
        values::set(&mut world, node, LOAD, load);
    }
    world.run(100);
    world.assert_one_tree();
    world
}

/// Returns a level-1 agent whose parent is another node, and its view.
fn agent_below(world: &World) -> (NodeId, View) {
    world.cluster_where(|agent, _| world.parent_of(agent).is_some_and(|above| above != agent))
}

/// Returns the removed agents with the times of removal.
fn removed_agents(world: &World) -> Vec<(Time, NodeId)> {
    let events = world.net.events.iter();
    let mut removed_agents = Vec::new();
    for (at, _, event) in events {
        if let Event::AgentRemoved(agent) = event {
            removed_agents.push((*at, *agent));
        }
    }
    removed_agents
}

#[test]
#[ignore = "slow"]
fn removes_agent_that_misreports_to_parent_or_members() {
    for (misreport, audit_s, within_s) in [
        (Misreport::Parent, 20, 60),
        (Misreport::Members, 20, 30),
        // Unconnected members are asked only in every 24th round.
        (Misreport::Others, 1, 90),
    ] {
        let mut world = loaded(60, Duration::from_secs(audit_s), 141);
        let (accused, view) = agent_below(&world);
        world.machine(accused).ctx.misreport.set(misreport);
        let began = world.net.now();
        world.run(within_s);
        let found = removed_agents(&world);
        let [(at, agent)] = found[..] else {
            panic!("{misreport:?}: removed {found:?}, expected only {accused:?}");
        };
        assert_eq!(agent, accused, "{misreport:?} {:?}", at.since(began));
        world.run(10);
        let roles = world.clusters();
        let after = roles
            .values()
            .filter(|(_, it)| it.cluster.id == view.cluster.id);
        let after: Vec<_> = after.collect();
        let [(successor, after)] = after[..] else {
            panic!("{misreport:?}: {} agents", after.len());
        };
        assert_ne!(*successor, accused, "{misreport:?}");
        assert!(after.cluster.epoch > view.cluster.epoch, "{misreport:?}");
        let slot = after.roster.find(accused).expect("it stays a member");
        assert_eq!(
            after.rank(slot),
            None,
            "{misreport:?}: it is barred from being a deputy"
        );
        world.assert_one_tree();
    }
}

#[test]
#[ignore = "slow"]
fn tolerates_misreport_of_a_single_member() {
    let mut world = loaded(60, Duration::from_secs(20), 142);
    let (accused, view) = agent_below(&world);
    let other = view.roster.iter().find(|(_, entry)| entry.id() != accused);
    let misreport = Misreport::MemberEntries(1 << other.unwrap().0);
    world.machine(accused).ctx.misreport.set(misreport);
    world.run(100);
    assert_eq!(
        removed_agents(&world),
        [],
        "the member itself could have sent that value"
    );
}

/// To the deputies, this looks like three members that misreport their own values.
#[test]
fn three_accusers_are_no_sample_of_a_large_cell() {
    let config = Config {
        size_min: 16,
        ..config(Duration::from_secs(20))
    };
    let mut world = World::with(40, config, 143).run_from_start(10);
    world.define(3, LOAD, values::load());
    for node in world.alive() {
        values::set(&mut world, node, LOAD, 10.0);
    }
    world.run(30);
    let (agent, view) = world.cluster_where(|_, _| true);
    let plain = view.roster.iter();
    let plain = plain.filter(|(slot, entry)| entry.id() != agent && view.rank(*slot).is_none());
    let slots = plain.take(3).map(|(slot, _)| 1 << slot).sum();

    world
        .machine(agent)
        .ctx
        .misreport
        .set(Misreport::MemberEntries(slots));
    world.run(180);

    assert_eq!(removed_agents(&world), []);
}

#[test]
fn root_cluster_removes_its_agent_without_a_parent() {
    let mut world = loaded(9, Duration::from_secs(20), 143);
    let accused = world.root();
    let before = world.clusters();
    world.machine(accused).ctx.misreport.set(Misreport::Members);
    world.run(30);
    let found: Vec<NodeId> = removed_agents(&world).iter().map(|it| it.1).collect();
    assert_eq!(found, [accused]);
    assert_ne!(world.root(), accused);
    let after = world.clusters();
    assert!(after.keys().all(|cluster| !before.contains_key(cluster)));
    world.assert_one_tree();
}

#[test]
#[ignore = "slow"]
fn honest_agents_survive_value_jumps_loss_stalls_and_crashes() {
    let mut world = loaded(60, Duration::from_secs(1), 144);
    world.lose(0.05);
    let mut walk = Walk::new(&world, Seed::new(144).rng());
    for second in 0..240_u32 {
        walk.step(&mut world);
        for index in 0..8 {
            // Values jump between both ends of the range.
            let node = World::id((second * 5 + index * 7) % 60);
            if world.alive().contains(&node) {
                let load = f64::from(second % 2) * 100.0;
                values::set(&mut world, node, LOAD, load);
            }
        }
        let stalled = World::id(second * 11 % 60);
        if second % 4 == 0 && world.alive().contains(&stalled) {
            let lasts = Duration::from_secs(5);
            world.net.stall(stalled, lasts, Wake::TimersFirst);
        }
        if second % 40 == 39 {
            world.crash(second % 60);
        }
        world.run(1);
    }
    assert_eq!(removed_agents(&world), []);
    let audits = world.alive().into_iter();
    let turns = audits.map(|node| world.machine(node).audits.rounds_started());
    assert!(turns.sum::<u32>() > 200, "too few audit rounds");
}

/// Fixture for the parent's side: one child cluster with its agent and members.
struct ParentFixture {
    world: World,
    parent: NodeId,
    cluster: ClusterRef,
    agent: NodeId,
    members: Vec<NodeId>,
}

impl ParentFixture {
    fn new() -> Self {
        let world = loaded(60, Duration::from_secs(20), 145);
        let (agent, view) = agent_below(&world);
        let parent = world.parent_of(agent).unwrap();
        let entries = view.roster.iter().map(|(_, entry)| entry.id());
        let members = entries.filter(|id| *id != agent && *id != parent);
        Self {
            members: members.collect(),
            cluster: view.cluster,
            world,
            parent,
            agent,
        }
    }

    fn parent_view(&self) -> &View {
        let views = self.world.machine(self.parent).agent_views();
        views.last().unwrap()
    }

    fn accuse(&mut self, from: NodeId, own: bool, rank: u8, fit: bool) -> usize {
        let mut entry = entry(from.index());
        entry.status = EntryStatus::of(MemberFlags::of(fit), Some(self.cluster));
        let message = Message::Accusation(Accusation {
            cluster: self.cluster,
            agent: self.agent,
            rank,
            own,
            others: false,
            sure: true,
            entry,
        });
        self.world.net.receive(self.parent, from, message);
        removed_agents(&self.world).len()
    }
}

#[test]
#[ignore = "slow"]
fn two_accusations_pass_role_to_first_fit_deputy() {
    let mut fixture = ParentFixture::new();
    let members = fixture.members.clone();
    assert_eq!(fixture.accuse(members[0], false, 2, true), 0);
    assert_eq!(
        fixture.accuse(members[0], false, 2, true),
        0,
        "the same accuser counts once"
    );
    assert_eq!(
        fixture.accuse(fixture.agent, false, 0, true),
        0,
        "the agent cannot accuse itself"
    );
    let sibling = sibling_agent(&fixture);
    assert_eq!(
        fixture.accuse(sibling, false, 0, true),
        0,
        "a sibling's agent is not a member"
    );
    assert_eq!(fixture.accuse(members[1], false, 0, false), 1);
    let view = fixture.parent_view();
    let next = view.roster.find_child(fixture.cluster.next()).unwrap();
    let follows = view.roster.get(next).unwrap().id();
    assert_eq!(follows, members[0], "the other accuser is unfit");
}

fn sibling_agent(fixture: &ParentFixture) -> NodeId {
    let entries = fixture
        .parent_view()
        .roster
        .iter()
        .map(|(_, entry)| entry.id());
    let mut others = entries.filter(|id| *id != fixture.agent && *id != fixture.parent);
    others.next().unwrap()
}

#[test]
#[ignore = "slow"]
fn own_value_accusations_need_three_members() {
    let mut fixture = ParentFixture::new();
    let members = fixture.members.clone();
    assert_eq!(fixture.accuse(members[0], true, 255, true), 0);
    assert_eq!(fixture.accuse(members[1], true, 255, true), 0);
    assert_eq!(fixture.accuse(members[2], true, 255, true), 1);
}

#[test]
#[ignore = "slow"]
fn accusations_are_forgotten_after_a_minute() {
    let mut fixture = ParentFixture::new();
    let members = fixture.members.clone();
    assert_eq!(fixture.accuse(members[0], false, 0, true), 0);
    fixture.world.run(62);
    assert_eq!(fixture.accuse(members[1], false, 1, true), 0);
}

#[test]
#[ignore = "slow"]
fn audit_replies_need_cluster_name_and_are_rate_limited() {
    let mut fixture = ParentFixture::new();
    let ask = |fixture: &mut ParentFixture, cluster: ClusterRef| {
        let keys = Few(vec![KeyId::MEMBERS, LOAD]);
        let message = Message::Audit(Audit {
            cluster,
            member: false,
            keys,
        });
        let from = fixture.members[0];
        let mut machine = fixture.world.machine(fixture.parent).clone();
        let now = fixture.world.net.now();
        let mut answers = 0;
        for _ in 0..200 {
            let message = message.clone();
            let outputs = feed(&mut machine, now, Input::Received { from, message });
            for (_, message) in messages(outputs) {
                if let Message::AuditReply(reply) = message {
                    assert_eq!(reply.rows.0.len(), 2, "{reply:?}");
                    answers += 1;
                }
            }
        }
        answers
    };
    let known = fixture.cluster;
    assert_eq!(ask(&mut fixture, known.next()), 0);
    let answers = ask(&mut fixture, known);
    assert!((1..=64).contains(&answers), "{answers}");
}
