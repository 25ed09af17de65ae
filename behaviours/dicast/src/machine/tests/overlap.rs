//! Tests that partitions and merges neither count nodes twice nor miss live nodes for long.

use std::time::Duration;

use opus_core::{NodeId, Seed, seed::test_seed, testing::Wake};
use rand::seq::IndexedRandom;

use super::world::World;
use crate::aggregate::KeyId;

const NODES: u32 = 60;

fn tree(seed: u64) -> World {
    World::new(NODES, 4, seed).run_from_start(40)
}

/// Returns the highest guaranteed count and the highest missing count that any node reports.
fn reported(world: &World) -> (f64, u64) {
    let nodes = world.alive().into_iter();
    let answers = nodes.filter_map(|id| world.answer(id, KeyId::MEMBERS));
    answers.fold((0.0, 0), |(count, missing), answer| {
        (count.max(answer.lo), missing.max(answer.missing_max))
    })
}

fn agents(world: &World) -> Vec<NodeId> {
    let roles = world.clusters();
    roles.values().map(|(agent, _)| *agent).collect()
}

#[test]
#[ignore = "slow"]
fn stalled_agents_cause_no_double_counting() {
    for seed in 0..6 {
        let mut world = tree(80 + seed);
        let mut rng = Seed::new(test_seed(seed)).rng();
        for round in 0..8 {
            let mut stalled = vec![world.root()];
            let others = agents(&world);
            stalled.extend(others.sample(&mut rng, others.len() / 3));
            for node in stalled {
                world
                    .net
                    .stall(node, Duration::from_secs(5), Wake::TimersFirst);
            }
            for _ in 0..60 {
                world.run_for(Duration::from_millis(250));
                let (count, _) = reported(&world);
                assert!(count <= f64::from(NODES), "{seed}, {round}: {count}");
            }
        }
        world.assert_one_tree_within(60);
    }
}

#[test]
#[ignore = "slow"]
fn formed_tree_has_no_missing_nodes() {
    for seed in 0..6 {
        let mut world = tree(90 + seed);
        world.run(30);
        world.assert_one_tree();
        let (count, missing) = reported(&world);
        assert!(count >= f64::from(NODES), "{seed}: {count}");
        assert_eq!(missing, 0, "{seed}");
    }
}

#[test]
fn growing_partition_remembers_original_tree_size() {
    let (old, few) = (40, 6);
    let mut world = World::new(NODES, 4, 100);
    for index in 0..old {
        world.start(index, if index == 0 { &[] } else { &[0] });
        world.run_for(Duration::from_millis(100));
    }
    world.run(40);
    world.cut(move |id| id.index() < few || id.index() >= old);
    world.run(30);
    for index in old..NODES {
        world.start(index, &[0]);
        world.run(1);
        for id in (0..few).map(World::id) {
            let Some(answer) = world.answer(id, KeyId::MEMBERS) else {
                continue;
            };
            let whole = answer.count + answer.missing_max;
            assert!(whole >= u64::from(old), "{index}: {answer:?}");
        }
    }
}
