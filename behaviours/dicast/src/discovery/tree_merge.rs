//! Tree merge after a partition: trees announce themselves to each other, and the smaller joins the
//! larger.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{Contact, NodeId, Time, pack::Few};
use rand::{
    RngExt,
    seq::{IndexedRandom, SliceRandom},
};

use crate::{
    Event, Message,
    agent::merge,
    aggregate::KeyId,
    cluster::{Ancestor, DEPUTIES, nodes_max},
    config,
    ctx::Ctx,
    membership::{
        relocation::Relocation,
        search::{self, HINTS_MAX},
    },
    timer::{JITTER, Timer},
    tree::{role::Phase, search::JoinSearch},
    values::query::{self, Scope},
    wire::Hello,
};

/// Interval multiplier for the announcements of agents far from the root, while much of the tree is
/// missing.
const SLOWDOWN_PARTITIONED: u32 = 6;

/// Interval multiplier for non-root agents at other times. They all know the same few nodes at the
/// top, and each announcement costs a dial.
const SLOWDOWN_STABLE: u32 = 60;

/// Time for which a new root announces itself to many contacts at once, because those tried first
/// may all have crashed.
const NEW_ROOT_FOR: Duration = Duration::from_secs(15);

/// Contacts addressed at once by a cluster that lost its parent or by a new root: the agents and
/// deputies of two clusters.
pub(crate) const FANOUT_URGENT: usize = 8;

/// Contacts addressed at once by a root that misses part of its tree, because most may have
/// crashed.
const FANOUT_PARTITIONED: usize = 3;

/// Contacts of one result to which a root announces itself: one agent and three deputies.
const FANOUT_FOUND: usize = 4;

/// The schedule and rate limits of this node's announcements.
#[derive(Clone, Debug, Default)]
pub(crate) struct TreeMerge {
    /// Time of the next periodic announcement.
    next_announcement: Time,
    /// When an announcement was last forwarded to the root.
    last_forwarded: Time,
    /// When this root last announced itself to newly connected peers.
    last_to_connected: Time,
}

impl TreeMerge {
    #[cfg(test)]
    pub(crate) const fn next_announcement(&self) -> Time {
        self.next_announcement
    }

    /// Announces this tree to possible other trees. The root announces frequently, and other agents
    /// occasionally, because they have different contacts.
    pub(crate) fn announce(&mut self, ctx: &mut Ctx, now: Time) {
        let Some((&level, _)) = ctx.tree.roles.last_key_value() else {
            self.announce_as_leaf(ctx, now);
            return;
        };
        let root = ctx.tree.is_root(level);
        let lower = ctx.tree.roles.range(..level).map(|(&it, _)| it);
        let alone: Vec<u8> = lower.filter(|&it| ctx.tree.is_root(it)).collect();
        // Only agents near the root announce more often, or the few known contacts would be
        // flooded.
        let lost = has_lost_many(ctx, now) || !alone.is_empty();
        let many = (root || is_child_of_root(ctx, level)) && lost;
        let pause = match (root || many, lost) {
            (true, _) => 1,
            (false, true) => SLOWDOWN_PARTITIONED,
            (false, false) => SLOWDOWN_STABLE,
        };
        let wait = config::ANNOUNCE_INTERVAL * pause;
        if now < self.next_announcement {
            if self.next_announcement <= now + wait.mul_f64(JITTER.1) {
                return;
            }
            // The scheduled time is too far away for the current interval. A new root announces
            // immediately, and other agents after a random delay.
            if !root {
                self.next_announcement = now + wait.mul_f64(ctx.rng.random_range(0.0..JITTER.1));
                return;
            }
        }
        // A lower cluster of this node that found no parent in time can join this one.
        for lower in alone {
            search::start_search(ctx, now, lower + 1);
        }
        let role = &ctx.tree.roles[&level];
        let young = now.since(role.alone_since) < NEW_ROOT_FOR;
        let roster = &role.view.roster;
        let known = ctx.contacts.iter();
        let above = role.up.iter().flat_map(|up| &up.path.0);
        let above: BTreeSet<NodeId> = above.flat_map(Ancestor::contacts).map(|it| it.id).collect();
        let ours = |id: NodeId| roster.find(id).is_some() || above.contains(&id);
        let seeds = known.filter(|seed| !ours(seed.id));
        let mut seeds: Vec<Contact> = seeds.cloned().collect();
        // Jitter spreads the announcements after a partition.
        self.next_announcement = now + wait.mul_f64(ctx.rng.random_range(JITTER.0..JITTER.1));
        if root {
            ctx.emit(Event::WantSeeds);
        }
        let count = match (root && many, young) {
            (true, true) => FANOUT_URGENT,
            (true, false) => FANOUT_PARTITIONED,
            (false, _) => 1,
        };
        let (chosen, _) = seeds.partial_shuffle(&mut ctx.rng, count);
        for to in chosen {
            if root {
                announce_to(ctx, now, level, to);
            } else if let Some(root) = ctx.tree.root() {
                let hint = announcement(&root, 0);
                ctx.send_to(now, to, Message::Hello(hint));
            }
        }
    }

