//! Queries for a key's value in a part of the tree, with bounds.

use std::{collections::BTreeSet, time::Duration};

use opus_core::Time;

use super::pacing::down_width;
use crate::{
    aggregate::{Answer, KeyId, KeySpec, NODES_MAX, Origin, Record, Summary},
    ctx::Ctx,
    track::first_8,
    tree::role::{LOST, Post},
};

/// The part of the tree that a query covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// This node alone.
    Own,
    /// This node's level-1 cluster.
    Cluster,
    /// A sibling, as last reported by this node's agents. At level 0 it is the member in this slot
    /// of the node's cluster. At a higher level it is the cluster in this slot of the node's
    /// ancestor one level up.
    Sibling {
        /// Level of the sibling, below [`LEVELS_MAX`](LEVELS_MAX).
        level: u8,
        /// Its slot.
        slot: u8,
    },
    /// This node's ancestor at this level.
    Above(u8),
    /// The whole tree.
    Root,
}

impl Post {
    /// Returns the cluster's record of a key. If it is the `root` of a partition, the uncounted
    /// nodes of the former tree are reported as missing.
    pub(crate) fn record(
        &self,
        now: Time,
        root: bool,
        key: KeyId,
        spec: &KeySpec,
    ) -> Option<Record> {
        let mut record = self.track.record(now, key, spec)?;
        if let Some((whole, _)) = self.lost.filter(|(_, until)| root && now < *until) {
            let members = self.track.record(now, KeyId::MEMBERS, &KeySpec::MEMBERS)?;
            let known = members.count + members.missing;
            record.missing = (record.missing + whole.saturating_sub(known)).min(NODES_MAX);
        }
        Some(record)
    }
}

/// Returns a key's value for a part of the tree, with guaranteed bounds. Returns `None` if it
/// is not known yet or no node there has a value.
pub(crate) fn answer(ctx: &Ctx, now: Time, key: KeyId, scope: Scope) -> Option<Answer> {
    let spec = ctx.keys.spec(key)?;
    let level = match scope {
        Scope::Own => return own_value(ctx, key, spec),
        Scope::Sibling { level, slot } => return sibling_value(ctx, now, key, spec, (level, slot)),
        Scope::Cluster => Some(1),
        Scope::Above(level) => Some(level),
        Scope::Root => None,
    };
    let mut posts = ctx.tree.posts.iter();
    let post = match level {
        Some(level) => ctx.tree.posts.get(&level),
        None => posts
            .next_back()
            .filter(|(level, _)| ctx.tree.is_root(**level))
            .map(|it| it.1),
    };
    if let Some(post) = post {
        let root = ctx.tree.is_root(post.view.level);
        let record = post.record(now, root, key, spec)?;
        return Answer::of(&record, 0.0, spec);
    }
    let held = ctx.tree.leaf.as_ref()?.link.inbox.get(key, level)?;
    let width = down_width(&held.down, spec);
    held.down.answer(now.since(held.at), width, spec)
}

/// Returns the value of a sibling, which is a fellow member or a cluster.
fn sibling_value(
    ctx: &Ctx,
    now: Time,
    key: KeyId,
    spec: &KeySpec,
    (level, slot): (u8, u8),
) -> Option<Answer> {
    if let Some(post) = ctx.tree.posts.get(&level.checked_add(1)?) {
        let record = post.record_of(now, slot, key, spec)?;
        return Answer::of(&record, 0.0, spec);
    }
    let link = &ctx.tree.leaf.as_ref()?.link;
    if level == 0 {
        return link.roll.answer(now, key, slot, spec);
    }
    let origin = Origin {
        level,
        slot: slot.checked_add(1)?,
        beside: true,
    };
    let down = link.inbox.beside.get(now, key, origin)?;
    let width = down_width(&down, spec);
    down.answer(Duration::ZERO, width, spec)
}

/// Returns the known values of all siblings, by level and slot as in [`Scope::Sibling`].
pub(crate) fn sibling_answers(ctx: &Ctx, now: Time, key: KeyId) -> Vec<((u8, u8), Answer)> {
    let Some(spec) = ctx.keys.spec(key) else {
        return Vec::new();
    };
    let mut named: BTreeSet<(u8, u8)> = BTreeSet::new();
    for (level, post) in &ctx.tree.posts {
        let slots = post.view.roster.iter();
        named.extend(slots.map(|(slot, _)| (level - 1, slot)));
    }
    if let Some(leaf) = &ctx.tree.leaf {
        named.extend(leaf.link.roll.slots(key).map(|slot| (0, slot)));
        let beside = leaf
            .link
            .inbox
            .beside
            .iter(now)
            .filter(|it| it.key() == key);
        let origins = beside.map(|down| down.origin());
        named.extend(origins.map(|origin| (origin.level, origin.slot - 1)));
    }
    let answers = named.into_iter().filter_map(|whose| {
        let answer = sibling_value(ctx, now, key, spec, whose)?;
        Some((whose, answer))
    });
    answers.collect()
}

/// Remembers the size of the tree. A new agent may withdraw its predecessor's records and lose
/// its parent before it has new ones.
pub(crate) fn remember_tree_size(ctx: &mut Ctx, now: Time) {
    ctx.tree.whole_known = tree_size(ctx, now);
}

/// Returns the latest known size of the tree including missing nodes, and the expiry time of
/// that knowledge.
pub(crate) fn tree_size(ctx: &Ctx, now: Time) -> Option<(u64, Time)> {
    let ours = ctx.tree.posts.last_key_value();
    let root = ours.filter(|(level, _)| ctx.tree.is_root(**level));
    let record = root.and_then(|(_, post)| {
        let record = post.record(now, true, KeyId::MEMBERS, &KeySpec::MEMBERS)?;
        Some(record.count + record.missing)
    });
    let levels = ctx.tree.membership_levels().into_iter().rev();
    let mut told = levels.filter_map(|level| {
        let inbox = &ctx.tree.membership(level)?.link.inbox;
        let held = inbox.get(KeyId::MEMBERS, None)?;
        Some(held.down.count() + held.down.missing())
    });
    let nodes = record.or_else(|| told.next());
    let known = ctx.tree.whole_known.filter(|(_, until)| now < *until);
    nodes.map(|nodes| (nodes, now + LOST)).or(known)
}

fn own_value(ctx: &Ctx, key: KeyId, spec: &KeySpec) -> Option<Answer> {
    let summary = if key == KeyId::MEMBERS {
        Summary::Count
    } else {
        Summary::of(ctx.values.get(key)?, first_8(ctx.id()), spec)?
    };
    Answer::of(&Record::of_one(summary), 0.0, spec)
}
