//! Tests that the nodes of one site are co-located regardless of their positions.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{ClusterRef, Contact, NodeId};

use super::{
    directory::{Directory, found},
    world::{World, members_but},
};
use crate::{
    Command, DirectoryName, Event, Message, Refusal,
    label::{Label, MemberFlags},
};

const D: usize = 4;

fn label(site: u8) -> Option<Label> {
    (site > 0).then_some(Label([site; 16]))
}

/// Runs a world for `seconds` in which node `i` belongs to site `sites[i]`, or to none for 0.
fn grow(sites: &[u8], seed: u64, seconds: u64) -> (World, Directory) {
    let nodes = u32::try_from(sites.len()).unwrap();
    let mut world = World::new(nodes, D, seed);
    for (index, &site) in (0..).zip(sites) {
        let label = label(site);
        let command = Command::Label { id: 1, label };
        world.net.command(World::id(index), command);
    }
    world.start_all(Duration::from_millis(100));
    let mut directory = Directory::default();
    directory.run(&mut world, seconds);
    world.assert_one_tree();
    (world, directory)
}

/// Returns, for each cluster with nodes of `site`: their number, the number of other members, and
/// the parent's id.
fn clusters_of(world: &World, sites: &[u8], site: u8) -> BTreeMap<ClusterRef, (usize, usize, u64)> {
    let roles = world.clusters();
    let mut clusters_of = BTreeMap::new();
    for (cluster, (agent, view)) in roles.iter().filter(|(_, (_, view))| view.level == 1) {
        let entries = view.roster.iter().map(|(_, entry)| entry.id());
        let of = |id: NodeId| sites[id.index() as usize] == site;
        let (ours, others): (Vec<_>, Vec<_>) = entries.partition(|id| of(*id));
        let above = world.machine(*agent).parent_view(1);
        let above = above.map_or(0, |(view, _)| view.cluster.id);
        if !ours.is_empty() {
            clusters_of.insert(*cluster, (ours.len(), others.len(), above));
        }
    }
    clusters_of
}

#[test]
#[ignore = "slow"]
fn small_sites_share_and_large_sites_get_dedicated_clusters() {
    for seed in 0..4 {
        // Sites of three and of thirty nodes start among sixty others, at random positions.
        let sites: Vec<u8> = (0..93)
            .map(|index| match index {
                10 | 40 | 70 => 1,
                _ if index % 3 == 1 => 2,
                _ => 0,
            })
            .collect();
        let (mut world, mut directory) = grow(&sites, 300 + seed, 120);
        let few = clusters_of(&world, &sites, 1);
        assert_eq!(few.len(), 1, "{seed}: {few:?}");
        let many = clusters_of(&world, &sites, 2);
        let parents: BTreeSet<u64> = many.values().map(|it| it.2).collect();
        assert!(many.values().all(|it| it.1 == 0), "{seed}: {many:?}");
        assert_eq!(parents.len(), 1, "{seed}: {many:?}");
        // Most of the large site crashes, and the survivors share one cluster.
        for index in (0..93).filter(|index| sites[*index as usize] == 2).skip(2) {
            world.crash(index);
        }
        directory.run(&mut world, 60);
        world.assert_one_tree_within(60);
        let left = clusters_of(&world, &sites, 2);
        assert_eq!(left.len(), 1, "{seed}: {left:?}");
    }
}

#[test]
#[ignore = "slow"]
fn dedicated_cluster_rejects_other_labels() {
    let sites: Vec<u8> = (0..60).map(|index| u8::from(index >= 30)).collect();
    let sites = [sites, vec![0]].concat();
    let (mut world, _) = grow(&sites, 310, 120);
    let own = clusters_of(&world, &sites, 1);
    let cluster = own.iter().find(|(_, it)| it.1 == 0).unwrap().0;
    let agent = world.clusters()[cluster].0;
    let before = world.clusters()[cluster].1.roster.len();
    let stranger = World::id(60);
    let now = world.net.now();
    let entry = world.machine(stranger).ctx.own_entry(now, None, 1);
    world.crash(60);
    let join = |label| {
        let mut entry = entry.clone();
        entry.set_flags(MemberFlags {
            label,
            ..entry.flags()
        });
        Message::Join(crate::wire::Join {
            target: 1,
            at: 1,
            moves: false,
            counted: false,
            entry,
        })
    };
    for (site, takes) in [(0, 0), (2, 0), (1, 1)] {
        world.net.receive(agent, stranger, join(label(site)));
        let after = world.machine(agent).ctx.tree.roles.get(&1).unwrap();
        assert_eq!(after.view.roster.len(), before + takes, "site {site}");
    }
}

