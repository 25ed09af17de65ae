//! Deciding when a cluster splits, merges, drops a level or changes its agent.

use opus_core::{ClusterRef, NodeId, Time};
use rand::RngExt;

use super::{eviction, fitness, merge, role, split, transfer};
use crate::{
    Message,
    colocation::{self, Colocation},
    config,
    ctx::Ctx,
    decide, label,
    membership::relocation::{self, Relocation},
    timer::Timer,
    tree::role::{AgentRole, Phase},
    values::query,
    wire::Leave,
};

/// Probability per heartbeat of starting a merge. Most wait 0 to 5 s, so two small siblings rarely
/// ask each other simultaneously.
const MERGE_CHANCE: f64 = 0.4;

/// Starts a split, a merge, a role transfer or the removal of a level, if one is due.
pub(super) fn start_due_change(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    colocation: &Colocation,
    now: Time,
    level: u8,
) {
    let Some(role) = ctx.tree.roles.get(&level) else {
        return;
    };
    if !matches!(role.phase, Phase::Idle) || now < role.paused_until {
        return;
    }
    let size = role.view.roster.len();
    let siblings = role.up.as_ref().map_or(0, |up| up.view.roster.len());
    if ctx.tree.leaving_since.is_some() {
        give_up_role(ctx, relocation, now, level);
    } else if fitness::has_to_resign(ctx, now, level) {
        transfer::begin_transfer(ctx, relocation, now, level);
    } else if size >= ctx.config.size_split() && fitness::may_split(ctx, level) {
        split::begin_split(ctx, now, level);
    } else if let Some(away) = colocation::slots_to_split_off(ctx, level) {
        split::split_off(ctx, relocation, now, level, away);
    } else if ctx.tree.is_root(level) && level > 1 && size <= 1 {
        dissolve_root(ctx, now, level);
    } else if colocation.has_to_follow(ctx, level) && role.collector.can_transfer(now) {
        transfer::begin_transfer(ctx, relocation, now, level);
    } else if size < ctx.config.size_min && siblings > 1 && may_merge(ctx, level) {
        // A refused cluster has already waited its turn.
        let refused = role.busy.is_some();
        // The size is meaningless while some members may have crashed.
        if eviction::all_members_active(ctx, now, level)
            && (refused || ctx.rng.random_bool(MERGE_CHANCE))
        {
            merge::begin_merge(ctx, relocation, now, level);
        }
    } else if role.collector.can_transfer(now)
        && fitness::may_transfer(ctx, level)
        && (fitness::resigns(ctx, level)
            || has_higher_role(ctx, now, level)
            || has_better_deputy(ctx, now, level))
    {
        transfer::begin_transfer(ctx, relocation, now, level);
    }
}

/// Whether a sibling admits this cluster's members, or the cluster may move to another parent.
fn may_merge(ctx: &Ctx, level: u8) -> bool {
    let role = ctx.tree.roles.get(&level);
    let Some((role, up)) = role.and_then(|role| Some((role, role.up.as_ref()?))) else {
        return false;
    };
    let label = label::common(&role.view.roster);
    level > 1
        || up.siblings().any(|(_, entry)| entry.flags().admits(label))
        || relocation::may_have_another_parent(ctx, level)
}

/// Whether the first deputy is so much more central that it should take the role.
fn has_better_deputy(ctx: &Ctx, now: Time, level: u8) -> bool {
    let Some(role) = ctx.tree.roles.get(&level).filter(|_| level == 1) else {
        return false;
    };
    let view = &role.view;
    let first = view.deputies.0.first().copied();
    let (Some(first), Some(ours)) = (first, view.roster.find(ctx.id())) else {
        return false;
    };
    // The agent of a higher cluster would pass the role on immediately, and all members would
    // need a new circuit to a home.
    let busy = view
        .roster
        .get(first)
        .is_some_and(|deputy| role.leads_above(deputy.id()) || deputy.contact.is_behind_router());
    // Coordinates drift, so a role that was just transferred stays for longer.
    let wait = if role.transferred {
        ctx.config.relocation_interval
    } else {
        config::TWO_ROLES_MAX
    };
    !busy
        && now.since(role.since) >= wait
        && decide::is_more_central(&view.roster, first, ours)
        && eviction::all_members_active(ctx, now, level)
}

/// Whether this node has held a higher role for long enough to give up the one at `level`.
fn has_higher_role(ctx: &Ctx, now: Time, level: u8) -> bool {
    let mut higher = ctx.tree.roles.range(level + 1..);
    higher.any(|(_, role)| now.since(role.since) >= config::TWO_ROLES_MAX)
}

/// Dissolves a root with at most one child, which becomes the root.
fn dissolve_root(ctx: &mut Ctx, now: Time, level: u8) {
    let Some(role) = ctx.tree.roles.get(&level) else {
        return;
    };
    let cluster = role.view.cluster;
    let child = role.view.roster.iter().next();
    match child.map(|(_, entry)| entry.contact.clone()) {
        Some(child) => ctx.send_to(now, &child, Message::BecomeRoot(cluster)),
        None => role::end(ctx, level),
    }
}

pub(crate) fn on_become_root(ctx: &mut Ctx, now: Time, from: NodeId, cluster: ClusterRef) {
    let above = |role: &AgentRole| {
        let up = role.up.as_ref().map(|up| &up.view);
        up.is_some_and(|view| view.cluster == cluster && view.agent.id == from)
    };
    let found = ctx.tree.roles.iter().find(|(_, role)| above(role));
    let Some(level) = found.map(|(&level, _)| level) else {
        return;
    };
    let tree_size = query::tree_size(ctx, now);
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    // This cluster takes over the old root's count of missing nodes.
    role.former_tree_size = tree_size;
    if let Some(up) = role.up.take() {
        role.alone_since = now;
        let leave = Leave {
            tag: cluster.tag(),
            slot: up.slot,
            known: true,
        };
        ctx.send(now, from, Message::Leave(leave));
    }
    ctx.timers.clear(Timer::Takeover(level + 1));
    role::on_path_changed(ctx, level);
    role::rename_without_parent(ctx, now, level);
}

/// Retries or abandons the split, merge or role transfer at `level`.
pub(crate) fn on_change_due(ctx: &mut Ctx, relocation: &mut Relocation, now: Time, level: u8) {
    let Some(role) = ctx.tree.roles.get(&level) else {
        return;
    };
    match &role.phase {
        Phase::Measuring { .. } => split::divide(ctx, relocation, now, level),
        Phase::AwaitingEpoch(_) if now < role.paused_until => role::ask_parent(ctx, now, level),
        Phase::AwaitingEpoch(_) => {
            let parent = role.up.as_ref().map(|up| up.view.agent.id);
            ctx.report_all_unresponsive(now, parent);
            role::abort_change(ctx, now, level);
        }
        Phase::Merging { into } => {
            let into = into.id;
            ctx.report_unresponsive(now, into);
            role::abort_change(ctx, now, level);
        }
        Phase::Idle | Phase::Transferring => {}
    }
}

/// Gives up the role at `level` before leaving. It goes to the first deputy, unless that would
/// replace a fit agent with an unfit one; the cluster then merges into a sibling.
pub(crate) fn give_up_role(ctx: &mut Ctx, relocation: &mut Relocation, now: Time, level: u8) {
    if !fitness::may_transfer(ctx, level) && fitness::has_fit_sibling(ctx, level) {
        merge::begin_merge(ctx, relocation, now, level);
    } else {
        transfer::begin_transfer(ctx, relocation, now, level);
    }
}
