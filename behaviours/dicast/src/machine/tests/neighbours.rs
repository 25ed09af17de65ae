//! Tests of a node's knowledge of its fellow members and of sibling clusters.

use std::{cell::Cell, collections::BTreeMap, rc::Rc, time::Duration};

use opus_core::{ClusterRef, NodeId, testing::LinkFault};

use super::{
    values::{LOAD, MARK, Walk, load, set, tree},
    world::World,
};
use crate::{
    Message,
    aggregate::{AggregateAnswer, KeyId, Value},
    cluster::View,
};

/// The nodes below a cluster.
fn below(roles: &BTreeMap<ClusterRef, (NodeId, View)>, cluster: ClusterRef) -> Vec<NodeId> {
    let view = &roles[&cluster].1;
    let entries = view.roster.iter().map(|(_, entry)| entry);
    let nodes = entries.map(|entry| match entry.child() {
        None => vec![entry.id()],
        Some(child) => below(roles, child),
    });
    nodes.collect::<Vec<_>>().concat()
}

/// Returns the nodes of the sibling of `node` at this level and slot.
fn sibling_nodes(world: &World, node: NodeId, (level, slot): (u8, u8)) -> Vec<NodeId> {
    let roles = world.clusters();
    let machine = world.machine(node);
    let (leaf, _) = machine.leaf().unwrap();
    let above = machine.path().iter().map(|ancestor| ancestor.cluster);
    let clusters: Vec<_> = std::iter::once(leaf.cluster).chain(above).collect();
    let view = &roles[&clusters[usize::from(level)]].1;
    let entry = view.roster.get(slot).expect("the slot is occupied");
    match entry.child() {
        None => vec![entry.id()],
        Some(child) => below(&roles, child),
    }
}

fn siblings(world: &World, node: NodeId, key: KeyId) -> BTreeMap<(u8, u8), AggregateAnswer> {
    let machine = world.machine(node);
    machine.siblings(world.net.now(), key).into_iter().collect()
}

#[test]
#[ignore = "slow"]
fn every_node_knows_fellow_members_and_sibling_clusters() {
    let mut world = tree(90, 61);
    world.lose(0.03);
    let mut walk = Walk::new(&world, opus_core::Seed::new(61).rng());
    let (mut members, mut clusters, mut oldest) = (0, 0, Duration::ZERO);
    for second in 0..130 {
        walk.step(&mut world);
        world.run(1);
        if second < 110 || second % 4 != 0 {
            continue;
        }
        for node in world.alive() {
            let (leaf, _) = world.machine(node).leaf().unwrap();
            let (known, all) = (siblings(&world, node, LOAD), leaf.roster.len());
            let of_members = known.keys().filter(|(level, _)| *level == 0).count();
            assert!(of_members + 1 >= all, "{of_members} of {all} at {second} s");
            members += of_members;
            clusters += known.len() - of_members;
            for (sibling, answer) in known {
                let nodes = sibling_nodes(&world, node, sibling);
                assert_eq!(answer.count, nodes.len() as u64, "{sibling:?} {answer:?}");
                walk.assert_holds(&world, &answer, &nodes);
                if sibling.0 == 0 {
                    oldest = oldest.max(answer.age);
                    assert!(answer.hi - answer.lo <= 0.05, "{answer:?}");
                } else {
                    let Value::Number(mean) = answer.value else {
                        panic!("{answer:?}");
                    };
                    let half = (answer.hi - answer.lo) / 2.0;
                    assert!(half <= mean * 0.05 + 1.0, "{answer:?}");
                }
            }
        }
    }
    // Ninety nodes in clusters of 4 to 11 usually give each level-1 cluster several siblings.
    assert!(members > 500 && clusters > 500, "{members}, {clusters}");
    assert!(oldest < Duration::from_secs(22), "{oldest:?}");
}

