//! The invariants: of each machine after every step, and of the whole tree after recovery.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{ClusterRef, LEVELS_MAX, NodeId};

use super::scene::{Broken, Scene, id_of, index_of};
use crate::{
    Dicast, Scope,
    aggregate::{KeyId, Value},
    cluster::{Roster, SEATS_MAX, View},
    contacts::FAR_MAX,
    timer::{ASKED_MAX, CHECKS_MAX},
    tree::{
        FORMERS_MAX,
        role::{Phase, Post},
    },
};

/// Maximum number of contacts in a search: all ancestors with their deputies, seeds and remote
/// contacts.
const NEXT_MAX: usize = 64;

/// Checks the invariants that hold for one machine at all times.
pub(super) fn node(machine: &Dicast) -> Result<(), Broken> {
    let me = machine.id();
    bounds(machine).map_err(|what| format!("bounds: {what} of {me:?}"))?;
    seats(machine).map_err(|what| format!("membership: {what} of {me:?}"))
}

fn bounds(machine: &Dicast) -> Result<(), String> {
    let seeking = machine
        .ctx
        .tree
        .seeks
        .values()
        .map(|seek| seek.next.len())
        .max();
    let limits = [
        (
            "posts",
            machine.ctx.tree.posts.len(),
            usize::from(LEVELS_MAX),
        ),
        (
            "seeks",
            machine.ctx.tree.seeks.len(),
            usize::from(LEVELS_MAX) + 1,
        ),
        ("contacts to ask", seeking.unwrap_or(0), NEXT_MAX),
        (
            "seeds",
            machine.ctx.contacts.seeds().len(),
            machine.ctx.config.discovery.seeds_max,
        ),
        ("far contacts", machine.ctx.contacts.remote().len(), FAR_MAX),
        ("formers", machine.ctx.tree.formers.len(), FORMERS_MAX),
        (
            "handovers",
            machine.ctx.tree.handovers.len(),
            usize::from(LEVELS_MAX),
        ),
        ("checks", machine.requests.pings().count(), CHECKS_MAX),
        (
            "questions",
            machine.requests.indirect_ping_count(),
            ASKED_MAX,
        ),
        ("measures", machine.requests.measurement_count(), ASKED_MAX),
        ("outputs left", machine.ctx.output_count(), 0),
    ];
    if let Some(word) = machine.ctx.peek_loopback() {
        return Err(format!("an endless loop of local messages, {word:?},"));
    }
    match limits.iter().find(|(_, have, most)| have > most) {
        Some((what, have, most)) => Err(format!("{have} {what}, more than {most}")),
        None => Ok(()),
    }
}

fn seats(machine: &Dicast) -> Result<(), String> {
    let me = machine.id();
    if let Some(leaf) = &machine.ctx.tree.leaf {
        view(&leaf.view, 1)?;
    }
    for (&level, post) in &machine.ctx.tree.posts {
        view(&post.view, level)?;
        if post.view.agent.id != me {
            return Err(format!(
                "a role with agent {:?} at level {level}",
                post.view.agent.id
            ));
        }
        let seated: Vec<u8> = post.view.roster.iter().map(|(slot, _)| slot).collect();
        let children: Vec<u8> = post.children.keys().copied().collect();
        if seated != children {
            return Err(format!("slots {seated:?} but children {children:?}"));
        }
        if let Some(twice) = twice(&post.view.roster) {
            return Err(format!("{twice:?} is listed twice at level {level}"));
        }
        let Some(up) = &post.up else {
            continue;
        };
        view(&up.view, level + 1)?;
    }
    if let Some(post) = machine.ctx.tree.posts.get(&1) {
        let leaf = machine.ctx.tree.leaf.as_ref().map(|leaf| leaf.view.cluster);
        if leaf != Some(post.view.cluster) {
            return Err(format!(
                "a member of {leaf:?} but the agent of {:?}",
                post.view
            ));
        }
    }
    Ok(())
}

/// Returns the levels at which a machine may relocate. Agents stay in their cluster, and changing
/// clusters stay with their parent.
pub(super) fn movable(machine: &Dicast) -> Vec<u8> {
    let acting = |post: &Post| matches!(post.phase, Phase::Acting);
    let posts = machine
        .ctx
        .tree
        .posts
        .iter()
        .filter(|(_, post)| acting(post));
    let clusters = posts.map(|(level, _)| level + 1);
    let node = machine.ctx.tree.posts.is_empty().then_some(1);
    node.into_iter().chain(clusters).collect()
}

