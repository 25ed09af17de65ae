//! Tests of directory queries and publications, and of how results are used.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{
    Contact, Hint, Input, NodeId, Output, Seed, Time,
    testing::{contract, feed},
};

use super::world::World;
use crate::{Command, Config, Dicast, DirectoryName, Event, Message, config};

/// A directory that replies immediately and logs all queries and publications.
#[derive(Default)]
pub(super) struct Directory {
    records: BTreeMap<DirectoryName, Vec<Contact>>,
    seen: usize,
    /// Time and node of each query.
    wanted: Vec<(Time, NodeId)>,
    /// Time and node of each publication.
    published: Vec<(Time, NodeId)>,
}

impl Directory {
    /// Runs the world for `seconds`, serving its directory requests.
    pub(super) fn run(&mut self, world: &mut World, seconds: u64) {
        for _ in 0..seconds * 2 {
            world.run_for(Duration::from_millis(500));
            while let Some((at, node, event)) = world.net.events.get(self.seen).cloned() {
                self.seen += 1;
                if let Event::Publish { name, contacts } = event {
                    assert!((1..=4).contains(&contacts.len()));
                    self.published.push((at, node));
                    self.records.insert(name, contacts);
                } else if let Event::Want(name) = event {
                    self.wanted.push((at, node));
                    let contacts = self.records.get(&name).cloned().unwrap_or_default();
                    world.net.command(node, found(Some(name), contacts));
                }
            }
        }
    }
}

pub(super) fn found(name: Option<DirectoryName>, contacts: Vec<Contact>) -> Command {
    Command::Found {
        id: 3,
        name,
        contacts,
    }
}

/// Returns the minimum interval between two events of the same node.
fn min_interval(events: &[(Time, NodeId)]) -> Option<Duration> {
    let mut last = BTreeMap::new();
    let pauses = events.iter().filter_map(|&(at, node)| {
        let before = last.insert(node, at)?;
        Some(at.since(before))
    });
    pauses.min()
}

#[test]
fn isolated_node_queries_directory_at_limited_rate() {
    let mut world = World::new(3, 4, 400);
    // The others never start.
    world.start(0, &[1, 2]);
    let mut directory = Directory::default();
    directory.run(&mut world, 120);
    let first = directory.wanted.first().expect("it asks").0;
    let joined = |it: &&(Time, NodeId, Event)| matches!(it.2, Event::Joined(_));
    let founded = world.net.events.iter().find(joined);
    let founded = founded.expect("it founds a tree").0;
    assert!(first < founded, "asked at {first:?}, alone at {founded:?}");
    let apart = min_interval(&directory.wanted).expect("it asks again");
    assert!(apart >= config::QUERY_INTERVAL, "{apart:?}");
}

#[test]
#[ignore = "slow"]
fn only_root_publishes_with_growing_intervals() {
    let mut world = World::new(20, 4, 401);
    world.start_all(Duration::from_millis(100));
    let mut directory = Directory::default();
    directory.run(&mut world, 60);
    world.assert_one_tree();
    let (root, formed) = (world.root(), world.net.now());
    assert!(!directory.published.is_empty(), "soon");
    directory.run(&mut world, 1_500);
    assert_eq!(world.root(), root);
    let late = directory.published.iter().filter(|(at, _)| *at > formed);
    let late: Vec<_> = late.copied().collect();
    assert!(late.iter().all(|(_, node)| *node == root), "{late:?}");
    // The intervals are 20, 40, 80, 160 and then 300 s, with 25 % jitter.
    assert!((4..=12).contains(&late.len()), "{late:?}");
    let apart = min_interval(&late[4..]).expect("it keeps publishing");
    assert!(apart >= config::PUBLISH_INTERVAL.mul_f64(0.7), "{late:?}");
    // The record lists the root's agent first.
    let contacts = &directory.records[&DirectoryName::Root];
    assert_eq!(contacts[0].id, root);
}

#[test]
#[ignore = "slow"]
fn unrelated_trees_merge_through_the_directory() {
    let mut world = World::new(60, 4, 402);
    for first in [0, 20, 40] {
        world.start(first, &[]);
    }
    for index in (1..20).chain(21..40).chain(41..60) {
        world.run_for(Duration::from_millis(100));
        world.start(index, &[index / 20 * 20]);
    }
    world.run(4);
    let mut directory = Directory::default();
    directory.run(&mut world, 90);
    world.assert_one_tree_within(30);
}

#[test]
#[ignore = "slow"]
fn nodes_with_dead_seeds_form_tree_through_directory() {
    for seed in 0..3 {
        // The last node never starts, and is the seed of all others.
        let mut world = World::new(41, 4, 410 + seed);
        let mut directory = Directory::default();
        for index in 0..40 {
            world.start(index, &[40]);
            directory.run(&mut world, 1);
        }
        world.crashed.push(World::id(40));
        directory.run(&mut world, 120);
        world.assert_one_tree();
    }
}

#[test]
fn node_with_only_silent_seeds_founds_a_tree() {
    let mut world = World::new(10, 4, 430);
    // One round of these seeds takes longer than the interval between directory queries.
    world.start(0, &[1, 2, 3, 4, 5, 6, 7, 8]);
    world.run(60);
    assert_eq!(world.root(), World::id(0));
}

#[test]
fn directory_contacts_are_asked_before_seeds() {
    let mut world = World::new(3, 4, 420);
    world.start(2, &[]);
    world.start(0, &[1]);
    world.run(3);
    let contact = Contact::bare(World::id(2));
    let wanted = |it: &(Time, NodeId, Event)| it.2 == Event::Want(DirectoryName::Root);
    assert!(world.net.events.iter().any(wanted));
    world.net.command(
        World::id(0),
        found(Some(DirectoryName::Root), vec![contact]),
    );
    world.run(2);
    world.crashed.push(World::id(1));
    world.assert_one_tree();
}

fn alone(seeds: Vec<Contact>) -> (Dicast, Time) {
    let me = Contact::bare(NodeId::from_index(0));
    let mut machine = Dicast::new(Config::default(), me, 1, Seed::new(5).rng());
    let now = Time::from_secs(1);
    let start = Command::Start { id: 1, seeds };
    feed(&mut machine, now, Input::Command(start));
    (machine, now)
}

/// Returns an excessive number of contacts, some of them invalid.
fn many() -> Vec<Contact> {
    let contact = |index: u32| Contact {
        id: NodeId::from_index(index % 1_000),
        hint: Hint(vec![7; if index.is_multiple_of(3) { 5_000 } else { 8 }].into()),
    };
    (0..5_000).map(contact).collect()
}

#[test]
fn truncates_directory_results_and_drops_oversized_contacts() {
    for name in [None, Some(DirectoryName::Root)] {
        for seeds in [Vec::new(), vec![Contact::bare(NodeId::from_index(9))]] {
            let (mut machine, mut now) = alone(seeds);
            for _ in 0..50 {
                let outputs = feed(&mut machine, now, Input::Command(found(name, many())));
                assert!(outputs.len() <= 20, "{} outputs", outputs.len());
                let to_us: Output<Message, Event> = Output::Dial(machine.id());
                assert!(!outputs.contains(&to_us));
                assert!(machine.ctx.contacts.seeds().len() <= config::SEEDS_MAX);
                let kept = machine.ctx.contacts.seeds().iter();
                let long = kept.filter(|it| it.check().is_err()).count();
                assert_eq!(long, 0);
                now = now + Duration::from_secs(1);
                contract::timeout(&mut machine, now);
            }
        }
    }
}
