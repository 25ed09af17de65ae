//! Tests of several machines on a simulated network, in virtual time.

mod audit;
mod directory;
mod expiry;
mod fitness;
mod health;
mod homes;
mod hostile;
mod internet;
mod labels;
mod lifecycle;
mod neighbours;
mod orphans;
mod overlap;
mod recovery;
mod relocation;
mod roles;
mod schedules;
mod succession;
mod values;
mod world;

use std::time::Duration;

use self::world::World;

#[test]
fn nodes_form_one_tree_within_bounds() {
    let world = World::new(60, 4, 1).settled();
    world.assert_sizes();
}

#[test]
fn deputy_replaces_crashed_agent_under_next_epoch() {
    let mut world = World::new(40, 4, 2).settled();
    let root = world.root();
    let (agent, view) = world.cluster_where(|agent, _| agent != root);
    world.crash(agent.index());
    world.run(6);
    let (successor, after) = world.clusters()[&view.cluster.next()].clone();
    assert_ne!(successor, agent);
    assert_eq!(after.cluster, view.cluster.next());
    world.run(10);
    world.assert_one_tree();
}

#[test]
#[ignore = "slow"]
fn a_lost_root_is_replaced() {
    for seed in 0..4 {
        let mut world = World::new(60, 4, seed).settled();
        let root = world.root();
        world.crash(root.index());
        world.run(30);
        world.assert_one_tree();
    }
}

#[test]
#[ignore = "slow"]
fn tree_recovers_when_a_fifth_of_nodes_crash() {
    for seed in 0..4 {
        let mut world = World::new(150, 4, 10 + seed);
        world.start_all(Duration::from_millis(50));
        world.run(60);
        world.assert_one_tree();
        for index in 0..30 {
            world.crash(index * 5);
        }
        world.assert_one_tree_within(120);
    }
}

#[test]
#[ignore = "slow"]
fn lossy_network_forms_one_tree() {
    for seed in 0..4 {
        let mut world = World::new(100, 4, 30 + seed);
        world.lose(0.05);
        world.start_all(Duration::from_millis(100));
        world.run(60);
        world.assert_one_tree_within(30);
    }
}

#[test]
#[ignore = "slow"]
fn partitioned_trees_merge_after_healing() {
    for seed in 0..4 {
        let mut world = World::new(80, 4, 50 + seed).settled();
        world.cut(|id| id.index() % 5 < 2);
        world.run(60);
        world.heal();
        world.run(30);
        world.assert_one_tree_within(120);
    }
}

#[test]
fn leaving_root_transfers_its_roles() {
    let mut world = World::new(40, 4, 70).run_from_start(60);
    let root = world.root();
    world.leave(root.index());
    world.run(15);
    world.assert_one_tree();
}
