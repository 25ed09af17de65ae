//! An agent's periodic work: receiving its members' heartbeats and sending its own.

use std::time::Duration;

use opus_core::{NodeId, Time};

use super::{eviction, fitness, grant, maintenance, roster};
use crate::{
    Message,
    aggregate::Roll,
    cluster::{DEPUTIES, Seat, nodes_max},
    colocation::Colocation,
    ctx::Ctx,
    label::Marks,
    membership::relocation::Scout,
    requests::Requests,
    track::Ages,
    tree::{Former, role::Child},
    values::{key_sync, push, report, snapshot},
    wire::{Beat, Fenced, Pulse},
};

/// Minimum interval between sending the key table to one member.
const KEYS_AGAIN: Duration = Duration::from_millis(500);

pub(crate) fn on_heartbeat(ctx: &mut Ctx, now: Time, from: NodeId, beat: &Beat) {
    let Some(level) = ctx.tree.role_of_tag(beat.tag) else {
        forward_heartbeat(ctx, now, from, beat.tag, beat.slot);
        return;
    };
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let seat = post.view.roster.get_mut(beat.slot);
    let Some(seat) = seat.filter(|seat| seat.id() == from) else {
        // The sender has another slot since a merge, or none.
        match post.view.roster.find(from) {
            Some(slot) => roster::send_welcome(ctx, now, level, slot),
            None => ctx.send(now, from, Message::Stranger(beat.tag)),
        }
        return;
    };
    if beat.child.is_some() != (level > 1) {
        return;
    }
    seat.size = beat.size.clamp(1, nodes_max(level));
    if beat.place.is_known() {
        seat.place = beat.place;
    }
    let speaks = seat.child() == beat.child;
    // A node announces its label only when it joins.
    let marks = match level {
        1 => Marks {
            fit: beat.marks.fit,
            ..seat.marks()
        },
        _ => beat.marks,
    };
    let marks_changed = seat.marks() != marks;
    if marks_changed {
        seat.mark(marks);
    }
    let child = post
        .children
        .entry(beat.slot)
        .or_insert_with(|| Child::new(now));
    child.heard = now;
    child.seq = beat.seq;
    child.trial = None;
    child.acquitted = 0;
    child.spared = false;
    if let Some(rtt) = child.delivery.words.round_trip(now, beat.echo) {
        child.delivery.rtt = rtt;
    }
    let transit = child.delivery.words.transit(now, beat.echo);
    child.delivery.acked = beat.pushed;
    let known = post.view.roster.get(beat.slot).and_then(Seat::child);
    if let Some(said) = beat.child.filter(|said| Some(*said) != known) {
        grant::reconcile(ctx, now, level, beat.slot, said);
    }
    if marks_changed {
        roster::on_entry_changed(ctx, now, level, beat.slot);
    }
    on_values(ctx, now, from, level, beat, transit, speaks);
}

/// Answers a heartbeat for an outdated cluster tag with the cluster's successor.
fn forward_heartbeat(ctx: &mut Ctx, now: Time, to: NodeId, tag: u16, slot: u8) {
    let me = ctx.id();
    let holds = |cluster| {
        ctx.tree
            .posts
            .values()
            .any(|post| post.view.cluster == cluster)
    };
    let concerns = |former: &&Former| {
        let named = former
            .slots
            .as_ref()
            .is_none_or(|slots| slots.contains(&slot));
        // Skip entries that point to a role which this node has lost again.
        let leads = former.agent.id != me || holds(former.cluster);
        former.old.tag() == tag && named && leads && former.until > now
    };
    let answer = match ctx.tree.formers.iter().rfind(concerns) {
        Some(former) => Message::Fenced(Fenced {
            old: former.old,
            cluster: former.cluster,
            agent: former.agent.clone(),
        }),
        None => Message::Stranger(tag),
    };
    ctx.send(now, to, answer);
}

