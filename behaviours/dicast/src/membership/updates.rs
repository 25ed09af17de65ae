//! A member's handling of messages from and about its agent.

use opus_core::{NodeId, Time, pack::Few};

use super::{events, rejoin, relocation::Relocation, search, takeover};
use crate::{
    Message,
    agent::{role, transfer},
    cluster::{MemberEntry, Path, View, path_digest},
    collector::Ages,
    config,
    ctx::Ctx,
    requests::Requests,
    timer::Timer,
    tree::{
        membership::AgentSuspicion,
        role::{AgentRole, Phase},
    },
    values::report,
    wire::{AgentHeartbeat, EntryUpdate, Fenced, Takeover, ViewDelta, ViewDigest, Welcome},
};

/// Number of times that the parent may vouch for an agent that this node cannot reach, before the
/// node joins another cluster.
const VOUCHED_MAX: u8 = 3;

/// Applies a heartbeat from the agent at `level`, and requests any state whose digest differs.
pub(crate) fn apply_agent_heartbeat(
    ctx: &mut Ctx,
    now: Time,
    from: NodeId,
    level: u8,
    heartbeat: &AgentHeartbeat,
) {
    let digest = ctx.keys.digest();
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    membership.on_agent_message(now);
    membership.uplink.sync(&membership.view);
    let transit = membership.uplink.on_agent_message(
        now,
        heartbeat.number,
        heartbeat.echo,
        ctx.health.backlog(now),
    );
    let ages = Ages {
        own: heartbeat.own_age.saturating_add(transit),
        above: heartbeat.above_age.saturating_add(transit),
        siblings: heartbeat.sibling_age.saturating_add(transit),
    };
    let view_differs = membership.view.cached_digest() != heartbeat.view;
    let uplink = &mut membership.uplink;
    uplink.inbox.confirm(now, heartbeat.pushed, level, ages);
    if let Some(snapshot) = heartbeat.snapshot.as_ref().filter(|_| level == 1) {
        // A snapshot needs the same roster and key table. Heartbeats report a missing base.
        if view_differs || snapshot.keys != digest {
            uplink.snapshot.miss();
        } else {
            uplink.snapshot.take(now, snapshot, transit);
        }
    }
    let path_differs = path_digest(&membership.path) != heartbeat.path;
    let asked = membership
        .asked_at
        .is_some_and(|at| now.since(at) < config::HEARTBEAT);
    if (view_differs || path_differs) && !asked {
        membership.asked_at = Some(now);
        let question = if view_differs {
            Message::ViewDigest(ViewDigest::of(&membership.view, &membership.path))
        } else {
            Message::GetPath(heartbeat.tag)
        };
        ctx.send(now, from, question);
    }
}

/// Applies a new path of one of this node's clusters.
pub(crate) fn on_path(ctx: &mut Ctx, now: Time, from: NodeId, tag: u16, path: Path) {
    let Some(level) = ctx.tree.level_of_tag(tag, from) else {
        return;
    };
    let lowest = path.0.first().map(|ancestor| ancestor.level);
    if lowest.is_some_and(|lowest| lowest != level + 1) {
        return;
    }
    ctx.note_root(&path);
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    membership.on_agent_message(now);
    membership.asked_at = None;
    membership.path = path;
    if level > 1 {
        role::on_path_changed(ctx, level - 1);
    }
}

/// Applies a newer view of the cluster at `level` from its agent.
pub(crate) fn apply_view(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    level: u8,
    welcome: Welcome,
) {
    ctx.note_root(&welcome.path);
    // The agent confirms a membership that this node may have considered lost.
    ctx.tree.searches.remove(&level);
    ctx.timers.clear(Timer::JoinSearch(level));
    if level == 1 && ctx.timers.get(Timer::Relocation).is_none() {
        relocation.schedule(ctx, now, false);
    }
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    membership.on_agent_message(now);
    membership.asked_at = None;
    let before = std::mem::replace(&mut membership.view, welcome.view).roster;
    membership.slot = welcome.slot;
    membership.path = welcome.path;
    if level == 1 {
        let after = membership.view.roster.clone();
        for slot in before.changed(&after) {
            membership.uplink.snapshot.on_changed(slot);
        }
        events::emit_roster_changes(ctx, &before, &after);
    } else {
        role::on_path_changed(ctx, level - 1);
    }
}