fn view(view: &View, level: u8) -> Result<(), String> {
    let lawful = view.level == level && view.cluster.epoch > 0 && view.roster.len() <= SEATS_MAX;
    if lawful {
        Ok(())
    } else {
        Err(format!("a view that is not of level {level}: {view:?}"))
    }
}

fn twice(roster: &Roster) -> Option<NodeId> {
    let mut ids = BTreeSet::new();
    let mut seats = roster.iter().map(|(_, seat)| seat.id());
    seats.find(|id| !ids.insert(*id))
}

/// Describes the defects of the tree. The list is empty if each live node has exactly one
/// membership.
pub(super) fn tree(scene: &Scene) -> Vec<String> {
    let mut faults = Vec::new();
    let mut posts: BTreeMap<ClusterRef, (u8, &View)> = BTreeMap::new();
    let mut roots = Vec::new();
    for (node, it) in scene.alive() {
        for view in it.machine.posts() {
            posts.insert(view.cluster, (node, view));
        }
    }
    for (node, it) in scene.alive() {
        if let Some(level) = it.machine.ctx.tree.seeks.keys().next() {
            faults.push(format!("node {node} is searching at level {level}"));
        }
        let Some((leaf, slot)) = it.machine.leaf() else {
            faults.push(format!("node {node} is in no cluster"));
            continue;
        };
        let seat = posts
            .get(&leaf.cluster)
            .and_then(|(_, post)| post.roster.get(slot));
        if seat.is_none_or(|seat| seat.id() != id_of(node)) {
            faults.push(format!("node {node} is not a member of {:?}", leaf.cluster));
        }
        for view in it.machine.posts() {
            let Some((above, slot)) = it.machine.seat_above(view.level) else {
                roots.push((node, view.level));
                continue;
            };
            let parent = posts.get(&above.cluster);
            let seat = parent.and_then(|(_, parent)| parent.roster.get(slot));
            let seated = seat
                .is_some_and(|seat| seat.child() == Some(view.cluster) && seat.id() == id_of(node));
            if !seated {
                let level = view.level;
                faults.push(format!(
                    "cluster of node {node} at level {level} is not a member of its parent"
                ));
            }
        }
    }
    for (agent, view) in posts.values() {
        for (slot, seat) in view.roster.iter() {
            let taken = match seat.child() {
                None => scene.alive().any(|(node, it)| {
                    let sits = |(leaf, at): (&View, u8)| leaf.cluster == view.cluster && at == slot;
                    id_of(node) == seat.id() && it.machine.leaf().is_some_and(sits)
                }),
                Some(child) => posts
                    .get(&child)
                    .is_some_and(|(below, _)| id_of(*below) == seat.id()),
            };
            if !taken {
                let level = view.level;
                faults.push(format!(
                    "slot {slot} of node {agent} at level {level} is empty"
                ));
            }
        }
    }
    if roots.len() != 1 {
        faults.push(format!("{} roots: {roots:?}", roots.len()));
    }
    faults
}

/// Agents of clusters that have no parent and seek none.
pub(super) fn roots(scene: &Scene) -> Vec<u8> {
    let holds = |it: &Dicast| {
        it.ctx
            .tree
            .posts
            .keys()
            .any(|&level| it.ctx.tree.is_root(level))
    };
    let roots = scene.alive().filter(|(_, it)| holds(&it.machine));
    roots.map(|(node, _)| node).collect()
}

/// Whether there are several trees whose agents have no contacts in each other, so that only a
/// directory can help.
pub(super) fn strangers(scene: &Scene) -> bool {
    let root = |it: &Dicast| it.root().map(|root| root.cluster.id);
    let agents = || {
        scene
            .alive()
            .filter(|(_, it)| !it.machine.ctx.tree.posts.is_empty())
    };
    let lonely = agents().all(|(_, it)| {
        let known = it.machine.ctx.contacts.iter();
        let mut others = known.filter_map(|contact| scene.node(index_of(contact.id)));
        others
            .all(|other| !other.machine.ctx.me.running || root(&other.machine) == root(&it.machine))
    });
    lonely && roots(scene).len() > 1
}

/// Describes each node with a wrong member count.
pub(super) fn count(scene: &Scene) -> Vec<String> {
    let truth = scene.alive().count() as f64;
    let wrong = scene.alive().filter_map(|(node, it)| {
        let answer = it.machine.view(it.clock, KeyId::MEMBERS, Scope::Root);
        let value = answer.map(|answer| answer.value);
        let right = matches!(value, Some(Value::Number(number)) if (number - truth).abs() < 0.5);
        (!right).then(|| format!("node {node} counts {value:?} of {truth}"))
    });
    wrong.collect()
}