/// Runs the periodic work of the role at `level`.
pub(crate) fn on_role_tick(
    ctx: &mut Ctx,
    requests: &mut Requests,
    relocation: &mut Scout,
    colocation: &Colocation,
    now: Time,
    level: u8,
) {
    push::refresh_values(ctx, now, level);
    send_round(ctx, now, level);
    eviction::check_members(ctx, requests, now, level);
    fitness::test_reachability(ctx, requests, now, level);
    maintenance::start_due_change(ctx, relocation, colocation, now, level);
}

fn send_round(ctx: &mut Ctx, now: Time, level: u8) {
    let leaf_pulse = ctx.config.liveness.leaf_heartbeat_ratio.max(1);
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    post.heartbeats.round = post.heartbeats.round.wrapping_add(1);
    let round = post.heartbeats.round;
    let mut pulsed = Vec::new();
    for (slot, _) in post.view.roster.iter() {
        let often = level > 1 || post.view.rank(slot).is_some_and(|rank| rank < DEPUTIES);
        let turn = (post.heartbeats.round + u32::from(slot)) % leaf_pulse == 0;
        let lacks = level == 1 && !post.track.rolls.is_empty();
        let lacks = lacks
            && post
                .children
                .get(&slot)
                .is_some_and(|it| it.delivery.lacks_roll);
        if often || turn || lacks {
            pulsed.push((slot, level == 1 && (turn || lacks)));
        }
    }
    if level == 1 && round % leaf_pulse == 0 {
        snapshot::take_snapshot(ctx, now);
    }
    let ages = push::published_ages(ctx, now, level);
    for (slot, turn) in pulsed {
        let roll = turn
            .then(|| snapshot::snapshot_for(ctx, now, slot))
            .flatten();
        send_agent_heartbeat(ctx, now, level, slot, ages, roll);
    }
}

/// Sends an agent heartbeat to the member in `slot`. `ages` are the ages of the published
/// records, and `roll` is the member's snapshot.
fn send_agent_heartbeat(
    ctx: &mut Ctx,
    now: Time,
    level: u8,
    slot: u8,
    ages: Ages,
    roll: Option<Roll>,
) {
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let seat = post.view.roster.get(slot);
    let (Some(seat), Some(child)) = (seat, post.children.get_mut(&slot)) else {
        return;
    };
    let pulse = Pulse {
        tag: post.view.cluster.tag(),
        view: post.heartbeats.view_digest,
        path: post.heartbeats.path_digest,
        number: child.delivery.words.say(now),
        echo: child.echo(now),
        pushed: post.track.published.latest(),
        own_age: ages.own,
        above_age: ages.above,
        beside_age: ages.beside,
        roll,
    };
    let to = seat.contact.clone();
    ctx.send_to(now, &to, Message::Pulse(pulse));
}

/// Handles the aggregation fields of a heartbeat. `speaks` is whether the sender reports for
/// the cluster in its entry.
fn on_values(
    ctx: &mut Ctx,
    now: Time,
    from: NodeId,
    level: u8,
    beat: &Beat,
    transit: Duration,
    speaks: bool,
) {
    if let Some(report) = beat.report.as_ref().filter(|_| speaks) {
        report::on_report(ctx, now, from, (level, beat.slot), report, transit);
    }
    let post = ctx.tree.posts.get_mut(&level);
    if let Some(child) = post.and_then(|post| post.children.get_mut(&beat.slot)) {
        child.delivery.lacks_roll = beat.lacks_roll;
        let recent = child
            .delivery
            .keys_at
            .is_some_and(|at| now.since(at) < KEYS_AGAIN);
        if beat.keys != ctx.keys.digest() && !recent {
            child.delivery.keys_at = Some(now);
            key_sync::send_table(ctx, now, from);
        }
    }
    if beat.urgent {
        let ages = push::published_ages(ctx, now, level);
        send_agent_heartbeat(ctx, now, level, beat.slot, ages, None);
    }
    push::resend_if_behind(ctx, now, level, beat.slot);
}
