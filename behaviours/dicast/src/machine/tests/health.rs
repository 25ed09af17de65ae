//! Tests that stalled or chronically late nodes suspect no peers and give up their roles.

use std::{cell::RefCell, rc::Rc, time::Duration};

use opus_core::{
    NodeId,
    testing::{LinkFault, Wake},
};

use super::world::World;
use crate::{Dicast, Message, cluster::View, config, requests::PingPurpose};

/// The senders of pings, indirect pings and claims.
type Accusers = Rc<RefCell<Vec<NodeId>>>;

fn watch(world: &mut World) -> Accusers {
    let accusers = Accusers::default();
    let noted = Rc::clone(&accusers);
    world.net.set_fault(move |_, from, _, message: &Message| {
        let suspects = matches!(
            message,
            Message::Ping(_) | Message::IndirectPing(_) | Message::RoleClaim(_)
        );
        if suspects {
            noted.borrow_mut().push(from);
        }
        LinkFault::Deliver
    });
    accusers
}

/// Stalls `node` and returns whether it suspects a peer within half a heartbeat of resuming.
fn wakes_suspicious(world: &mut World, node: NodeId, stall: Duration, wake: Wake) -> bool {
    let accusers = watch(world);
    world.net.stall(node, stall, wake);
    world.run_for(stall + config::HEARTBEAT / 2);
    let accusers = accusers.borrow();
    accusers.contains(&node)
}

/// Builds a tree and runs it for a minute.
fn tree(seed: u64) -> World {
    World::new(60, 4, seed).settled()
}

fn levels(world: &World) -> Vec<u8> {
    let level = |id| world.machine(id).ctx.health.level();
    world.alive().into_iter().map(level).collect()
}

/// Returns a level-1 agent other than the root's, its view, and a member without a role.
fn cluster_below(world: &World) -> (NodeId, View, NodeId) {
    let root = world.root();
    let (agent, view) = world.cluster_where(|agent, _| agent != root);
    let member = view.deputies.0[0];
    let member = view.roster.get(member).unwrap().id();
    assert!(world.machine(member).agent_views().next().is_none());
    (agent, view, member)
}

/// Returns a member without a role.
fn member_without_role(world: &World, view: &View) -> NodeId {
    let mut members = view.roster.iter().map(|(_, entry)| entry.id());
    let leaf = |id: &NodeId| world.machine(*id).agent_views().next().is_none();
    members.rfind(leaf).unwrap()
}

fn is_member_of(machine: &Dicast, view: &View) -> bool {
    machine
        .leaf()
        .is_some_and(|(leaf, _)| leaf.cluster == view.cluster)
}

const STALL: Duration = Duration::from_secs(5);

#[test]
#[ignore = "slow"]
fn stalled_member_suspects_no_peer_and_stays() {
    for (seed, wake) in (0..).zip([Wake::InputsFirst, Wake::TimersFirst, Wake::TimersFirst]) {
        let mut world = tree(20 + seed);
        let (_, view, member) = cluster_below(&world);
        assert!(
            !wakes_suspicious(&mut world, member, STALL, wake),
            "{wake:?}"
        );
        world.run(5);
        assert!(is_member_of(world.machine(member), &view), "{wake:?}");
        world.assert_one_tree();
    }
}

#[test]
#[ignore = "slow"]
fn stalled_agent_suspects_no_member() {
    for (seed, wake) in (0..).zip([Wake::InputsFirst, Wake::TimersFirst, Wake::TimersFirst]) {
        let mut world = tree(30 + seed);
        let root = world.root();
        assert!(
            !wakes_suspicious(&mut world, root, 3 * STALL, wake),
            "{wake:?}"
        );
        world.assert_one_tree_within(30);
    }
}

#[test]
fn stalled_deputy_reads_queued_replies_before_claiming() {
    let mut world = tree(40);
    let (agent, view, deputy) = cluster_below(&world);
    world
        .net
        .lose_if(move |_, from, to, _| from == agent && to == deputy);
    // Wait until its last ping is in progress.
    let waits = |machine: &Dicast| {
        let mut pings = machine.requests.pings();
        pings.any(|ping| ping.purpose == PingPurpose::Agent(1) && ping.tries == 2)
    };
    while !waits(world.machine(deputy)) {
        world.run_for(Duration::from_millis(10));
    }
    assert!(!wakes_suspicious(
        &mut world,
        deputy,
        STALL,
        Wake::TimersFirst
    ));
    assert!(is_member_of(world.machine(deputy), &view));
}

/// Delays every timer of `slow` by 300 ms, for `seconds`.
fn slow_down(world: &mut World, slow: NodeId, seconds: u32) {
    let stall = config::HEARTBEAT + Duration::from_millis(300);
    let step = stall + Duration::from_millis(1);
    let rounds = (Duration::from_secs(seconds.into()).as_millis() / step.as_millis()).max(1);
    for _ in 0..rounds {
        world.net.stall(slow, stall, Wake::InputsFirst);
        world.run_for(step);
    }
}