    /// Occasionally announces a leaf's tree to a connected peer, without dialling. The roots of two
    /// trees may have no contacts in each other.
    fn announce_as_leaf(&mut self, ctx: &mut Ctx, now: Time) {
        if now < self.next_announcement {
            return;
        }
        let wait = config::ANNOUNCE_INTERVAL * SLOWDOWN_PARTITIONED;
        let drawn = wait.mul_f64(ctx.rng.random_range(JITTER.0..JITTER.1));
        let first = self.next_announcement == Time::ZERO;
        self.next_announcement = now + drawn;
        let (Some(leaf), Some(root)) = (&ctx.tree.leaf, ctx.tree.root()) else {
            return;
        };
        let others = ctx.links.connected().filter(|peer| !leaf.knows(*peer));
        let others: Vec<NodeId> = others.collect();
        if let Some(to) = others.choose(&mut ctx.rng).filter(|_| !first) {
            ctx.send(now, *to, Message::Hello(announcement(&root, 0)));
        }
    }

    pub(crate) fn on_hello(
        &mut self,
        ctx: &mut Ctx,
        relocation: &mut Relocation,
        now: Time,
        from: NodeId,
        hello: Hello,
    ) {
        let Some(root) = ctx
            .tree
            .root()
            .filter(|root| root.cluster.id != hello.root.id)
        else {
            return;
        };
        let Some(level) = ctx.tree.root_level() else {
            if follow_hello(ctx, relocation, now, &hello) {
                return;
            }
            // A size of 0 marks a sender that is not the root's agent.
            let hint = announcement(&root, 0);
            if hello.size > 0 && root.agent.id != ctx.id() {
                ctx.send(now, from, Message::Hello(hint));
            }
            // One of two roots may be behind a router, and then only that one can dial the other.
            if !hello.relayed
                && root.agent.id != ctx.id()
                && now.since(self.last_forwarded) >= config::HEARTBEAT
            {
                self.last_forwarded = now;
                let relayed = Hello {
                    relayed: true,
                    size: 0,
                    ..hello
                };
                ctx.send_to(now, &root.agent, Message::Hello(relayed));
            }
            return;
        };
        let Some(their) = hello.contacts.0.first().cloned() else {
            return;
        };
        let size = ctx.tree.roles[&level].view.roster.size().max(1);
        let ours = (level, size, root.cluster.id);
        let upper = nodes_max(hello.height.saturating_add(1));
        let theirs = (hello.height, hello.size.min(upper), hello.root.id);
        if hello.size == 0 || ours > theirs {
            // Two former agents can name each other as the root's agent, and would keep this node
            // going between them until all three are penalised.
            if their.id != ctx.id() && !ctx.links.is_near_limit(now, from) {
                announce_to(ctx, now, level, &their);
            }
        } else {
            join_larger_tree(ctx, now, level, &hello);
        }
    }

