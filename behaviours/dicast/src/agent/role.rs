//! The life cycle of an agent role: taking it, ranking deputies, renaming the cluster and ending
//! it.

use opus_core::{ClusterRef, Time, pack::Few};

use crate::{
    Message,
    aggregate::KeyId,
    cluster::{DEPUTIES, MemberEntry, View, path_digest},
    config,
    ctx::Ctx,
    decide,
    membership::relocation::Relocation,
    timer::Timer,
    tree::{
        FORWARDING_LIFETIME, Forwarding,
        membership::Membership,
        role::{AgentRole, EpochRequest, Phase},
    },
    values::{query, report},
    wire::{Fenced, Reshape, RoleClaim, Takeover},
};

/// Makes this node the agent of `view`.
pub(crate) fn start(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    view: View,
    up: Option<Membership>,
) {
    let level = view.level;
    let role = AgentRole::new(now, view, up, &ctx.keys, now + config::HEARTBEAT);
    ctx.tree.roles.insert(level, Box::new(role));
    ctx.timers
        .set(Timer::MemberSilence(level), now + config::HEARTBEAT);
    ctx.tree.searches.remove(&(level + 1));
    // A pending relocation would take this node away from its members.
    relocation.forget();
    if ctx.timers.get(Timer::Relocation).is_none() {
        relocation.schedule(ctx, now, true);
    }
    rank_deputies(ctx, now, level);
    on_path_changed(ctx, level);
}

/// Assumes an existing cluster's role and notifies all members, including this node. `missing`
/// and `double` count the nodes that belong to no slot.
pub(crate) fn take_over(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    old: ClusterRef,
    view: View,
    up: Option<Membership>,
    (missing, double): (u64, u64),
) {
    let level = view.level;
    // Read the size first, because afterwards this cluster may look like the whole tree.
    let tree_size = query::tree_size(ctx, now);
    // Members that this node cannot dial will ask for the cluster under its old name.
    ctx.tree.forwardings.push(Forwarding {
        old,
        cluster: view.cluster,
        agent: ctx.me.contact.clone(),
        slots: Some(view.roster.iter().map(|(slot, _)| slot).collect()),
        until: now + FORWARDING_LIFETIME,
    });
    start(ctx, relocation, now, view, up);
    if let Some(role) = ctx.tree.roles.get_mut(&level) {
        role.former_tree_size = tree_size;
        role.collector.inherit(now, missing, double);
    }
    announce_takeover(ctx, now, level, old);
    if ctx.tree.roles[&level].up.is_some() {
        report::send_heartbeat(ctx, now, level + 1);
    }
}

/// Returns the missing nodes and possible duplicates that a crashed agent last published.
/// Members that it did not count yet may still be counted in their previous cluster.
pub(crate) fn inherited_uncertainty(ctx: &Ctx, view: &View) -> (u64, u64) {
    let Some(membership) = ctx.tree.membership(view.level) else {
        return (0, 0);
    };
    let published = membership
        .uplink
        .inbox
        .get(KeyId::MEMBERS, Some(view.level));
    published.map_or((0, 0), |received| {
        let occupied = u64::from(view.roster.size());
        let waiting = occupied.saturating_sub(received.down.count());
        let waiting = waiting.min(received.down.missing());
        (received.down.missing(), received.down.double() + waiting)
    })
}

/// Ranks the deputies after a roster change: three at level 1, and all eligible members above.
pub(super) fn rank_deputies(ctx: &mut Ctx, now: Time, level: u8) {
    let me = ctx.id();
    let (roles, barred) = (&mut ctx.tree.roles, &ctx.barred);
    let Some(role) = roles.get_mut(&level) else {
        return;
    };
    let roster = &role.view.roster;
    let may = |entry: &MemberEntry| entry.id() != me && !barred.contains(entry.id());
    let mut ranked = decide::deputies(&role.view.deputies.0, roster, config::PROVEN_UPTIME, may);
    // The agent of an ancestor comes last.
    let busy = |slot: &u8| {
        roster
            .get(*slot)
            .is_some_and(|it| role.leads_above(it.id()))
    };
    ranked.sort_by_key(busy);
    if level == 1 {
        ranked.truncate(DEPUTIES);
    }
    role.view.deputies = Few(ranked);
    role.heartbeats.view_digest = role.view.cached_digest();
    role.collector.sync(now, &role.view);
}

/// Updates the digests after the cluster at `level` or its path changed. Members then request
/// the changes.
pub(crate) fn on_path_changed(ctx: &mut Ctx, level: u8) {
    if let Some(role) = ctx.tree.roles.get_mut(&level) {
        role.heartbeats.path_digest = path_digest(&role.path());
        role.heartbeats.view_digest = role.view.cached_digest();
    }
}