#[test]
#[ignore = "slow"]
fn chronically_late_agent_transfers_its_role() {
    for seed in 0..3 {
        let mut world = tree(50 + seed);
        let (slow, view, _) = cluster_below(&world);
        slow_down(&mut world, slow, 20);
        let machine = world.machine(slow);
        assert_eq!(machine.agent_views().count(), 0, "{seed}");
        let (successor, after) = world.clusters()[&view.cluster.next()].clone();
        assert_ne!(successor, slow);
        let entry = after.roster.find(slow).and_then(|at| after.roster.get(at));
        assert!(entry.is_some_and(|entry| !entry.flags().fit), "{seed}");
        // It gets no role while it is slow, even if its successor crashes.
        world.crash(successor.index());
        slow_down(&mut world, slow, 20);
        assert_eq!(world.machine(slow).agent_views().count(), 0, "{seed}");
        world.run(20);
        assert_eq!(world.machine(slow).ctx.health.level(), 0);
        world.assert_one_tree();
    }
}

#[test]
#[ignore = "slow"]
fn late_agent_still_evicts_crashed_members() {
    let mut world = tree(60);
    let (agent, view, _) = cluster_below(&world);
    let dead = member_without_role(&world, &view);
    // Only every second interval is late, so the agent keeps its role.
    world.mute(&[dead]);
    for _ in 0..12 {
        slow_down(&mut world, agent, 1);
        world.run_for(Duration::from_millis(1_200));
    }
    let role = world.machine(agent).agent_views().next().unwrap();
    assert_eq!(role.roster.find(dead), None);
}

#[test]
fn indirectly_reachable_member_survives_one_stall() {
    let mut world = tree(61);
    let (agent, view, _) = cluster_below(&world);
    let member = member_without_role(&world, &view);
    // An indirect ping reaches the member after five to six seconds.
    world
        .net
        .lose_if(move |_, from, to, _| from == member && to == agent);
    world.run_for(Duration::from_millis(9_500));
    // The next suspicion falls within this stall.
    world.net.stall(member, STALL, Wake::InputsFirst);
    world.run(5);
    world.heal();
    world.run(2);
    assert!(is_member_of(world.machine(member), &view));
    let mut roles = world.machine(agent).agent_views();
    assert!(roles.any(|role| role.roster.find(member).is_some()));
}

/// Whether a member avoids eviction when its messages matching `is_lost` are dropped, from `before`
/// ahead of a stall until one second after it.
fn survives(
    seed: u64,
    before: Duration,
    wake: Wake,
    is_lost: impl Fn(&Message) -> bool + 'static,
) -> bool {
    let mut world = tree(seed);
    let (agent, view, _) = cluster_below(&world);
    let member = member_without_role(&world, &view);
    world.net.lose_if(move |_, from, to, message: &Message| {
        from == member && to == agent && is_lost(message)
    });
    world.run_for(before);
    world.net.stall(member, STALL, wake);
    for _ in 0..60 {
        world.run_for(Duration::from_millis(100));
        let roles = world.clusters();
        let (_, role) = &roles[&view.cluster];
        if role.roster.find(member).is_none() {
            return false;
        }
    }
    world.heal();
    world.run(2);
    is_member_of(world.machine(member), &view)
}

#[test]
#[ignore = "slow"]
fn stall_after_broken_path_causes_no_eviction() {
    for (seed, tenths) in (72..).zip([30, 40, 45, 50, 55, 60]) {
        let before = Duration::from_millis(100 * tenths);
        let kept = survives(seed, before, Wake::InputsFirst, |_| true);
        assert!(kept, "{before:?}");
    }
}

#[test]
#[ignore = "slow"]
fn stall_amid_lost_heartbeats_causes_no_eviction() {
    let is_heartbeat = |message: &Message| matches!(message, Message::Heartbeat(_));
    for (seed, tenths) in (78..).zip([14, 18, 22, 26, 30]) {
        let before = Duration::from_millis(100 * tenths);
        for wake in [Wake::InputsFirst, Wake::TimersFirst] {
            assert!(survives(seed, before, wake, is_heartbeat), "{before:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn all_nodes_of_a_stable_tree_are_healthy() {
    let mut world = tree(70);
    for _ in 0..20 {
        world.run(1);
        assert!(levels(&world).iter().all(|level| *level == 0));
    }
}

#[test]
#[ignore = "slow"]
fn message_loss_keeps_nodes_fit() {
    let mut world = tree(71);
    world.lose(0.05);
    for _ in 0..60 {
        world.run(1);
        for id in world.alive() {
            assert!(world.machine(id).ctx.health.is_fit());
        }
    }
}
