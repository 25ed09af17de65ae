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
mod leases;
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

use opus_core::NodeId;

use self::world::{World, members_but};
use crate::{Message, cluster::View};

/// Returns the agent and view of a cell that can spare a member, and whose members lead no parent.
fn cell_below_root(world: &World) -> (NodeId, View) {
    world.cluster_where(|_, view| {
        let leads_above = |id| world.machine(id).agent_views().any(|view| view.level > 1);
        view.roster.len() > 4 && !view.roster.iter().any(|(_, entry)| leads_above(entry.id()))
    })
}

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
fn replaced_agent_steps_down_without_the_notice_of_its_successor() {
    let mut world = World::new(40, 4, 2).settled();
    let (agent, view) = cell_below_root(&world);
    world
        .net
        .lose_if(move |_, from, to, _| from == agent || to == agent);
    world.run(5);
    let parent = world.parent_of(world.agent_of(members_but(&view, agent)[0]).unwrap());

    world
        .net
        .lose_if(move |_, from, to, _| to == agent && Some(from) != parent);
    world.run_for(Duration::from_millis(1_200));

    assert_eq!(world.machine(agent).agent_views().count(), 0);
}

#[test]
fn colliding_tags_select_the_role_that_lists_the_sender() {
    let world = World::new(40, 4, 2).settled();
    let (agent, view) = cell_below_root(&world);
    let mut tree = world.machine(agent).ctx.tree.clone();
    let mut above = world
        .machine(world.root())
        .ctx
        .tree
        .roles
        .last_key_value()
        .unwrap()
        .1
        .clone();
    above.view.cluster = view.cluster;
    let child = members_but(&above.view, agent)[0];
    tree.roles.insert(2, above);

    let tag = view.cluster.tag();
    assert_eq!(tree.role_of_tag(tag, child), Some(2));
    assert_eq!(tree.role_of_tag(tag, members_but(&view, agent)[0]), Some(1));
}

/// The parent refuses the old agent's heartbeats as soon as it has granted the transfer.
#[test]
fn role_transfer_survives_a_late_grant() {
    let mut world = World::new(40, 4, 2).settled();
    let (agent, view) = cell_below_root(&world);
    world
        .net
        .lose_if(|_, _, _, message| matches!(message, Message::Grant(_)));

    world.leave(agent.index());
    world.run_for(Duration::from_millis(1_200));
    world.heal();
    world.run_for(Duration::from_millis(1_500));

    world.assert_one_tree();
    let mut agents = world.clusters().into_values().map(|(agent, _)| agent);
    assert!(agents.any(|successor| view.roster.find(successor).is_some()));
}

#[test]
fn leaving_root_transfers_its_roles() {
    let mut world = World::new(40, 4, 70).run_from_start(60);
    let root = world.root();
    world.leave(root.index());
    world.run(15);
    world.assert_one_tree();
}
