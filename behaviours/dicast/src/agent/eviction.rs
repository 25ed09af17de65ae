//! An agent's failure detector.
//!
//! A member whose heartbeats stop is pinged by the agent and by another member, as in SWIM. The
//! agent evicts it if both pings fail and its silence timeout has expired.

use opus_core::{NodeId, Time};
use rand::RngExt;

use super::roster;
use crate::{
    ctx::Ctx,
    requests::{Question, Requests, Why},
    timer::Timer,
    tree::role::Trial,
};

/// Times that a member may answer pings without a heartbeat in between, before it is removed.
const ACQUITTED_MAX: u8 = 3;

/// Heartbeat intervals of silence after which a late member triggers no further indirect ping. One
/// suffices, and each costs a dial.
const EARLY: u32 = 3;

/// Starts and advances suspicions against silent members.
pub(super) fn check_members(ctx: &mut Ctx, requests: &mut Requests, now: Time, level: u8) {
    let trial = ctx.config.liveness.suspicion_lead;
    let silences = ctx.config.silences(level);
    let (me, health) = (ctx.id(), &ctx.health);
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let (mut suspects, mut tried) = (Vec::new(), Vec::new());
    for (slot, seat) in post.view.roster.iter() {
        let Some(child) = post.children.get_mut(&slot) else {
            continue;
        };
        let patience = health.patience(child.patience(silences));
        // A suspicion without a result starts over.
        let under_way = |trial: Trial| now.since(trial.began) < patience;
        if child.trial.is_some_and(under_way) {
            tried.push(slot);
        } else if seat.id() != me && now.since(child.heard) + trial > patience {
            child.trial = Some(Trial {
                began: now,
                unanswered: false,
                confirmed: false,
            });
            suspects.push((slot, seat.contact.clone()));
        }
    }
    for slot in tried {
        try_evict(ctx, now, level, slot);
    }
    for (slot, contact) in suspects {
        requests.ping(ctx, now, contact, Why::Member(level, slot));
        request_indirect_ping(ctx, requests, now, level, slot);
    }
    ping_late_members(ctx, requests, now, level);
}

/// Pings level-1 members whose heartbeat is late. A reply restarts the silence, so that a later
/// stall does not add to lost heartbeats or a broken path.
fn ping_late_members(ctx: &mut Ctx, requests: &mut Requests, now: Time, level: u8) {
    let (late, me) = (ctx.config.heartbeat + ctx.config.liveness.grace, ctx.id());
    let Some(post) = ctx.tree.posts.get_mut(&level).filter(|_| level == 1) else {
        return;
    };
    let (mut pinged, mut next) = (Vec::new(), now + ctx.config.heartbeat);
    for (slot, seat) in post.view.roster.iter().filter(|(_, seat)| seat.id() != me) {
        let child = post.children.get_mut(&slot);
        let Some(child) = child.filter(|child| child.trial.is_none()) else {
            continue;
        };
        let due = child.lived().max(child.probed) + late;
        if due <= now {
            child.probed = now;
            pinged.push((slot, seat.contact.clone()));
        } else {
            next = next.min(due);
        }
    }
    ctx.timers.set_earliest(Timer::Judge(level), next);
    for (slot, contact) in pinged {
        requests.ping(ctx, now, contact, Why::Member(level, slot));
    }
}

/// Handles failed direct pings of the member in `slot`.
pub(crate) fn on_member_silent(
    ctx: &mut Ctx,
    requests: &mut Requests,
    now: Time,
    level: u8,
    slot: u8,
) {
    let post = ctx.tree.posts.get_mut(&level);
    let Some(child) = post.and_then(|post| post.children.get_mut(&slot)) else {
        return;
    };
    if let Some(trial) = &mut child.trial {
        trial.unanswered = true;
        try_evict(ctx, now, level, slot);
    } else if now.since(child.lived()) < ctx.config.heartbeat * EARLY {
        request_indirect_ping(ctx, requests, now, level, slot);
    }
}

/// Asks another member to ping a silent one. If all members are silent, the direct pings
/// decide.
fn request_indirect_ping(ctx: &mut Ctx, requests: &mut Requests, now: Time, level: u8, slot: u8) {
    let me = ctx.id();
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let Some(about) = post.view.roster.get(slot).map(|seat| seat.contact.clone()) else {
        return;
    };
    let silence = ctx.config.liveness.member_silence;
    let heard = post
        .children
        .iter()
        .filter(|(_, child)| now.since(child.heard) < silence);
    let heard: Vec<u8> = heard.map(|(&slot, _)| slot).collect();
    let witnesses = post.view.roster.iter().filter(|(other, seat)| {
        heard.contains(other) && *other != slot && seat.id() != me && seat.id() != about.id
    });
    // The most recently active members are the most likely to reply.
    let mut witnesses: Vec<_> = witnesses
        .map(|(slot, seat)| (slot, seat.contact.clone()))
        .collect();
    if witnesses.is_empty() {
        confirm_silence(ctx, now, level, slot);
        return;
    }
    witnesses.sort_by_key(|(slot, _)| {
        std::cmp::Reverse(post.children.get(slot).map(|child| child.heard))
    });
    witnesses.truncate(4);
    let chosen = ctx.rng.random_range(0..witnesses.len());
    let whom = witnesses.swap_remove(chosen).1;
    requests.ping_indirectly(ctx, now, &whom, about, Question::Member(level, slot));
}

