//! Filter widths: an agent splits its part of a key's budget among its members.
//!
//! No node knows the number of senders per level. All therefore assume the same model tree, with
//! [`FAN`] members per cluster and as many leaves as the root counts. A cluster's fraction of a
//! level's budget equals its fraction of the nodes, so the parts sum to the whole in any tree.

use std::time::Duration;

use opus_core::{LEVELS_MAX, NodeId, Time, pack::Few};

use super::query::{self, Scope};
use crate::{
    Message,
    aggregate::{Adds, Function, KeyId, NODES_MAX, budget},
    ctx::Ctx,
    wire::Widths,
};

/// Assumed number of members per cluster, a typical size between d and 3d - 1.
const FAN: u64 = 24;

/// Interval between two plans.
const PLAN_INTERVAL: Duration = Duration::from_secs(10);

/// Plans the members' widths at `level` if due, and sends the unconfirmed ones.
pub(super) fn plan_widths(ctx: &mut Ctx, now: Time, level: u8) {
    let due = ctx
        .tree
        .roles
        .get(&level)
        .is_some_and(|role| role.collector.plan_at <= now);
    if due {
        let keys: Vec<KeyId> = ctx.keys.iter().map(|(key, _)| key).collect();
        for key in keys {
            plan_key(ctx, now, level, key);
        }
        if let Some(role) = ctx.tree.roles.get_mut(&level) {
            role.collector.plan_at = now + PLAN_INTERVAL;
        }
    }
    send_widths(ctx, now, level);
}

fn plan_key(ctx: &mut Ctx, now: Time, level: u8, key: KeyId) {
    let Some(tree_size) = query::answer(ctx, now, key, Scope::Root) else {
        return;
    };
    let Some(height) = ctx.tree.height() else {
        return;
    };
    let heartbeats = u32::try_from(PLAN_INTERVAL.as_secs()).unwrap_or(u32::MAX);
    let (roles, keys) = (&mut ctx.tree.roles, &ctx.keys);
    let (Some(role), Some(spec)) = (roles.get_mut(&level), keys.spec(key)) else {
        return;
    };
    let Some(record) = role.collector.record(now, key, spec) else {
        return;
    };
    let steps = role.collector.slots.steps(key, heartbeats);
    let child_level = usize::from(level - 1);
    let exact = level == 1 && spec.exact_in_cluster;
    let nodes = tree_size.count.max(1) as f64;
    // Scale the model tree to the real node count.
    let full = senders(height);
    let count = tree_size.count.clamp(1, NODES_MAX);
    let real = full.map(|n| (n * count).div_ceil(full[0].max(1)));
    // Lower agents do not know the total weight, so a weighted mean has no filter.
    let mass = if spec.function == Function::WeightedMean {
        0.0
    } else {
        nodes
    };
    let width = budget::split(spec, mass, &real).widths[child_level];
    let (targets, budget) = match spec.adds() {
        Adds::Nowhere => (Vec::new(), 0.0),
        _ if exact => (Vec::new(), 0.0),
        Adds::AlongPath => {
            let widths = steps.iter().map(|(slot, _)| (*slot, width));
            (widths.collect(), f64::MAX)
        }
        Adds::OverSenders => {
            let share = record.count as f64 / nodes;
            let budget = f64::from(width) * real[child_level] as f64 * share;
            let moved: Vec<f32> = steps.iter().map(|(_, step)| *step).collect();
            let widths = budget::within_cluster(budget, &moved);
            let slots = steps.iter().map(|(slot, _)| *slot);
            (slots.zip(widths).collect(), budget)
        }
    };
    role.collector.grants.plan(key, &targets, budget);
}

fn send_widths(ctx: &mut Ctx, now: Time, level: u8) {
    let Some(role) = ctx.tree.roles.get(&level) else {
        return;
    };
    let tag = role.view.cluster.tag();
    let messages = role.view.roster.iter().filter_map(|(slot, entry)| {
        let (round, widths) = role.collector.grants.unconfirmed(slot)?;
        let widths = Few(widths);
        Some((entry.id(), Widths { tag, round, widths }))
    });
    for (to, widths) in messages.collect::<Vec<_>>() {
        ctx.send(now, to, Message::Widths(widths));
    }
}

pub(crate) fn on_widths(ctx: &mut Ctx, from: NodeId, widths: &Widths) {
    let level = ctx.tree.level_of_tag(widths.tag, from);
    if let Some(membership) = level.and_then(|level| ctx.tree.membership_mut(level)) {
        membership.uplink.sync(&membership.view);
        let reporter = &mut membership.uplink.reporter;
        reporter.on_granted(widths.round, &widths.widths.0);
    }
}

/// Returns the number of senders per level in a full model tree of this height, leaves first.
pub(super) fn senders(height: u8) -> [u64; LEVELS_MAX as usize] {
    let mut senders = [0; LEVELS_MAX as usize];
    let mut nodes = 1;
    for level in (0..usize::from(height.min(LEVELS_MAX))).rev() {
        nodes *= FAN;
        senders[level] = nodes;
    }
    senders
}
