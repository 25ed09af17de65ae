//! Tests of a cluster whose agent and deputies all crash silently at once.

use std::time::Duration;

use opus_core::{ClusterRef, Contact};

use super::{
    values::{MARK, mark, set},
    world::{World, members_but},
};
use crate::{Config, LivenessConfig, Message, aggregate::KeyId, cluster::View, wire::Takeover};

/// Builds a tree whose members receive a message from their agent every second. Then silences the
/// agent and deputies of a level-1 cluster that does not contain the root's agent.
fn crash_agent_and_deputies(config: Config, seed: u64) -> (World, View) {
    let mut world = World::with(90, config, seed).settled();
    world.define(3, MARK, mark());
    for second in 0..10 {
        for node in world.alive() {
            set(&mut world, node, MARK, f64::from(second));
        }
        world.run(1);
    }
    let root = world.root();
    let apart = |agent, view: &View| agent != root && view.roster.find(root).is_none();
    let (agent, view) = world.cluster_where(apart);
    let deputies = view.deputies.0.iter();
    let deputies = deputies.map(|slot| view.roster.get(*slot).unwrap().id());
    let dead: Vec<_> = deputies.chain([agent]).collect();
    world.mute(&dead);
    (world, view)
}

fn config() -> Config {
    Config {
        size_min: 8,
        ..Config::default()
    }
}

#[test]
#[ignore = "slow"]
fn cluster_keeps_its_name_while_parent_waits() {
    for seed in 0..4 {
        let (mut world, view) = crash_agent_and_deputies(config(), 80 + seed);
        world.run(8);
        assert!(
            world.clusters().contains_key(&view.cluster.next()),
            "{seed}"
        );
        world.assert_one_tree_within(20);
    }
}

#[test]
#[ignore = "slow"]
fn evicted_cluster_rejoins_quickly() {
    for seed in 0..4 {
        let config = Config {
            liveness: LivenessConfig {
                cluster_silence: Duration::from_secs(4),
                ..LivenessConfig::default()
            },
            ..config()
        };
        let (mut world, view) = crash_agent_and_deputies(config, 80 + seed);
        world.run(5);
        let entries = |parent: &View| parent.roster.find_child(view.cluster).is_some();
        assert!(!world.clusters().values().any(|(_, parent)| entries(parent)));
        world.run(4);
        // Crashed nodes stay in the rosters for longer.
        let mut faults = world.faults();
        faults.retain(|fault| !fault.contains("is empty"));
        assert_eq!(faults, Vec::<String>::new(), "{seed}");
    }
}

#[test]
#[ignore = "slow"]
fn successor_that_loses_its_parent_remembers_tree_size() {
    for seed in 0..4 {
        let mut world = World::with(90, config(), 90 + seed).settled();
        let root = world.root();
        let (agent, view) = world.cluster_where(|agent, _| agent != root);
        let (parent, _) = world.machine(agent).parent_view(1).unwrap();
        let (tag, above) = (parent.cluster.tag(), parent.agent.id);
        world.mute(&[agent]);
        let successor = loop {
            world.run_for(Duration::from_millis(5));
            if let Some((successor, _)) = world.clusters().get(&view.cluster.next()) {
                break *successor;
            }
        };
        let whole = |world: &World| {
            let reported = world.answer(successor, KeyId::MEMBERS);
            reported.map(|reported| reported.count + reported.missing_max)
        };
        let before = whole(&world).unwrap();
        // Its members, including itself, receive only their own cluster's records.
        world.mute(&[above]);
        world.run(1);
        world.net.receive(successor, above, Message::NotMember(tag));
        let members = members_but(&view, agent);
        world.cut(move |id| members.contains(&id));
        let reported = (0..120).find_map(|_| {
            world.run(1);
            whole(&world)
        });
        let reported = reported.unwrap();
        // It reports the size that it knew, possibly with some duplicates.
        assert!(
            (90..before + 10).contains(&reported),
            "{seed}: {reported}, {before} before"
        );
    }
}

#[test]
fn merge_clears_deputies_of_absorbed_cluster() {
    let mut world = World::new(40, 4, 97).settled();
    let roles = world.clusters();
    let below = |view: &View| view.level == 1 && !view.deputies.0.is_empty();
    let mut merged = roles.values().filter(|(_, view)| below(view));
    let ((from, view), (into, _)) = (merged.next().unwrap(), merged.next().unwrap());
    let entry = view.roster.get(view.deputies.0[0]).unwrap();
    let takeover = Takeover {
        old: view.cluster,
        cluster: ClusterRef { id: 7, epoch: 7 },
        agent: Contact::bare(*into),
        slot: 30,
    };
    let message = Message::Takeover(takeover);
    world.net.receive(entry.id(), *from, message);
    let (leaf, _) = world.machine(entry.id()).leaf().unwrap();
    assert_eq!(leaf.agent.id, *into);
    assert!(
        leaf.deputies.0.is_empty(),
        "the local roster belongs to the absorbed cluster"
    );
}