/// Sets the cluster's name or epoch and announces it to all members.
pub(super) fn rename(ctx: &mut Ctx, now: Time, level: u8, next: ClusterRef) {
    let me = ctx.me.contact.clone();
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    ctx.timers.clear(Timer::Change(level));
    let old = std::mem::replace(&mut role.view.cluster, next);
    if let Some(up) = &mut role.up {
        up.uplink.renew();
    }
    role.phase = Phase::Idle;
    role.paused_until = now + config::HEARTBEAT;
    let slots = role.view.roster.iter().map(|(slot, _)| slot);
    ctx.tree.forwardings.push(Forwarding {
        old,
        cluster: next,
        agent: me,
        slots: Some(slots.collect()),
        until: now + FORWARDING_LIFETIME,
    });
    rank_deputies(ctx, now, level);
    on_path_changed(ctx, level);
    announce_takeover(ctx, now, level, old);
}

/// Renames a cluster that lost its parent. The former parent may still grant the old name,
/// beyond a partition or before it learns of the change.
pub(crate) fn rename_without_parent(ctx: &mut Ctx, now: Time, level: u8) {
    let role = ctx.tree.roles.get(&level);
    if role.is_some_and(|role| !matches!(role.phase, Phase::Transferring)) {
        let cluster = ctx.new_name();
        rename(ctx, now, level, cluster);
    }
}

/// Announces the successor of cluster `old` to all members at `level`, including this node.
fn announce_takeover(ctx: &mut Ctx, now: Time, level: u8, old: ClusterRef) {
    let Some(role) = ctx.tree.roles.get(&level) else {
        return;
    };
    let (cluster, agent) = (role.view.cluster, &ctx.me.contact);
    let messages = role.view.roster.iter().map(|(slot, entry)| {
        let takeover = Takeover {
            old,
            cluster,
            agent: agent.clone(),
            slot,
        };
        (entry.contact.clone(), takeover)
    });
    for (to, takeover) in messages.collect::<Vec<_>>() {
        ctx.send_to(now, &to, Message::Takeover(takeover));
    }
}

/// Sends the request of the current phase to the parent.
pub(super) fn ask_parent(ctx: &mut Ctx, now: Time, level: u8) {
    let Some(role) = ctx.tree.roles.get(&level) else {
        return;
    };
    let (Phase::AwaitingEpoch(request), Some(up)) = (&role.phase, &role.up) else {
        abort_change(ctx, now, level);
        return;
    };
    let cluster = role.view.cluster;
    let to = up.view.agent.clone();
    let message = match request {
        EpochRequest::Split { sibling, .. } => Message::Reshape(Reshape {
            cluster,
            add: Some(sibling.clone()),
            absorb: None,
        }),
        EpochRequest::Absorb { other, .. } => Message::Reshape(Reshape {
            cluster,
            add: None,
            absorb: Some(other.view.cluster),
        }),
        EpochRequest::Transfer { to } => Message::RoleClaim(RoleClaim {
            cluster,
            entry: to.clone(),
            voluntary: true,
        }),
    };
    ctx.timers
        .set(Timer::Change(level), now + config::CLAIM_TIMEOUT);
    ctx.send_to(now, &to, message);
}

/// Abandons the current operation and pauses before the next.
pub(super) fn abort_change(ctx: &mut Ctx, now: Time, level: u8) {
    ctx.timers.clear(Timer::Change(level));
    if let Some(role) = ctx.tree.roles.get_mut(&level) {
        role.phase = Phase::Idle;
        role.paused_until = now + config::CHANGE_PAUSE;
    }
}

/// Drops a role that another node now holds.
pub(crate) fn on_lost(ctx: &mut Ctx, now: Time, level: u8, fenced: &Fenced) {
    ctx.tree
        .add_forwarding(now, fenced.old, fenced.cluster, fenced.agent.clone());
    end(ctx, level);
}

/// Drops the level-1 role if this node belongs to another cluster; a level-1 agent must be a
/// member.
pub(crate) fn drop_if_outdated(ctx: &mut Ctx) {
    let Some(role) = ctx.tree.roles.get(&1) else {
        return;
    };
    let leaf = ctx.tree.leaf.as_ref().map(|leaf| &leaf.view);
    let ours = leaf.is_some_and(|leaf| {
        leaf.cluster == role.view.cluster && leaf.agent.id == ctx.me.contact.id
    });
    if !ours {
        end(ctx, 1);
    }
}

/// Drops the role at `level` with its search, transfer and timers.
pub(super) fn end(ctx: &mut Ctx, level: u8) {
    ctx.tree.roles.remove(&level);
    ctx.tree.searches.remove(&(level + 1));
    ctx.tree.transfers.remove(&level);
    for timer in [
        Timer::Change(level),
        Timer::RoleTransfer(level),
        Timer::JoinSearch(level + 1),
        Timer::AgentSilence(level + 1),
        Timer::Takeover(level + 1),
        Timer::Report(level + 1),
        Timer::Push(level),
        Timer::MemberSilence(level),
    ] {
        ctx.timers.clear(timer);
    }
}
