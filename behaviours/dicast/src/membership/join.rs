//! Accepting a new membership and leaving the previous one.

use opus_core::Time;

use super::{events, relocation::Relocation};
use crate::{
    Event, Message,
    agent::role,
    cluster::{MemberEntry, Path},
    config,
    ctx::Ctx,
    timer::Timer,
    tree::membership::{AgentSuspicion, Membership},
    values::report,
    wire::{Leave, Welcome},
};

pub(crate) fn accept_membership(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    welcome: Welcome,
) {
    let level = welcome.view.level;
    ctx.tree.searches.remove(&level);
    ctx.timers.clear(Timer::JoinSearch(level));
    ctx.timers.clear(Timer::Takeover(level));
    ctx.note_root(&welcome.path);
    let before = ctx.tree.membership(level).cloned();
    let agent = welcome.view.agent.id;
    let mut membership = Membership::new(now, welcome, ctx.id());
    let again = before.as_ref().filter(|before| {
        let (old, new) = (&before.view, &membership.view);
        old.cluster == new.cluster && before.slot == membership.slot
    });
    if let Some(before) = again {
        // The agent may not have noticed the absence, so the report numbers continue.
        membership.uplink = before.uplink.clone();
    } else if let Some(before) = before.as_ref().filter(|it| it.view.agent.id == agent) {
        // The same agent ignores reports with numbers below its latest.
        membership.uplink.send_times = before.uplink.send_times.clone();
    }
    let moved = again.is_none();
    if level == 1 {
        ctx.tree.evicted_by = None;
        ctx.emit(Event::Joined(membership.view.cluster));
        let had = before.as_ref().map(|before| before.view.roster.clone());
        events::emit_roster_changes(ctx, &had.unwrap_or_default(), &membership.view.roster);
        ctx.emit(Event::AgentChanged(membership.view.agent.clone()));
        ctx.tree.leaf = Some(membership);
        relocation.schedule(ctx, now, moved);
        if moved && before.is_some() {
            relocation.extend_early_phase(ctx, now);
        }
    } else if let Some(role) = ctx.tree.roles.get_mut(&(level - 1)) {
        role.up = Some(membership);
        role.former_tree_size = None;
        relocation.give_up(agent);
        role::on_path_changed(ctx, level - 1);
    }
    // A node has only one entry per agent, even if the cluster was renamed.
    let elsewhere = |before: &Membership| before.view.agent.id != agent;
    if let Some(before) = before.filter(|before| moved && elsewhere(before)) {
        let root = |path: &Path| path.0.last().map(|top| top.cluster.id);
        let leave = Leave {
            tag: before.view.cluster.tag(),
            slot: before.slot,
            known: root(&before.path).is_some_and(|old| is_below(ctx, level, old)),
        };
        ctx.send(now, before.view.agent.id, Message::Leave(leave));
    }
    report::send_heartbeat(ctx, now, level);
}

/// Whether the offered entry represents this node or a cluster that it leads.
pub(crate) fn represents_this_node(ctx: &Ctx, welcome: &Welcome) -> bool {
    let entry = welcome.view.roster.get(welcome.slot);
    let child = entry.and_then(MemberEntry::child);
    match welcome.view.level {
        1 => child.is_none(),
        level => ctx
            .tree
            .roles
            .get(&(level - 1))
            .is_some_and(|role| child.is_some_and(|child| child.id == role.view.cluster.id)),
    }
}

/// Whether this node lacks a membership at `level` whose agent is known to be alive.
pub(crate) fn lacks_live_agent(ctx: &Ctx, now: Time, level: u8) -> bool {
    match ctx.tree.membership(level) {
        None => !ctx.tree.is_root(level - 1),
        Some(membership) => {
            let silent = now.since(membership.last_received) > config::GAP_MAX;
            membership.suspicion != AgentSuspicion::None || (level > 1 && silent)
        }
    }
}

/// Whether the path of the membership at `level` ends in the root with this id.
fn is_below(ctx: &Ctx, level: u8, root: u64) -> bool {
    let path = ctx.tree.membership(level).map(|it| &it.path.0);
    let top = path.and_then(|path| path.last());
    top.is_some_and(|top| top.cluster.id == root)
}
