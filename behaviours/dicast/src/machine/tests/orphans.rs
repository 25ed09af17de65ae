//! Tests of how quickly a cluster rejoins after it lost its parent or a grant.

use std::{cell::Cell, rc::Rc, time::Duration};

use opus_core::{ClusterRef, Contact, NodeId, pack::Few, testing::LinkFault};

use super::world::{World, members_but};
use crate::{
    Message, agent::roster, cluster::View, membership::takeover, tree::membership::AgentSuspicion,
    wire::Hello,
};

/// Enough for three levels.
const NODES: u32 = 160;

fn tree(seed: u64) -> World {
    World::new(NODES, 4, seed).settled()
}

/// Returns the agent and view of a level-1 cluster whose parent is not the root.
fn deep(world: &World) -> (NodeId, View) {
    let root = world.root();
    world.cluster_where(|agent, view| {
        let is_outside = |id| view.roster.find(id).is_none();
        world.parent_of(agent).is_some_and(|parent| {
            parent != root && parent != agent && is_outside(root) && is_outside(parent)
        })
    })
}

#[test]
#[ignore = "slow"]
fn welcome_from_parent_replaces_lost_grant() {
    for seed in 0..4 {
        let mut world = tree(100 + seed);
        let (agent, _) = deep(&world);
        world.crash(agent.index());
        let lost = Rc::new(Cell::new(None));
        let noted = Rc::clone(&lost);
        world.net.set_fault(move |_, _, _, message: &Message| {
            if let Message::Grant(grant) = message {
                noted.set(Some(grant.cluster));
                return LinkFault::Lose;
            }
            LinkFault::Deliver
        });
        world.run(8);
        let granted = lost.get().expect("a member claimed the role");
        let roles = world.clusters();
        assert!(
            roles.contains_key(&granted),
            "{seed}: no agent holds the granted epoch"
        );
        world.assert_one_tree_within(15);
    }
}

/// A sequential search would wait for each crashed contact in turn.
#[test]
#[ignore = "slow"]
fn orphan_rejoins_quickly_after_all_parent_contacts_crash() {
    for seed in 0..4 {
        let mut world = tree(110 + seed);
        let (agent, _) = deep(&world);
        let (parent, _) = world.machine(agent).parent_view(1).unwrap();
        let (tag, from) = (parent.cluster.tag(), parent.agent.id);
        let above: Vec<NodeId> = parent.ancestor().contacts().map(|it| it.id).collect();
        let root = world.root();
        let dead: Vec<NodeId> = above
            .into_iter()
            .filter(|it| *it != agent && *it != root)
            .collect();
        world.mute(&dead);
        world.net.receive(agent, from, Message::NotMember(tag));
        world.run_for(Duration::from_millis(1_500));
        let found = world.parent_of(agent);
        assert!(
            found.is_some_and(|it| !dead.contains(&it)),
            "{seed}: {found:?} of {dead:?}"
        );
    }
}

/// A parent that missed some changes may still have an older entry for a claimant.
#[test]
#[ignore = "slow"]
fn welcome_for_other_cluster_or_old_epoch_grants_nothing() {
    let mut world = tree(120);
    let (agent, view) = deep(&world);
    let (parent, slot) = world.machine(agent).parent_view(1).unwrap();
    let (above, parent) = (parent.agent.id, parent.cluster);
    let welcome = roster::welcome_for(&world.machine(above).ctx, 2, slot).unwrap();
    assert_eq!(welcome.view.cluster, parent);
    world.crash(agent.index());
    let claims = |world: &World, id: NodeId| {
        let leaf = world.machine(id).ctx.tree.leaf.as_ref();
        leaf.is_some_and(|leaf| matches!(leaf.suspicion, AgentSuspicion::Claiming { tries: 1.. }))
    };
    let members = members_but(&view, agent);
    let successor = (0..2_000).find_map(|_| {
        world.run_for(Duration::from_millis(5));
        members.iter().copied().find(|id| claims(&world, *id))
    });
    let machine = world.machine(successor.expect("a member claims the role"));
    let granted = |child: ClusterRef| {
        let mut welcome = welcome.clone();
        let mut entry = welcome.view.roster.get(slot).unwrap().clone();
        entry.contact.id = machine.id();
        entry.set_child(child);
        welcome.view.roster.put(slot, entry);
        takeover::as_grant(&machine.ctx, above, &welcome).map(|grant| grant.cluster)
    };
    let cluster = view.cluster;
    assert_eq!(granted(cluster.next()), Some(cluster.next()));
    assert_eq!(
        granted(ClusterRef { id: 7, epoch: 1 }).map(|it| it.id),
        Some(7)
    );
    assert_eq!(granted(cluster), None, "an old epoch");
    let mut other = welcome.clone();
    let entry = other.view.roster.get(slot).unwrap().clone();
    let free = (0..64)
        .find(|at| other.view.roster.get(*at).is_none())
        .unwrap();
    other.view.roster.put(free, entry);
    let mut entry = other.view.roster.get(slot).unwrap().clone();
    entry.contact.id = machine.id();
    entry.set_child(ClusterRef { id: 7, epoch: 1 });
    other.view.roster.put(slot, entry);
    assert!(
        takeover::as_grant(&machine.ctx, above, &other).is_none(),
        "an entry of another cluster"
    );
}

/// Announcements extend one search only a limited number of times.
#[test]
#[ignore = "slow"]
fn bogus_announcements_cannot_extend_a_search_forever() {
    let mut world = tree(130);
    let (agent, _) = deep(&world);
    let (parent, _) = world.machine(agent).parent_view(1).unwrap();
    let (tag, from) = (parent.cluster.tag(), parent.agent.id);
    let message = Message::NotMember(tag);
    let everyone = world.alive();
    world.cut(move |id| id == agent);
    world.net.receive(agent, from, message);
    for second in 0..30_u64 {
        for (at, outsider) in everyone.iter().take(8).enumerate() {
            let id = 1_000 + second * 8 + at as u64;
            let hello = Hello {
                root: ClusterRef { id, epoch: 1 },
                height: 5,
                size: 1_000,
                contacts: Few(vec![Contact::bare(*outsider)]),
                relayed: false,
            };
            world.net.receive(agent, *outsider, Message::Hello(hello));
        }
        world.run(1);
        if world.machine(agent).ctx.tree.searches.is_empty() {
            assert!(second >= 5, "the search ended too early");
            return;
        }
    }
    panic!("the search never ends");
}