    /// Announces a root to newly connected peers, which may belong to another tree.
    pub(crate) fn announce_to_connected(&mut self, ctx: &mut Ctx, now: Time, contacts: &[Contact]) {
        if ctx.tree.root_level().is_some() && now.since(self.last_to_connected) >= config::HEARTBEAT
        {
            self.last_to_connected = now;
            announce_to_contacts(ctx, now, contacts);
        }
    }
}

/// Points the search for a parent at an announced tree. Returns whether there is such a search.
fn follow_hello(ctx: &mut Ctx, relocation: &mut Relocation, now: Time, hello: &Hello) -> bool {
    let orphan = ctx
        .tree
        .searches
        .iter_mut()
        .find(|(target, _)| **target > 1 && **target <= hello.height);
    let Some((&target, search)) = orphan else {
        return false;
    };
    let Some(agent) = hello.contacts.0.first() else {
        return true;
    };
    // Several peers announce the same root, which may have replied already. The limit keeps
    // unknown peers from extending the search forever.
    let led = search
        .redirected_at
        .is_some_and(|at| now.since(at) < config::JOIN_TIMEOUT);
    if search.asked != Some(agent.id) && !led && search.named < HINTS_MAX {
        search.asked = None;
        search::ask_first(ctx, now, target, std::slice::from_ref(agent), hello.height);
        search::ask_next(ctx, relocation, now, target);
    }
    true
}

/// Whether the cluster at `level` is a child of the root.
fn is_child_of_root(ctx: &Ctx, level: u8) -> bool {
    let up = ctx.tree.roles.get(&level).and_then(|role| role.up.as_ref());
    up.is_some_and(|up| up.path.0.is_empty())
}

/// Whether more than 5 % of the tree is missing, which suggests a second tree.
fn has_lost_many(ctx: &Ctx, now: Time) -> bool {
    let members = query::answer(ctx, now, KeyId::MEMBERS, Scope::Root);
    members.is_some_and(|it| it.missing_max > it.count / 20)
}

pub(crate) fn announce_to(ctx: &mut Ctx, now: Time, level: u8, to: &Contact) {
    let view = &ctx.tree.roles[&level].view;
    let hello = announcement(&view.ancestor(), view.roster.size().max(1));
    ctx.send_to(now, to, Message::Hello(hello));
}

/// Merges this tree's root into an equally tall one, or makes it a descendant of a taller one.
fn join_larger_tree(ctx: &mut Ctx, now: Time, level: u8, hello: &Hello) {
    let idle = matches!(ctx.tree.roles[&level].phase, Phase::Idle);
    if !idle {
        return;
    }
    if hello.height == level {
        if let Some(into) = hello.contacts.0.first().cloned() {
            merge::merge_into(ctx, now, level, &into);
        }
        return;
    }
    let target = level + 1;
    let contacts = hello.contacts.0.iter().cloned();
    let next = contacts.map(|contact| (contact, hello.height)).collect();
    let search = JoinSearch::new(now, next);
    ctx.tree.searches.insert(target, search);
    ctx.timers.set(Timer::JoinSearch(target), now);
}

/// Announces a root to those contacts that are not its members.
pub(crate) fn announce_to_contacts(ctx: &mut Ctx, now: Time, contacts: &[Contact]) {
    let Some(level) = ctx.tree.root_level() else {
        return;
    };
    let roster = &ctx.tree.roles[&level].view.roster;
    let others = contacts.iter().filter(|it| roster.find(it.id).is_none());
    let others: Vec<Contact> = others.take(FANOUT_FOUND).cloned().collect();
    for to in &others {
        announce_to(ctx, now, level, to);
    }
}

fn announcement(root: &Ancestor, size: u32) -> Hello {
    let contacts = root.contacts().cloned();
    Hello {
        root: root.cluster,
        height: root.level,
        size,
        contacts: Few(contacts.take(DEPUTIES + 1).collect()),
        relayed: false,
    }
}