#[test]
#[ignore = "slow"]
fn crashed_cluster_disappears_from_sibling_records() {
    let mut world = tree(90, 62);
    for node in world.alive() {
        set(&mut world, node, MARK, 1.0);
    }
    world.run(80);
    let roles = world.clusters();
    let agents = roles.values().filter(|(_, view)| view.level == 1);
    let victim = agents.map(|(_, view)| view.cluster).next().unwrap();
    let dead = below(&roles, victim);
    let others: Vec<NodeId> = world.alive();
    let others = others.into_iter().filter(|node| !dead.contains(node));
    let others: Vec<NodeId> = others.collect();
    let counted = |world: &World| {
        let known = others.iter().map(|node| siblings(world, *node, MARK));
        let known = known.map(|it| it.into_iter().filter(|((level, _), _)| *level == 1));
        known.map(Iterator::count).sum::<usize>()
    };
    let before = counted(&world);
    assert!(before > 0);
    for node in &dead {
        world.crash(node.index());
    }
    world.run(60);
    assert!(
        counted(&world) > 0,
        "the surviving siblings are still reported"
    );
    for node in &others {
        for (sibling, answer) in siblings(&world, *node, MARK) {
            let nodes = sibling_nodes(&world, *node, sibling);
            assert_eq!(answer.count, nodes.len() as u64, "{sibling:?} {answer:?}");
            assert!(nodes.iter().all(|node| !dead.contains(node)), "{sibling:?}");
        }
    }
}

/// While a key and its values change, no node attributes a value to a member that never had it.
#[test]
fn repeated_key_changes_do_not_mix_up_values() {
    let mut world = tree(24, 63);
    let everyone = world.alive();
    let value = |node: NodeId, series: u64| {
        let index = everyone.iter().position(|it| *it == node).unwrap();
        // Steps that differ by the node and from one series to the next.
        let step = (index % 5 + 1) as f64 * 1.375;
        (index as f64).mul_add(3.0, (series * series) as f64 * step)
    };
    world.run(50);
    world.lose(0.1);
    let mut reported = 0;
    let mut last = 0;
    for second in 0..80_u64 {
        // The key changes twice within one snapshot interval, then stays for a while.
        let series = 2 * (second / 12) + u64::from(second % 12 >= 2);
        if series != last {
            let mut spec = load();
            spec.range.1 = 2_000.0 + series as f64;
            world.define(3, LOAD, spec);
            last = series;
        }
        for &node in &everyone {
            set(&mut world, node, LOAD, value(node, series));
        }
        world.run(1);
        for &node in &everyone {
            let known = siblings(&world, node, LOAD);
            for (sibling, answer) in known.into_iter().filter(|((level, _), _)| *level == 0) {
                let peer = sibling_nodes(&world, node, sibling)[0];
                let had = (0..=series).any(|it| {
                    let x = value(peer, it);
                    answer.lo <= x && x <= answer.hi
                });
                assert!(
                    had,
                    "at {second} s {node:?} attributes {answer:?} to {peer:?}"
                );
                reported += 1;
            }
        }
    }
    assert!(reported > 2_000, "{reported}");
}

#[test]
fn rapid_key_changes_are_flooded_once_per_heartbeat() {
    let mut world = tree(12, 64);
    world.run(40);
    let tables = Rc::new(Cell::new(0_u32));
    let counted = Rc::clone(&tables);
    world.net.set_fault(move |_, _, _, message: &Message| {
        counted.set(counted.get() + u32::from(matches!(message, Message::Specs(_))));
        LinkFault::Deliver
    });
    for step in 0..200_u32 {
        let mut spec = load();
        spec.range.1 = 100.0 + f64::from(step);
        world.define(3, LOAD, spec);
        world.run_for(Duration::from_millis(20));
    }
    world.run(5);
    let pairs = 12 * 3;
    assert!(tables.get() < 6 * pairs, "{}", tables.get());
    let known = |node| world.machine(node).spec(LOAD).map(|spec| spec.range.1);
    assert!(
        world
            .alive()
            .into_iter()
            .all(|node| known(node) == Some(299.0))
    );
}