/// Handles a new agent, or a new cluster name under the old one. The sender must be known in
/// the cluster; an unknown agent is queried when its heartbeats arrive.
pub(crate) fn on_takeover(ctx: &mut Ctx, now: Time, from: NodeId, takeover: Takeover) {
    let Some(level) = ctx.tree.level_of(takeover.old.id) else {
        return;
    };
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    if !membership.knows(from) {
        return;
    }
    let view = &mut membership.view;
    let valid = from == takeover.agent.id || from == view.agent.id;
    let (now_at, then) = (view.cluster, takeover.cluster);
    let newer = if now_at.id == then.id {
        then.epoch > now_at.epoch
    } else {
        // A rename ends the epoch that the sender knew, but not a later one.
        takeover.old.epoch >= now_at.epoch
    };
    if !valid || !newer {
        if now_at.id != then.id || then.epoch < now_at.epoch {
            let fenced = Fenced {
                old: then,
                cluster: now_at,
                agent: view.agent.clone(),
            };
            ctx.send(now, from, Message::Fenced(fenced));
        }
        return;
    }
    let changed = view.agent.id != takeover.agent.id;
    let merged = changed && view.roster.find(takeover.agent.id).is_none();
    view.cluster = then;
    view.agent = takeover.agent;
    membership.slot = takeover.slot;
    membership.on_agent_message(now);
    if merged {
        // The local roster belongs to the absorbed cluster, so its deputies are void.
        membership.view.deputies = Few(Vec::new());
        membership.asked_at = Some(now);
        let agent = membership.view.agent.id;
        ctx.send(now, agent, Message::GetView(then.tag()));
    }
    if level > 1 {
        role::on_path_changed(ctx, level - 1);
    }
    if changed {
        events::emit_agent_change(ctx, level);
    }
    report::send_heartbeat(ctx, now, level);
}

/// Handles the notice that this node acted on an outdated epoch.
pub(crate) fn on_fenced(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    from: NodeId,
    fenced: &Fenced,
) {
    transfer::on_transfer_confirmed(ctx, relocation, now, from, fenced);
    if transfer::is_passing_role(ctx, fenced) {
        return;
    }

    let mut roles = ctx.tree.roles.iter();
    let fenced_by = |role: &AgentRole| {
        let path_differs = role.up.as_ref().is_some_and(|up| up.knows(from));
        role.view.cluster == fenced.old && (path_differs || role.view.roster.find(from).is_some())
    };
    if let Some((&level, _)) = roles.find(|(_, role)| fenced_by(role))
        && fenced.agent.id != ctx.id()
        && fenced.cluster != fenced.old
    {
        role::on_lost(ctx, now, level, fenced);
    }
    let Some(level) = ctx.tree.level_of(fenced.old.id) else {
        return;
    };
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    if !membership.knows(from) && !membership.is_above(from) {
        return;
    }
    let later = fenced.cluster.id != membership.view.cluster.id
        || fenced.cluster.epoch > membership.view.cluster.epoch;
    if membership.view.cluster == fenced.old && later {
        membership.view.cluster = fenced.cluster;
        membership.view.agent = fenced.agent.clone();
        membership.on_agent_message(now);
        events::emit_agent_change(ctx, level);
        report::send_heartbeat(ctx, now, level);
    } else if membership.suspicion != AgentSuspicion::None && fenced.agent == membership.view.agent
    {
        // The parent still receives heartbeats from the suspected agent.
        let vouched = membership.vouched + 1;
        membership.on_agent_message(now);
        membership.vouched = vouched;
        ctx.health.on_refuted();
        if vouched >= VOUCHED_MAX {
            // The agent is alive but unreachable from here.
            rejoin::lose_membership(ctx, relocation, now, level);
        }
    }
}

