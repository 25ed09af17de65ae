//! Tests that a member keeps its entry exactly as long as it renews its lease.

use std::time::Duration;

use opus_core::{
    Input, NodeId,
    testing::{Wake, feed},
};

use super::world::{World, members_but};
use crate::{
    Event, Message,
    aggregate::KeyId,
    config::HEARTBEAT,
    wire::{Join, RoleClaim},
};

const STEP: Duration = Duration::from_millis(100);

/// Returns a tree, the agent of a cell, and a member of it that is neither agent nor first deputy.
fn cell(seed: u64) -> (World, NodeId, NodeId) {
    let world = World::new(30, 6, seed).settled();
    let root = world.root();
    let (agent, view) = world.cluster_where(|agent, view| agent != root && view.roster.len() > 6);
    let mut members = members_but(&view, agent).into_iter();
    let is_plain = |&member: &NodeId| {
        member != root && view.deputies.0.first().copied() != view.roster.find(member)
    };
    (world, agent, members.rfind(is_plain).unwrap())
}

fn rosters_with(world: &World, node: NodeId) -> usize {
    let views = world.clusters().into_values().map(|(_, view)| view);
    views
        .filter(|view| view.level == 1 && view.roster.find(node).is_some())
        .count()
}

/// Makes `member` move by hiding `agent` from it, and returns how long two rosters then list it.
/// Every `Leave` is lost. With `cut`, so is all else between the two after the move.
fn time_in_two_rosters(seed: u64, cut: bool) -> Duration {
    let (mut world, agent, member) = cell(seed);
    let is_leave = |message: &Message| matches!(message, Message::Leave(_));
    world
        .net
        .lose_if(move |_, from, to, message| is_leave(message) || (from, to) == (agent, member));
    for _ in 0..600 {
        if world.agent_of(member) == Some(agent) {
            world.run_for(STEP);
        }
    }
    assert_eq!(rosters_with(&world, member), 2);

    world.net.lose_if(move |_, from, to, message| {
        // A relocation would leave another entry behind.
        let is_join = matches!(message, Message::Join(_));
        is_join
            || is_leave(message)
            || cut && [from, to].iter().all(|end| [agent, member].contains(end))
    });
    let moved = world.net.now();
    for _ in 0..600 {
        if rosters_with(&world, member) > 1 {
            world.run_for(STEP);
        }
    }
    world.net.now().since(moved)
}

#[test]
fn moved_member_loses_its_entry_without_any_leave() {
    let twice = time_in_two_rosters(400, false);
    assert!(twice <= Duration::from_secs(7), "{twice:?}");
}

#[test]
fn witnesses_do_not_keep_the_entry_of_a_moved_member() {
    let twice = time_in_two_rosters(400, true);
    assert!(twice <= Duration::from_secs(7), "{twice:?}");
}

#[test]
fn lease_outlasts_a_lost_heartbeat_and_a_stall() {
    let (mut world, _, member) = cell(401);
    for _ in 0..5 {
        world.net.lose_if(move |_, from, _, _| from == member);
        world.run_for(HEARTBEAT);
        world.heal();
        world.net.stall(member, HEARTBEAT * 5, Wake::InputsFirst);

        for _ in 0..100 {
            world.run_for(STEP);
            assert_eq!(rosters_with(&world, member), 1);
        }
    }
}

#[test]
fn entry_that_no_node_takes_expires_without_missing_nodes() {
    let (mut world, agent, member) = cell(402);
    let (other, _) = world.cluster_where(|other, _| other != agent);
    let entry = world
        .machine(member)
        .ctx
        .own_entry(world.net.now(), None, 1);
    let join = Join {
        target: 1,
        at: 1,
        moves: false,
        counted: true,
        entry,
    };

    world.net.receive(other, member, Message::Join(join));
    world.run(4);
    assert_eq!(rosters_with(&world, member), 2, "it may be on its way");
    world.run(4);
    assert_eq!(rosters_with(&world, member), 1);

    world.run(10);
    let count = world.answer(member, KeyId::MEMBERS).unwrap();
    assert_eq!((count.count, count.missing_max), (30, 0));
}

#[test]
fn deputy_that_missed_a_join_claims_last() {
    let (mut world, agent, member) = cell(403);
    let parent = world.parent_of(agent).unwrap();
    let view = world.machine(member).leaf().unwrap().0.clone();
    world.net.lose_if(move |_, from, _, message| {
        from == agent || matches!(message, Message::RoleClaim(_))
    });
    world.run_for(Duration::from_millis(2_500));

    let is_granted = |size| {
        let now = world.net.now();
        let claim = RoleClaim {
            cluster: view.cluster,
            entry: world
                .machine(member)
                .ctx
                .own_entry(now, Some(view.cluster), size),
            voluntary: false,
        };
        let (from, message) = (member, Message::RoleClaim(claim));
        let mut machine = world.machine(parent).clone();
        feed(&mut machine, now, Input::Received { from, message });
        let above = machine.agent_views().last().unwrap();
        above.roster.find(member).is_some()
    };
    assert!(is_granted(view.roster.size()));
    assert!(!is_granted(view.roster.size() - 1));
}

#[test]
fn cluster_survives_a_grant_that_its_claimant_ignores() {
    let (mut world, agent, member) = cell(406);
    let parent = world.parent_of(agent).unwrap();
    let view = world.machine(member).leaf().unwrap().0.clone();
    world
        .net
        .lose_if(move |_, from, to, _| (from, to) == (agent, parent));
    world.run_for(Duration::from_millis(2_500));

    let (cluster, size) = (view.cluster, view.roster.size());
    let ctx = &world.machine(member).ctx;
    let claim = RoleClaim {
        cluster,
        entry: ctx.own_entry(world.net.now(), Some(cluster), size),
        voluntary: false,
    };
    world.net.receive(parent, member, Message::RoleClaim(claim));
    let above = world.machine(parent).agent_views().last().unwrap();
    assert!(above.roster.find(member).is_some());
    world.heal();

    for _ in 0..200 {
        world.run_for(STEP);
        assert_eq!(world.agent_of(member), Some(agent));
    }
    world.assert_one_tree();
}

#[test]
fn role_transfer_does_not_renew_a_lease() {
    let (mut world, agent, member) = cell(404);
    world.mute(&[member]);
    world.run(4);

    world.leave(agent.index());
    world.run(4);

    assert_eq!(rosters_with(&world, member), 0);
    assert_eq!(
        world
            .clusters()
            .values()
            .map(|(_, view)| view)
            .filter(|view| view.level == 1)
            .map(|view| view.roster.len())
            .sum::<usize>(),
        28
    );
}

#[test]
fn ping_repairs_a_lost_notice_of_a_takeover() {
    let (mut world, agent, member) = cell(405);
    world.net.lose_if(move |_, from, to, message| {
        let is_news = matches!(message, Message::Takeover(_) | Message::AgentHeartbeat(_));
        let is_claim = matches!(message, Message::RoleClaim(_));
        from == agent || to == member && is_news || from == member && is_claim
    });

    let seen = world.net.events_at(member).count();
    world.run(8);

    assert_ne!(world.agent_of(member), Some(agent));
    let joins = world
        .net
        .events_at(member)
        .skip(seen)
        .filter(|event| matches!(event, Event::Joined(_)));
    assert_eq!(joins.count(), 0);
}
