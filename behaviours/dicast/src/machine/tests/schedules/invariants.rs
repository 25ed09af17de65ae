//! The invariants: of each machine after every step, and of the whole tree after recovery.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{ClusterRef, LEVELS_MAX, NodeId};

use super::scene::{Scene, Violation, id_of, index_of};
use crate::{
    Dicast, Scope,
    aggregate::{KeyId, Value},
    cluster::{Roster, SLOTS_MAX, View},
    config,
    contacts::REMOTE_MAX,
    timer::{PINGS_MAX, REQUESTS_MAX},
    tree::{
        FORWARDINGS_MAX,
        role::{AgentRole, Phase},
    },
};

/// Maximum number of contacts in a search: all ancestors with their deputies, seeds and remote
/// contacts.
const NEXT_MAX: usize = 64;

/// Checks the invariants that hold for one machine at all times.
pub(super) fn node(machine: &Dicast) -> Result<(), Violation> {
    let me = machine.id();
    bounds(machine).map_err(|what| format!("bounds: {what} of {me:?}"))?;
    entries(machine).map_err(|what| format!("membership: {what} of {me:?}"))
}

fn bounds(machine: &Dicast) -> Result<(), String> {
    let seeking = machine
        .ctx
        .tree
        .searches
        .values()
        .map(|search| search.next.len())
        .max();
    let limits = [
        (
            "posts",
            machine.ctx.tree.roles.len(),
            usize::from(LEVELS_MAX),
        ),
        (
            "seeks",
            machine.ctx.tree.searches.len(),
            usize::from(LEVELS_MAX) + 1,
        ),
        ("contacts to ask", seeking.unwrap_or(0), NEXT_MAX),
        (
            "seeds",
            machine.ctx.contacts.seeds().len(),
            config::SEEDS_MAX,
        ),
        (
            "far contacts",
            machine.ctx.contacts.remote().len(),
            REMOTE_MAX,
        ),
        (
            "formers",
            machine.ctx.tree.forwardings.len(),
            FORWARDINGS_MAX,
        ),
        (
            "handovers",
            machine.ctx.tree.transfers.len(),
            usize::from(LEVELS_MAX),
        ),
        ("checks", machine.requests.pings().count(), PINGS_MAX),
        (
            "questions",
            machine.requests.indirect_ping_count(),
            REQUESTS_MAX,
        ),
        (
            "measures",
            machine.requests.measurement_count(),
            REQUESTS_MAX,
        ),
        ("outputs left", machine.ctx.output_count(), 0),
    ];
    if let Some(word) = machine.ctx.peek_loopback() {
        return Err(format!("an endless loop of local messages, {word:?},"));
    }
    match limits.iter().find(|(_, have, upper)| have > upper) {
        Some((what, have, upper)) => Err(format!("{have} {what}, more than {upper}")),
        None => Ok(()),
    }
}

fn entries(machine: &Dicast) -> Result<(), String> {
    let me = machine.id();
    if let Some(leaf) = &machine.ctx.tree.leaf {
        view(&leaf.view, 1)?;
    }
    for (&level, role) in &machine.ctx.tree.roles {
        view(&role.view, level)?;
        if role.view.agent.id != me {
            return Err(format!(
                "a role with agent {:?} at level {level}",
                role.view.agent.id
            ));
        }
        let occupied: Vec<u8> = role.view.roster.iter().map(|(slot, _)| slot).collect();
        let children: Vec<u8> = role.children.iter().map(|(slot, _)| slot).collect();
        if occupied != children {
            return Err(format!("slots {occupied:?} but children {children:?}"));
        }
        if let Some(twice) = twice(&role.view.roster) {
            return Err(format!("{twice:?} is listed twice at level {level}"));
        }
        let Some(up) = &role.up else {
            continue;
        };
        view(&up.view, level + 1)?;
    }
    if let Some(role) = machine.ctx.tree.roles.get(&1) {
        let leaf = machine.ctx.tree.leaf.as_ref().map(|leaf| leaf.view.cluster);
        if leaf != Some(role.view.cluster) {
            return Err(format!(
                "a member of {leaf:?} but the agent of {:?}",
                role.view
            ));
        }
    }
    Ok(())
}