/// Handles the notice that this node is not a member.
pub(crate) fn on_not_member(
    ctx: &mut Ctx,
    requests: &mut Requests,
    relocation: &mut Relocation,
    now: Time,
    from: NodeId,
    tag: u16,
) {
    let Some(level) = ctx.tree.level_of_tag(tag, from) else {
        takeover::on_claim_unknown(ctx, requests, relocation, now, from, tag);
        return;
    };
    // The parent removes a merging cluster shortly before that cluster learns of the merge.
    let below = ctx.tree.roles.get(&(level - 1));
    let merging = below.is_some_and(|role| matches!(role.phase, Phase::Merging { .. }));
    if !merging {
        let agent = ctx.tree.membership(level).map(|it| it.view.agent.clone());
        rejoin::lose_membership(ctx, relocation, now, level);
        if let Some(agent) = agent.filter(|_| level == 1) {
            // The agent evicted this node as silent, and may admit it again.
            ctx.tree.evicted_by = Some(agent.id);
            search::ask_first(ctx, now, 1, &[agent], 1);
        }
    }
}

/// Applies a view delta, or requests the full view if the delta does not fit.
pub(crate) fn on_view_delta(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    from: NodeId,
    delta: ViewDelta,
) {
    let me = ctx.id();
    let Some(level) = ctx.tree.level_of_tag(delta.tag, from) else {
        return;
    };
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    if membership.asked_at.is_none() {
        return;
    }
    let view = delta.renew(&membership.view);
    let lowest = delta.path.as_ref().and_then(|path| path.0.first());
    let joins = lowest.is_none_or(|lowest| lowest.level == level + 1);
    let valid = |view: &View| {
        let own_entry = view.roster.get(delta.slot);
        let fits = |entry: &MemberEntry| entry.child().is_some() == (level > 1);
        joins
            && own_entry.is_some_and(|entry| entry.id() == me)
            && view.roster.iter().all(|(_, entry)| fits(entry))
    };
    let Some(view) = view.filter(valid) else {
        membership.asked_at = Some(now);
        ctx.send(now, from, Message::GetView(delta.tag));
        return;
    };
    let path = delta.path.unwrap_or_else(|| membership.path.clone());
    let slot = delta.slot;
    apply_view(ctx, relocation, now, level, Welcome { view, slot, path });
}

/// Applies a change of one member entry.
pub(crate) fn on_entry_update(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    from: NodeId,
    update: EntryUpdate,
) {
    let Some(level) = ctx.tree.level_of_tag(update.tag, from) else {
        return;
    };
    let me = ctx.id();
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    membership.on_agent_message(now);
    // Trust the update only for this node's own slot. After a merge, the other slots in the
    // local copy belong to the old cluster until the agent sends the new view.
    let ours = update.slot == membership.slot;
    let lost = ours && update.entry.as_ref().is_none_or(|entry| entry.id() != me);
    let (slot, after) = (
        update.slot,
        update.entry.as_ref().map(|entry| entry.contact.clone()),
    );
    let before = membership.view.roster.get(slot).map(MemberEntry::id);
    match update.entry {
        Some(entry) => membership.view.roster.put(update.slot, entry),
        None => {
            membership.view.roster.remove(update.slot);
        }
    }
    let deputies = std::mem::replace(&mut membership.view.deputies, update.deputies);
    let ranked = deputies != membership.view.deputies;
    if ranked && level > 1 {
        role::on_path_changed(ctx, level - 1);
    }
    if level == 1 && before != after.as_ref().map(|contact| contact.id) {
        if let Some(leaf) = &mut ctx.tree.leaf {
            leaf.uplink.snapshot.on_changed(slot);
        }
        events::emit_slot_change(ctx, slot, before, after);
    }
    if lost {
        rejoin::lose_membership(ctx, relocation, now, level);
    }
}
