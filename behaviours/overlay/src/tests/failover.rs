//! Reports of silent neighbours in a tree that limits its senders.

use std::time::Duration;

use opus_core::NodeId;

use super::{OVERLAY, World, id};
use crate::{Capacity, Command, SenderLimit};

pub(super) const NODES: usize = 40;

/// A settled tree in which the root has one child, and others four and a reserve. The last
/// node has not joined.
pub(super) fn settled(seed: u64) -> World {
    let mut world = World::new(seed, NODES + 1);
    for index in 0..NODES {
        join_limited(&mut world, index);
    }
    world.run_secs(60);
    world
}

fn join_limited(world: &mut World, index: usize) {
    let limit = SenderLimit {
        copies: 1,
        sends: index == 0,
    };
    let capacity = Capacity {
        sender_limit: Some(limit),
        ..Capacity::unlimited(5)
    };
    let overlay = OVERLAY;
    world.command(index, Command::Cap { overlay, capacity });
    world.join(index);
    world.introduce(index, NODES);
    world.run_for(Duration::from_millis(300));
}

fn report_silent(world: &mut World, at: usize, peer: usize, is_silent: bool) {
    let command = Command::Liveness {
        overlay: OVERLAY,
        peer: id(peer),
        is_silent,
    };
    world.command(at, command);
}

pub(super) fn children_of(world: &World, parent: usize) -> Vec<usize> {
    let parents = world.parents().into_iter();
    let children = parents.filter(|&(_, of)| of == Some(parent));
    children.map(|(child, _)| child).collect()
}

#[test]
#[ignore = "slow"]
fn leaf_reaches_a_backup_in_one_round_trip() {
    let mut world = settled(1);
    let parents = world.parents();
    // An ancestor with a free slot could be a backup itself.
    let is_full = |ancestor: &NodeId| {
        *ancestor == id(0) || children_of(&world, ancestor.index() as usize).len() >= 4
    };
    let is_deep_leaf = |&index: &usize| {
        let path = world.status(index).unwrap().path;
        children_of(&world, index).is_empty() && path.len() > 2 && path[1..].iter().all(is_full)
    };
    let leaf = (1..NODES).find(is_deep_leaf).unwrap();
    let ancestors = world.status(leaf).unwrap().path;
    // An ordinary search would wait for its ancestors.
    let silent = ancestors.clone();
    world.lose(move |from, _, _| silent.contains(&from));
    report_silent(&mut world, leaf, parents[&leaf].unwrap(), true);
    let longest_us = (0..NODES).map(|it| world.rtt_us(id(leaf), id(it))).max();
    world.run_for(Duration::from_micros(longest_us.unwrap().into()));
    let path = world.status(leaf).unwrap().path;
    assert!(!path.is_empty() && !path.contains(&ancestors[0]));
}

#[test]
#[ignore = "slow"]
fn false_report_without_a_free_slot_changes_nothing() {
    let mut world = settled(2);
    let top = children_of(&world, 0)[0];
    let child = children_of(&world, top)[0];
    report_silent(&mut world, top, 0, true);
    report_silent(&mut world, child, top, true);
    world.run_secs(1);
    report_silent(&mut world, child, top, false);
    world.run_secs(10);
    let parents = world.parents();
    assert_eq!((parents[&top], parents[&child]), (Some(0), Some(top)));
}

#[test]
#[ignore = "slow"]
fn silent_child_yields_to_an_orphan_but_not_a_newcomer() {
    let mut world = settled(3);
    let top = children_of(&world, 0)[0];
    let child = children_of(&world, top)[0];
    report_silent(&mut world, 0, top, true);
    join_limited(&mut world, NODES);
    world.run_secs(3);
    assert_eq!(children_of(&world, 0), [top]);
    report_silent(&mut world, child, top, true);
    world.run_secs(1);
    assert_eq!(children_of(&world, 0), [child]);
    assert_eq!((world.attached(), world.looped()), (NODES, None));
}
