//! State hashes for the model checker. They cover everything that determines memberships and roles.
//!
//! They omit aggregation state with its sequence numbers and round trips, directory queries, the
//! agent's message rate, and the random generator. States that differ only in these count as one.

use std::{
    fmt::{Debug, Write},
    hash::{DefaultHasher, Hash, Hasher},
};

use opus_core::Time;

use super::scene::{Payload, Scene};
use crate::{
    Dicast,
    cluster::{Ancestor, View},
    tree::{membership::Membership, role::AgentRole},
};

/// Hashes one machine at the given time of its clock.
pub(super) fn of(machine: &Dicast, clock: Time) -> u64 {
    let mut to = Digest(DefaultHasher::new());
    clock.hash(&mut to.0);
    (
        machine.ctx.me.running,
        machine.ctx.tree.leaving_since,
        machine.tree_merge.next_announcement(),
    )
        .hash(&mut to.0);
    machine.ctx.tree.queried_at.hash(&mut to.0);
    if let Some(leaf) = &machine.ctx.tree.leaf {
        to.membership(leaf);
    }
    for (level, role) in &machine.ctx.tree.roles {
        level.hash(&mut to.0);
        to.role(role);
    }
    for contact in machine.ctx.contacts.iter() {
        contact.id.hash(&mut to.0);
    }
    to.debug(&machine.ctx.health);
    to.debug(&machine.ctx.timers);
    to.debug(&machine.ctx.links);
    to.debug(&machine.ctx.tree.searches);
    to.debug(&machine.requests.in_progress());
    to.debug(&machine.ctx.tree.forwardings);
    machine.audits.digest(&mut to.0);
    to.debug(&machine.ctx.barred);
    for (level, pending) in &machine.ctx.tree.transfers {
        (level, pending.tries, pending.transfer.old).hash(&mut to.0);
        to.view(&pending.transfer.view);
    }
    to.0.finish()
}

/// Hashes a whole scene and the remaining fault budget `budget`.
pub(super) fn of_scene(scene: &Scene, budget: impl Hash) -> u64 {
    let mut to = DefaultHasher::new();
    budget.hash(&mut to);
    (scene.side, &scene.groups).hash(&mut to);
    for node in &scene.nodes {
        node.as_ref().map(|node| node.digest).hash(&mut to);
    }
    // The send order is irrelevant.
    let mut flights: Vec<u64> = scene
        .flights
        .iter()
        .map(|flight| {
            let mut to = DefaultHasher::new();
            (flight.id.0, flight.to).hash(&mut to);
            match &flight.what {
                Payload::Message(bytes, _) => bytes.hash(&mut to),
                Payload::Connected(peer) => (1, peer).hash(&mut to),
                Payload::Disconnected(peer) => (2, peer).hash(&mut to),
                Payload::DialFailed(peer) => (3, peer).hash(&mut to),
            }
            to.finish()
        })
        .collect();
    flights.sort_unstable();
    flights.hash(&mut to);
    for (cluster, node) in scene.holders.iter() {
        (cluster, node).hash(&mut to);
    }
    to.finish()
}

struct Digest(DefaultHasher);

impl Write for Digest {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        self.0.write(text.as_bytes());
        Ok(())
    }
}

impl Digest {
    fn debug(&mut self, value: &impl Debug) {
        write!(self, "{value:?}").expect("writing to a hasher cannot fail");
    }

    fn membership(&mut self, it: &Membership) {
        self.view(&it.view);
        (it.slot, it.last_received, it.asked_at).hash(&mut self.0);
        self.debug(&it.suspicion);
        for ancestor in &it.path.0 {
            self.ancestor(ancestor);
        }
    }

    fn role(&mut self, it: &AgentRole) {
        self.view(&it.view);
        (it.since, it.paused_until, it.heartbeats.round).hash(&mut self.0);
        self.debug(&it.phase);
        for (slot, child) in it.children.iter() {
            let silent = child.seq == 0;
            (
                slot,
                child.last_received,
                silent,
                child.named_here,
                child.before,
            )
                .hash(&mut self.0);
            self.debug(&child.lease);
        }
        if let Some(up) = &it.up {
            self.membership(up);
        }
    }

    fn view(&mut self, it: &View) {
        (it.cluster, it.level, it.agent.id, &it.deputies.0).hash(&mut self.0);
        for (slot, entry) in it.roster.iter() {
            (
                slot,
                entry.id(),
                entry.incarnation,
                entry.flags().fit,
                entry.child(),
            )
                .hash(&mut self.0);
        }
    }

    fn ancestor(&mut self, it: &Ancestor) {
        (it.level, it.cluster, it.agent.id).hash(&mut self.0);
        for deputy in &it.deputies.0 {
            deputy.id.hash(&mut self.0);
        }
    }
}