#[test]
fn labelled_node_queries_directory_before_joining() {
    let mut world = World::new(2, D, 320);
    world.start(0, &[]);
    world.run(2);
    let label = label(1);
    world
        .net
        .command(World::id(1), Command::Label { id: 1, label });
    world.start(1, &[0]);
    world.run(1);
    let wanted = Event::Want(DirectoryName::Label(label.unwrap()));
    let asks = |it: &(_, NodeId, Event)| it.1 == World::id(1) && it.2 == wanted;
    assert!(world.net.events.iter().any(asks));
    assert!(
        world.machine(World::id(1)).leaf().is_none(),
        "it waits for the directory"
    );
    world.run(3);
    assert!(world.machine(World::id(1)).leaf().is_some());
    // The label cannot change after the start.
    let other = Command::Label { id: 9, label: None };
    world.net.command(World::id(1), other);
    let reason = Refusal::Started;
    let refused = Event::Refused { id: 9, reason };
    assert!(world.net.events.iter().any(|it| it.2 == refused));
}

#[test]
fn ignores_unsolicited_label_count() {
    let sites: Vec<u8> = (0..40).map(|index| u8::from(index % 13 == 1)).collect();
    let (mut world, _) = grow(&sites, 330, 120);
    let home = clusters_of(&world, &sites, 1);
    let cluster = home.keys().next().unwrap();
    let agent = world.clusters()[cluster].0;
    // The claimed target is an agent that could admit them.
    let (accusation, _) = world.cluster_where(|other, _| other != agent);
    let count = crate::label::LabelCount {
        label: label(1).unwrap(),
        nodes: 1_000_000,
        cluster: ClusterRef { id: 1, epoch: 1 },
        agent: world.machine(accusation).ctx.me.contact.clone(),
        parent: None,
        asks: false,
    };
    let message = Message::LabelCount(count);
    world.net.receive(agent, accusation, message);
    world.run(5);
    assert_eq!(clusters_of(&world, &sites, 1), home);
}

/// The group has long been stable, and of the larger one only a deputy answers.
#[test]
fn news_of_a_larger_group_hastens_the_next_lookup() {
    let sites: Vec<u8> = (0..40).map(|index| u8::from(index % 13 == 1)).collect();
    let (mut world, _) = grow(&sites, 330, 120);
    let cluster = *clusters_of(&world, &sites, 1).keys().next().unwrap();
    let agent = world.clusters()[&cluster].0;
    let (larger, view) = world.cluster_where(|other, _| other != agent);
    let deputy = members_but(&view, larger)[0];
    let name = DirectoryName::Label(label(1).unwrap());
    world
        .net
        .lose_if(|_, _, _, message| matches!(message, Message::LabelCount(_)));
    let lookups = |world: &World| {
        let events = world.net.events_at(agent);
        events.filter(|event| **event == Event::Want(name)).count()
    };
    let before = lookups(&world);

    let contacts = vec![Contact::bare(larger), Contact::bare(deputy)];
    world.net.command(agent, found(Some(name), contacts));
    let count = crate::label::LabelCount {
        label: label(1).unwrap(),
        nodes: 30,
        cluster: view.cluster,
        agent: view.agent,
        parent: None,
        asks: false,
    };
    world.net.receive(agent, deputy, Message::LabelCount(count));
    world.run(6);

    assert_eq!(lookups(&world), before + 1);
}

#[test]
fn request_of_a_larger_group_cancels_the_pending_publication() {
    let sites: Vec<u8> = (0..40).map(|index| u8::from(index % 13 == 1)).collect();
    let (mut world, _) = grow(&sites, 330, 120);
    let cluster = *clusters_of(&world, &sites, 1).keys().next().unwrap();
    let agent = world.clusters()[&cluster].0;
    let (larger, view) = world.cluster_where(|other, _| other != agent);
    let name = DirectoryName::Label(label(1).unwrap());
    let request = Message::LabelCount(crate::label::LabelCount {
        label: label(1).unwrap(),
        nodes: 30,
        cluster: view.cluster,
        agent: view.agent,
        parent: None,
        asks: true,
    });
    let mut seen = world.net.events_at(agent).count();
    while !world
        .net
        .events_at(agent)
        .skip(seen)
        .any(|event| *event == Event::Want(name))
    {
        seen = world.net.events_at(agent).count();
        world.run(1);
    }

    world.net.receive(agent, larger, request);
    world.run(3);

    let mut events = world.net.events_at(agent).skip(seen);
    assert!(!events.any(|event| matches!(event, Event::Publish { name: of, .. } if *of == name)));
}
