//! An agent's periodic work: receiving its members' heartbeats and sending its own.

use std::time::Duration;

use opus_core::{NodeId, Time};

use super::{fitness, grant, maintenance, roster};
use crate::{
    Message,
    aggregate::Snapshot,
    cluster::{DEPUTIES, MemberEntry, nodes_max},
    collector::Ages,
    colocation::Colocation,
    config,
    ctx::Ctx,
    label::MemberFlags,
    membership::relocation::Relocation,
    requests::Requests,
    tree::{
        Forwarding,
        role::{MemberState, Renewal},
    },
    values::{key_sync, push, report, snapshot},
    wire::{AgentHeartbeat, Fenced, Heartbeat},
};

/// Minimum interval between sending the key table to one member.
const KEY_TABLE_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) fn on_heartbeat(ctx: &mut Ctx, now: Time, from: NodeId, heartbeat: &Heartbeat) {
    let Some(level) = ctx.tree.role_of_tag(heartbeat.tag, from) else {
        forward_heartbeat(ctx, now, from, heartbeat.tag, heartbeat.slot);
        return;
    };
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let entry = role.view.roster.get_mut(heartbeat.slot);
    let Some(entry) = entry.filter(|entry| entry.id() == from) else {
        // The sender has another slot since a merge, or is not a member.
        match role.view.roster.find(from) {
            Some(slot) => roster::send_welcome(ctx, now, level, slot),
            None => refuse_heartbeat(ctx, now, from, heartbeat),
        }
        return;
    };
    if heartbeat.child.is_some() != (level > 1) {
        return;
    }
    entry.size = heartbeat.size.clamp(1, nodes_max(level));
    if heartbeat.place.is_known() {
        entry.place = heartbeat.place;
    }
    let is_current = entry.child() == heartbeat.child;
    // A node announces its label only when it joins.
    let flags = match level {
        1 => MemberFlags {
            fit: heartbeat.flags.fit,
            ..entry.flags()
        },
        _ => heartbeat.flags,
    };
    let flags_changed = entry.flags() != flags;
    if flags_changed {
        entry.set_flags(flags);
    }
    let new = || MemberState::new(now);
    let Some(child) = role.children.get_or_insert_with(heartbeat.slot, new) else {
        return;
    };
    child.last_received = now;
    child.seq = heartbeat.seq;
    child.lease.renew(now, Renewal::Direct);
    let delivery = &mut child.delivery;
    let transit = delivery.send_times.transit(
        now,
        heartbeat.echo,
        ctx.health.backlog(now),
        &mut delivery.rtt,
    );
    delivery.acked = heartbeat.pushed;
    let known = role
        .view
        .roster
        .get(heartbeat.slot)
        .and_then(MemberEntry::child);
    if let Some(reported) = heartbeat.child.filter(|reported| Some(*reported) != known) {
        grant::reconcile(ctx, now, level, heartbeat.slot, reported);
    }
    if flags_changed {
        roster::on_entry_changed(ctx, now, level, heartbeat.slot);
    }
    on_values(ctx, now, from, level, heartbeat, transit, is_current);
}

/// Answers a node that is not a member. A replaced agent learns its successor, or it would keep
/// its cluster under a new name.
fn refuse_heartbeat(ctx: &mut Ctx, now: Time, to: NodeId, heartbeat: &Heartbeat) {
    let replaced = heartbeat.child.and_then(|old| {
        let (level, slot) = ctx.tree.child_of(old)?;
        let role = ctx.tree.roles.get(&level)?;
        let entry = role.view.roster.get(slot)?;
        let fenced = Fenced {
            old,
            cluster: entry.child().filter(|cluster| *cluster != old)?,
            agent: entry.contact.clone(),
        };
        Some((fenced, role.children.get(slot)?.seq > 0))
    });

    match replaced {
        Some((fenced, true)) => ctx.send(now, to, Message::Fenced(fenced)),
        // A successor without a heartbeat may never take the role, and would refuse the members.
        Some((_, false)) => {}
        None => ctx.send(now, to, Message::NotMember(heartbeat.tag)),
    }
}

/// Answers a heartbeat for an outdated cluster tag with the cluster's successor.
fn forward_heartbeat(ctx: &mut Ctx, now: Time, to: NodeId, tag: u16, slot: u8) {
    let me = ctx.id();
    let holds = |cluster| {
        ctx.tree
            .roles
            .values()
            .any(|role| role.view.cluster == cluster)
    };
    let concerns = |forwarding: &&Forwarding| {
        let named = forwarding
            .slots
            .as_ref()
            .is_none_or(|slots| slots.contains(&slot));
        // Skip entries that point to a role which this node has lost again.
        let leads = forwarding.agent.id != me || holds(forwarding.cluster);
        forwarding.old.tag() == tag && named && leads && forwarding.until > now
    };
    let answer = match ctx.tree.forwardings.iter().rfind(concerns) {
        Some(forwarding) => Message::Fenced(Fenced {
            old: forwarding.old,
            cluster: forwarding.cluster,
            agent: forwarding.agent.clone(),
        }),
        None => Message::NotMember(tag),
    };
    ctx.send(now, to, answer);
}