/// Returns the levels at which a machine may relocate. Agents stay in their cluster, and changing
/// clusters stay with their parent.
pub(super) fn movable(machine: &Dicast) -> Vec<u8> {
    let idle = |role: &AgentRole| matches!(role.phase, Phase::Idle);
    let roles = machine.ctx.tree.roles.iter().filter(|(_, role)| idle(role));
    let clusters = roles.map(|(level, _)| level + 1);
    let node = machine.ctx.tree.roles.is_empty().then_some(1);
    node.into_iter().chain(clusters).collect()
}

fn view(view: &View, level: u8) -> Result<(), String> {
    let valid = view.level == level && view.cluster.epoch > 0 && view.roster.len() <= SLOTS_MAX;
    if valid {
        Ok(())
    } else {
        Err(format!("a view that is not of level {level}: {view:?}"))
    }
}

fn twice(roster: &Roster) -> Option<NodeId> {
    let mut ids = BTreeSet::new();
    let mut entries = roster.iter().map(|(_, entry)| entry.id());
    entries.find(|id| !ids.insert(*id))
}

/// Describes the defects of the tree. The list is empty if each live node has exactly one
/// membership.
pub(super) fn tree(scene: &Scene) -> Vec<String> {
    let mut faults = Vec::new();
    let mut roles: BTreeMap<ClusterRef, (u8, &View)> = BTreeMap::new();
    let mut roots = Vec::new();
    for (node, it) in scene.alive() {
        for view in it.machine.agent_views() {
            roles.insert(view.cluster, (node, view));
        }
    }
    for (node, it) in scene.alive() {
        if let Some(level) = it.machine.ctx.tree.searches.keys().next() {
            faults.push(format!("node {node} is searching at level {level}"));
        }
        let Some((leaf, slot)) = it.machine.leaf() else {
            faults.push(format!("node {node} is in no cluster"));
            continue;
        };
        let entry = roles
            .get(&leaf.cluster)
            .and_then(|(_, role)| role.roster.get(slot));
        if entry.is_none_or(|entry| entry.id() != id_of(node)) {
            faults.push(format!("node {node} is not a member of {:?}", leaf.cluster));
        }
        for view in it.machine.agent_views() {
            let Some((above, slot)) = it.machine.parent_view(view.level) else {
                roots.push((node, view.level));
                continue;
            };
            let parent = roles.get(&above.cluster);
            let entry = parent.and_then(|(_, parent)| parent.roster.get(slot));
            let occupied = entry.is_some_and(|entry| {
                entry.child() == Some(view.cluster) && entry.id() == id_of(node)
            });
            if !occupied {
                let level = view.level;
                faults.push(format!(
                    "cluster of node {node} at level {level} is not a member of its parent"
                ));
            }
        }
    }
    for (agent, view) in roles.values() {
        for (slot, entry) in view.roster.iter() {
            let taken = match entry.child() {
                None => scene.alive().any(|(node, it)| {
                    let is_member =
                        |(leaf, at): (&View, u8)| leaf.cluster == view.cluster && at == slot;
                    id_of(node) == entry.id() && it.machine.leaf().is_some_and(is_member)
                }),
                Some(child) => roles
                    .get(&child)
                    .is_some_and(|(below, _)| id_of(*below) == entry.id()),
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
            .roles
            .keys()
            .any(|&level| it.ctx.tree.is_root(level))
    };
    let roots = scene.alive().filter(|(_, it)| holds(&it.machine));
    roots.map(|(node, _)| node).collect()
}

/// Whether there are several trees whose agents have no contacts in each other, so that only a
/// directory can help.
pub(super) fn trees_are_unacquainted(scene: &Scene) -> bool {
    let root = |it: &Dicast| it.root().map(|root| root.cluster.id);
    let agents = || {
        scene
            .alive()
            .filter(|(_, it)| !it.machine.ctx.tree.roles.is_empty())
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
