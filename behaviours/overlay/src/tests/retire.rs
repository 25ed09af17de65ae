//! Tests of `Command::Suspect` and `Command::Retire`.

use opus_core::testing::LinkFault;

use super::{OVERLAY, World, id};
use crate::Command;

/// An inner node other than the root, and one of its children.
fn edge(world: &World) -> (usize, usize) {
    let parents = world.parents();
    let below = |(&child, parent): (&usize, &Option<usize>)| Some(((*parent)?, child));
    let mut edges = parents.iter().filter_map(below);
    edges
        .find(|&(parent, _)| parent != 0)
        .expect("a tree of depth two")
}

/// Two non-root nodes without a common edge, where the first has the second in its view or pool.
fn non_neighbours(world: &World) -> (usize, usize) {
    let parents = world.parents();
    let pairs = parents
        .keys()
        .flat_map(|&a| parents.keys().map(move |&b| (a, b)));
    let mut apart = pairs.filter(|&(a, b)| {
        let edge = parents[&a] == Some(b) || parents[&b] == Some(a);
        let knows = world.net.machine(id(a)).knows(OVERLAY, id(b));
        a != b && a != 0 && b != 0 && !edge && knows
    });
    apart
        .next()
        .expect("the view contains more than the neighbours")
}

/// Drops all messages from `from` to `to`, or to all nodes if `to` is `None`.
fn mute(world: &mut World, from: usize, to: Option<usize>) {
    world.lose(move |sender, receiver, _| {
        sender == id(from) && to.is_none_or(|to| receiver == id(to))
    });
}

#[test]
#[ignore = "slow"]
fn replaces_retired_parent_within_two_seconds() {
    let mut world = World::settled(21, 30, 4);
    let (parent, child) = edge(&world);
    mute(&mut world, parent, None);
    world.command(child, Command::Retire(id(parent)));
    assert_eq!(world.status(child).unwrap().parent, None);
    assert!(!world.net.machine(id(child)).knows(OVERLAY, id(parent)));
    world.run_secs(2);
    let found = world.status(child).unwrap().parent;
    assert!(found.is_some_and(|found| found != id(parent)), "{found:?}");
}

#[test]
#[ignore = "slow"]
fn a_retired_child_frees_its_slot_at_once() {
    let mut world = World::settled(22, 30, 4);
    let (parent, child) = edge(&world);
    let retire = Command::Retire(id(child));
    world.command(parent, retire);
    let children = world.status(parent).unwrap().children;
    assert!(children.iter().all(|&(node, _)| node != id(child)));
}

#[test]
#[ignore = "slow"]
fn wrongly_retired_node_reattaches() {
    let mut world = World::settled(23, 30, 4);
    let (parent, child) = edge(&world);
    world.command(parent, Command::Retire(id(child)));
    world.command(child, Command::Retire(id(parent)));
    world.run_secs(10);
    assert_eq!(world.attached(), 29);
}

#[test]
#[ignore = "slow"]
fn suspected_neighbour_keeps_its_edge() {
    let mut world = World::settled(24, 30, 4);
    let (parent, child) = edge(&world);
    for (at, suspect) in [(child, parent), (parent, child), (child, 0)] {
        world.command(at, Command::Suspect(id(suspect)));
    }
    assert_eq!(world.status(child).unwrap().parent, Some(id(parent)));
    let children = world.status(parent).unwrap().children;
    assert!(children.iter().any(|&(node, _)| node == id(child)));
}

#[test]
fn suspect_stays_out_of_view_until_it_sends() {
    let mut world = World::settled(25, 12, 4);
    let (observer, suspect) = non_neighbours(&world);
    let knows = |world: &World| {
        let machine = world.net.machine(id(observer));
        machine.knows(OVERLAY, id(suspect))
    };
    mute(&mut world, suspect, Some(observer));
    let command = Command::Suspect(id(suspect));
    world.command(observer, command);
    assert!(!knows(&world));
    for _ in 0..40 {
        world.run_secs(1);
        assert!(
            !knows(&world),
            "gossip from other members must not restore the suspect"
        );
    }
    world.net.set_fault(|_, _, _, _| LinkFault::Deliver);
    let mut waited = 0;
    while !knows(&world) {
        world.run_secs(1);
        waited += 1;
        assert!(
            waited < 60,
            "the suspect eventually gossips with the observer"
        );
    }
}