/// Runs the periodic work of the role at `level`.
pub(crate) fn on_role_tick(
    ctx: &mut Ctx,
    requests: &mut Requests,
    relocation: &mut Relocation,
    colocation: &Colocation,
    now: Time,
    level: u8,
) {
    push::refresh_values(ctx, now, level);
    send_round(ctx, now, level);
    fitness::test_reachability(ctx, requests, now, level);
    maintenance::start_due_change(ctx, relocation, colocation, now, level);
}

fn send_round(ctx: &mut Ctx, now: Time, level: u8) {
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    role.heartbeats.round = role.heartbeats.round.wrapping_add(1);
    let round = role.heartbeats.round;
    let mut due_slots = Vec::new();
    for (slot, _) in role.view.roster.iter() {
        let often = level > 1 || role.view.rank(slot).is_some_and(|rank| rank < DEPUTIES);
        let turn = (role.heartbeats.round + u32::from(slot)) % config::LEAF_HEARTBEAT_RATIO == 0;
        let lacks = level == 1 && !role.collector.snapshots.is_empty();
        let lacks = lacks
            && role
                .children
                .get(slot)
                .is_some_and(|it| it.delivery.lacks_snapshot);
        if often || turn || lacks {
            due_slots.push((slot, level == 1 && (turn || lacks)));
        }
    }
    if level == 1 && round % config::LEAF_HEARTBEAT_RATIO == 0 {
        snapshot::take_snapshot(ctx, now);
    }
    let ages = push::published_ages(ctx, now, level);
    for (slot, turn) in due_slots {
        let snapshot = turn
            .then(|| snapshot::snapshot_for(ctx, now, slot))
            .flatten();
        send_agent_heartbeat(ctx, now, level, slot, ages, snapshot);
    }
}

/// Sends an agent heartbeat to the member in `slot`. `ages` are the ages of the published
/// records, and `snapshot` is the member's snapshot.
fn send_agent_heartbeat(
    ctx: &mut Ctx,
    now: Time,
    level: u8,
    slot: u8,
    ages: Ages,
    snapshot: Option<Snapshot>,
) {
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let entry = role.view.roster.get(slot);
    let (Some(entry), Some(child)) = (entry, role.children.get_mut(slot)) else {
        return;
    };
    let heartbeat = AgentHeartbeat {
        tag: role.view.cluster.tag(),
        view: role.heartbeats.view_digest,
        path: role.heartbeats.path_digest,
        number: child.delivery.send_times.record_send(now),
        echo: child.echo(now),
        pushed: role.collector.published.latest(),
        own_age: ages.own,
        above_age: ages.above,
        sibling_age: ages.siblings,
        snapshot,
    };
    let to = entry.contact.clone();
    ctx.send_to(now, &to, Message::AgentHeartbeat(heartbeat));
}

/// Handles the aggregation fields of a heartbeat. `is_current` is whether the sender reports for
/// the cluster in its entry.
fn on_values(
    ctx: &mut Ctx,
    now: Time,
    from: NodeId,
    level: u8,
    heartbeat: &Heartbeat,
    transit: Duration,
    is_current: bool,
) {
    if let Some(report) = heartbeat.report.as_ref().filter(|_| is_current) {
        report::on_report(ctx, now, from, (level, heartbeat.slot), report, transit);
    }
    let role = ctx.tree.roles.get_mut(&level);
    if let Some(child) = role.and_then(|role| role.children.get_mut(heartbeat.slot)) {
        child.delivery.lacks_snapshot = heartbeat.lacks_snapshot;
        let recent = child
            .delivery
            .keys_at
            .is_some_and(|at| now.since(at) < KEY_TABLE_INTERVAL);
        if heartbeat.keys != ctx.keys.digest() && !recent {
            child.delivery.keys_at = Some(now);
            key_sync::send_table(ctx, now, from);
        }
    }
    if heartbeat.urgent {
        let ages = push::published_ages(ctx, now, level);
        send_agent_heartbeat(ctx, now, level, heartbeat.slot, ages, None);
    }
    push::resend_if_behind(ctx, now, level, heartbeat.slot);
}
