//! Tests of joining, leaving, and changes of a node's address or coordinate.

use std::time::Duration;

use opus_core::{Hint, NodeId};

use super::world::World;
use crate::{Command, Config, Dicast, Event, aggregate::KeyId, cluster::View};

#[test]
fn nodes_that_wait_for_each_other_form_one_tree() {
    for seed in 0..4 {
        let mut world = World::new(12, 4, 80 + seed);
        for index in 0..12 {
            world.start(index, &[(index + 1) % 12, (index + 5) % 12]);
        }
        world.run(20);
        world.assert_one_tree_within(60);
    }
}

/// Whether every contact that `machine` has for `id` carries `hint`.
fn knows_at(machine: &Dicast, id: NodeId, hint: &Hint) -> bool {
    let views = machine
        .agent_views()
        .chain(machine.leaf().map(|(view, _)| view));
    let views: Vec<_> = views.collect();
    let entries = views.iter().flat_map(|view| view.roster.iter());
    let entries = entries.map(|(_, entry)| &entry.contact);
    let agents = views.iter().map(|view| &view.agent);
    let above = machine.path().iter().map(|ancestor| &ancestor.agent);
    let mut contacts = entries.chain(agents).chain(above);
    contacts.all(|contact| contact.id != id || contact.hint == *hint)
}

#[test]
fn new_address_propagates_to_all_contacts() {
    let mut world = World::new(40, 4, 90).settled();
    let root = world.root();
    let mut leaf = world.alive().into_iter();
    let leaf = leaf.rfind(|id| world.machine(*id).agent_views().next().is_none());
    for id in [root, leaf.unwrap()] {
        let hint = Hint([7, 7].into());
        world.net.command(id, Command::Hint(hint.clone()));
        world.run(12);
        world.assert_one_tree();
        let stale = world.alive().into_iter();
        let stale: Vec<NodeId> = stale
            .filter(|at| !knows_at(world.machine(*at), id, &hint))
            .collect();
        assert!(stale.is_empty(), "{stale:?} dial {id:?} at its old address");
    }
}

#[test]
fn sole_member_leaves_immediately() {
    let mut world = World::new(2, 4, 91);
    world.start(0, &[]);
    world.run(3);
    world.leave(0);
    let id = World::id(0);
    let left = |(_, at, event): &(_, NodeId, Event)| *at == id && *event == Event::Left;
    assert!(world.net.events.iter().any(left));
    assert!(world.machine(id).leaf().is_none());
}

#[test]
#[ignore = "slow"]
fn trees_merge_although_roots_exceed_one_cluster() {
    let mut world = World::new(80, 16, 95);
    world.cut(|id| id.index() < 40);
    world.start(0, &[]);
    world.start(40, &[0]);
    world.run(8);
    for index in (1..40).chain(41..80) {
        let first = if index < 40 { 0 } else { 40 };
        world.start(index, &[first]);
        world.run_for(Duration::from_millis(100));
    }
    world.run(40);
    let roots = world.clusters();
    let entries: Vec<usize> = roots.values().map(|(_, view)| view.roster.len()).collect();
    assert_eq!(entries, [40, 40]);
    world.heal();
    world.assert_one_tree_within(120);
}

/// Joins all nodes at once, before they have coordinates. Returns the world and the mean delays to
/// the own and to the nearest agent.
fn flash(early_relocations: u32) -> (World, (u64, u64)) {
    let config = Config {
        size_min: 4,
        early_relocations,
        ..Config::default()
    };
    let mut world = World::with(80, config, 96);
    for index in 0..80 {
        world.start_lost(index, if index == 0 { &[] } else { &[0] });
    }
    world.run(10);
    for index in 0..80 {
        world.locate(index);
    }
    world.run(60);
    world.assert_one_tree_within(60);
    let nearness = world.nearness_us();
    (world, nearness)
}

#[test]
#[ignore = "slow"]
fn node_that_joined_without_coordinate_relocates() {
    let (_, (still_us, _)) = flash(0);
    let (world, (own_us, nearest_us)) = flash(3);
    assert!(own_us * 10 < still_us * 9, "{own_us} of {still_us} us");
    assert!(own_us * 10 < nearest_us * 15, "{own_us}, {nearest_us} us");
    // Each node is counted once, including those that moved.
    for node in world.alive() {
        let members = world.answer(node, KeyId::MEMBERS);
        let members = members.expect("it is in the tree");
        assert_eq!((members.count, members.double_max), (80, 0), "{members:?}");
    }
}

#[test]
#[ignore = "slow"]
fn role_moves_to_more_central_member() {
    let (world, _) = flash(3);
    let mean_us = |view: &View, id: NodeId| {
        let slot = view.roster.find(id).expect("it is a member");
        let here = view.roster.get(slot).unwrap().place;
        let entries = view.roster.iter();
        let us = entries.map(|(_, entry)| u64::from(entry.place.estimate_us(here)));
        us.sum::<u64>() / view.roster.len() as u64
    };
    let mut given = 0;
    for (agent, view) in world
        .clusters()
        .values()
        .filter(|(_, view)| view.level == 1)
    {
        if world.machine(*agent).ctx.tree.roles[&1].transferred {
            // A transferred role stays for a long time, wherever the members move.
            given += 1;
            continue;
        }
        let first = view
            .deputies
            .0
            .first()
            .and_then(|slot| view.roster.get(*slot));
        let first = first.expect("it has members").id();
        let (ours, theirs) = (mean_us(view, *agent), mean_us(view, first));
        assert!(
            theirs * 100 > ours * 80,
            "{agent:?} at {ours} us, {first:?} at {theirs} us"
        );
    }
    assert!((1..6).contains(&given), "{given} roles were transferred");
}