/// Asks another member after an indirect ping timed out, if the suspect is still late.
pub(crate) fn retry_indirect_ping(
    ctx: &mut Ctx,
    requests: &mut Requests,
    now: Time,
    level: u8,
    slot: u8,
) {
    let late = ctx.config.heartbeat + ctx.config.liveness.grace;
    let post = ctx.tree.posts.get(&level);
    let child = post.and_then(|post| post.children.get(&slot));
    if child.is_some_and(|child| now.since(child.lived()) > late) {
        request_indirect_ping(ctx, requests, now, level, slot);
    }
}

/// Notes that no other member reaches the member in `slot` either.
pub(crate) fn confirm_silence(ctx: &mut Ctx, now: Time, level: u8, slot: u8) {
    let post = ctx.tree.posts.get_mut(&level);
    let child = post.and_then(|post| post.children.get_mut(&slot));
    if let Some(trial) = child.and_then(|child| child.trial.as_mut()) {
        trial.confirmed = true;
    }
    try_evict(ctx, now, level, slot);
}

/// Handles the reply to an expired ping. A stalled member answers all pings when it resumes,
/// whereas its first heartbeat may be lost.
pub(crate) fn on_late_pong(ctx: &mut Ctx, now: Time, from: NodeId) {
    let on_trial = ctx.tree.posts.iter().find_map(|(&level, post)| {
        let slot = post.view.roster.find(from)?;
        let trial = post.children.get(&slot)?.trial;
        trial.map(|_| (level, slot))
    });
    if let Some((level, slot)) = on_trial {
        on_member_alive(ctx, now, level, slot, true);
    }
}

/// Handles a suspect's reply to a direct or indirect ping. A member that keeps replying
/// directly without sending heartbeats has joined another cluster.
pub(crate) fn on_member_alive(ctx: &mut Ctx, now: Time, level: u8, slot: u8, to_us: bool) {
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let Some(child) = post.children.get_mut(&slot) else {
        return;
    };
    if child.trial.is_none() {
        // There is no suspicion yet, only a late heartbeat.
        child.reached = now;
        child.spared |= !to_us;
        return;
    }
    child.trial = None;
    child.heard = now;
    child.acquitted += u8::from(to_us);
    child.spared = true;
    ctx.health.on_refuted();
    if child.acquitted >= ACQUITTED_MAX {
        if level > 1 {
            // The child may have joined another tree.
            post.track.lose(now, slot);
        }
        roster::remove_member(ctx, now, level, slot);
    }
}

/// Evicts a member that failed both direct and indirect pings, once its silence timeout has
/// expired.
fn try_evict(ctx: &mut Ctx, now: Time, level: u8, slot: u8) {
    let silences = ctx.config.silences(level);
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let Some(child) = post.children.get_mut(&slot) else {
        return;
    };
    let trial = child.trial;
    if !trial.is_some_and(|trial| trial.unanswered && trial.confirmed) {
        return;
    }
    let until = child.lived() + ctx.health.patience(child.patience(silences));
    if now < until {
        ctx.timers.set_earliest(Timer::Judge(level), until);
        return;
    }
    if std::mem::take(&mut child.spared) {
        // It was recently alive without heartbeats and may have stalled during this suspicion,
        // so it gets a second one.
        child.trial = None;
        child.heard = now;
        return;
    }
    post.track.lose(now, slot);
    if let Some(seat) = post.view.roster.get(slot).filter(|_| level == 1) {
        post.expelled.insert(seat.id());
    }
    let expelled = roster::remove_member(ctx, now, level, slot);
    if let Some(seat) = expelled.filter(|_| ctx.tree.is_root(level)) {
        // It may be alive beyond a partition, in a tree that only this node can find.
        ctx.add_seed(seat.contact);
    }
}

/// Advances all suspicions and pings late members.
pub(crate) fn on_silence_timer(ctx: &mut Ctx, requests: &mut Requests, now: Time, level: u8) {
    let post = ctx.tree.posts.get(&level);
    let children = post.into_iter().flat_map(|post| &post.children);
    let tried = children.filter(|(_, child)| child.trial.is_some());
    let tried: Vec<u8> = tried.map(|(slot, _)| *slot).collect();
    for slot in tried {
        try_evict(ctx, now, level, slot);
    }
    ping_late_members(ctx, requests, now, level);
}

/// Whether all members have sent a recent heartbeat.
pub(super) fn all_members_active(ctx: &Ctx, now: Time, level: u8) -> bool {
    let lately = ctx.config.often();
    let post = ctx.tree.posts.get(&level);
    post.is_some_and(|post| {
        let mut children = post.children.values();
        children.all(|child| child.seq > 0 && now.since(child.heard) <= lately)
    })
}
