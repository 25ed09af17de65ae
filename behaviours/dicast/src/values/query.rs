//! Queries for a key's value in a part of the tree, with bounds.

use std::{collections::BTreeSet, time::Duration};

use opus_core::Time;

use super::pacing::down_width;
use crate::{
    aggregate::{AggregateAnswer, KeyId, KeySpec, NODES_MAX, Origin, Record, Summary},
    collector::first_8,
    ctx::Ctx,
    tree::role::{AgentRole, TREE_SIZE_LIFETIME},
};

/// The part of the tree that a query covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// This node alone.
    Own,
    /// This node's level-1 cluster.
    Cluster,
    /// This node's ancestor at this level.
    Above(u8),
    /// The whole tree.
    Root,
}

impl AgentRole {
    /// Returns the cluster's record of a key. If it is the `root` of a partition, the uncounted
    /// nodes of the former tree are reported as missing.
    pub(crate) fn record(
        &self,
        now: Time,
        root: bool,
        key: KeyId,
        spec: &KeySpec,
    ) -> Option<Record> {
        let mut record = self.collector.record(now, key, spec)?;
        if let Some((tree_size, _)) = self
            .former_tree_size
            .filter(|(_, until)| root && now < *until)
        {
            let members = self
                .collector
                .record(now, KeyId::MEMBERS, &KeySpec::MEMBERS)?;
            let known = members.count + members.missing;
            record.missing = (record.missing + tree_size.saturating_sub(known)).min(NODES_MAX);
        }
        Some(record)
    }
}

/// Returns a key's value for a part of the tree, with guaranteed bounds. Returns `None` if it
/// is not known yet or no node there has a value.
pub(crate) fn answer(ctx: &Ctx, now: Time, key: KeyId, scope: Scope) -> Option<AggregateAnswer> {
    let spec = ctx.keys.spec(key)?;
    let level = match scope {
        Scope::Own => return own_value(ctx, key, spec),
        Scope::Cluster => Some(1),
        Scope::Above(level) => Some(level),
        Scope::Root => None,
    };
    let mut roles = ctx.tree.roles.iter();
    let role = match level {
        Some(level) => ctx.tree.roles.get(&level),
        None => roles
            .next_back()
            .filter(|(level, _)| ctx.tree.is_root(**level))
            .map(|it| it.1),
    };
    if let Some(role) = role {
        let root = ctx.tree.is_root(role.view.level);
        let record = role.record(now, root, key, spec)?;
        return AggregateAnswer::of(&record, 0.0, spec);
    }
    let received = ctx.tree.leaf.as_ref()?.uplink.inbox.get(key, level)?;
    let width = down_width(&received.down, spec);
    received.down.answer(now.since(received.at), width, spec)
}

/// Returns the value of a sibling, which is a fellow member or a cluster.
fn sibling_value(
    ctx: &Ctx,
    now: Time,
    key: KeyId,
    spec: &KeySpec,
    (level, slot): (u8, u8),
) -> Option<AggregateAnswer> {
    if let Some(role) = ctx.tree.roles.get(&level.checked_add(1)?) {
        let record = role.record_of(now, slot, key, spec)?;
        return AggregateAnswer::of(&record, 0.0, spec);
    }
    let uplink = &ctx.tree.leaf.as_ref()?.uplink;
    if level == 0 {
        return uplink.snapshot.answer(now, key, slot, spec);
    }
    let origin = Origin {
        level,
        slot: slot.checked_add(1)?,
        is_sibling: true,
    };
    let down = uplink.inbox.siblings.get(now, key, origin)?;
    let width = down_width(&down, spec);
    down.answer(Duration::ZERO, width, spec)
}

/// Returns the known values of all siblings, by level and slot.
pub(crate) fn sibling_answers(
    ctx: &Ctx,
    now: Time,
    key: KeyId,
) -> Vec<((u8, u8), AggregateAnswer)> {
    let Some(spec) = ctx.keys.spec(key) else {
        return Vec::new();
    };
    let mut named: BTreeSet<(u8, u8)> = BTreeSet::new();
    for (level, role) in &ctx.tree.roles {
        let slots = role.view.roster.iter();
        named.extend(slots.map(|(slot, _)| (level - 1, slot)));
    }
    if let Some(leaf) = &ctx.tree.leaf {
        named.extend(leaf.uplink.snapshot.slots(key).map(|slot| (0, slot)));
        let siblings = leaf
            .uplink
            .inbox
            .siblings
            .iter(now)
            .filter(|it| it.key() == key);
        let origins = siblings.map(|down| down.origin());
        named.extend(origins.map(|origin| (origin.level, origin.slot - 1)));
    }
    let answers = named.into_iter().filter_map(|key_and_origin| {
        let answer = sibling_value(ctx, now, key, spec, key_and_origin)?;
        Some((key_and_origin, answer))
    });
    answers.collect()
}

/// Remembers the size of the tree. A new agent may withdraw its predecessor's records and lose
/// its parent before it has new ones.
pub(crate) fn remember_tree_size(ctx: &mut Ctx, now: Time) {
    ctx.tree.known_size = tree_size(ctx, now);
}

/// Returns the latest known size of the tree including missing nodes, and the expiry time of
/// that knowledge.
pub(crate) fn tree_size(ctx: &Ctx, now: Time) -> Option<(u64, Time)> {
    let ours = ctx.tree.roles.last_key_value();
    let root = ours.filter(|(level, _)| ctx.tree.is_root(**level));
    let record = root.and_then(|(_, role)| {
        let record = role.record(now, true, KeyId::MEMBERS, &KeySpec::MEMBERS)?;
        Some(record.count + record.missing)
    });
    let levels = ctx.tree.membership_levels().rev();
    let mut received = levels.filter_map(|level| {
        let inbox = &ctx.tree.membership(level)?.uplink.inbox;
        let received = inbox.get(KeyId::MEMBERS, None)?;
        Some(received.down.count() + received.down.missing())
    });
    let nodes = record.or_else(|| received.next());
    let known = ctx.tree.known_size.filter(|(_, until)| now < *until);
    nodes
        .map(|nodes| (nodes, now + TREE_SIZE_LIFETIME))
        .or(known)
}

fn own_value(ctx: &Ctx, key: KeyId, spec: &KeySpec) -> Option<AggregateAnswer> {
    let summary = if key == KeyId::MEMBERS {
        Summary::Count
    } else {
        Summary::of(ctx.values.get(key)?, first_8(ctx.id()), spec)?
    };
    AggregateAnswer::of(&Record::of_one(summary), 0.0, spec)
}
