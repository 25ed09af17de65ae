//! An agent's failure detector.
//!
//! A member whose heartbeats stop is pinged by the agent and by another member, as in SWIM. The
//! agent evicts it if both pings fail and its silence timeout has expired.

use opus_core::{NodeId, Time};
use rand::RngExt;

use super::roster;
use crate::{
    config,
    ctx::Ctx,
    requests::{IndirectPingPurpose, PingPurpose, Requests},
    timer::Timer,
    tree::role::MemberSuspicion,
};

/// Times that a member may answer pings without a heartbeat in between, before it is removed.
const PONGS_WITHOUT_HEARTBEAT_MAX: u8 = 3;

/// Heartbeat intervals of silence after which a late member triggers no further indirect ping. One
/// suffices, and each costs a dial.
const INDIRECT_PING_WINDOW: u32 = 3;

/// Starts and advances suspicions against silent members.
pub(super) fn check_members(ctx: &mut Ctx, requests: &mut Requests, now: Time, level: u8) {
    let silences = ctx.config.silences(level);
    let (me, health) = (ctx.id(), &ctx.health);
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let (mut suspects, mut pending) = (Vec::new(), Vec::new());
    for (slot, entry) in role.view.roster.iter() {
        let Some(child) = role.children.get_mut(slot) else {
            continue;
        };
        let timeout = health.stretch(child.timeout(silences));
        // A suspicion without a result starts over.
        let under_way = |suspicion: MemberSuspicion| now.since(suspicion.began) < timeout;
        if child.suspicion.is_some_and(under_way) {
            pending.push(slot);
        } else if entry.id() != me
            && now.since(child.last_received) + config::SUSPICION_LEAD > timeout
        {
            child.suspicion = Some(MemberSuspicion {
                began: now,
                unanswered: false,
                confirmed: false,
            });
            suspects.push((slot, entry.contact.clone()));
        }
    }
    for slot in pending {
        try_evict(ctx, now, level, slot);
    }
    for (slot, contact) in suspects {
        requests.ping(ctx, now, contact, PingPurpose::Member(level, slot));
        request_indirect_ping(ctx, requests, now, level, slot);
    }
    ping_late_members(ctx, requests, now, level);
}

/// Pings level-1 members whose heartbeat is late. A reply restarts the silence, so that a later
/// stall does not add to lost heartbeats or a broken path.
fn ping_late_members(ctx: &mut Ctx, requests: &mut Requests, now: Time, level: u8) {
    let (late, me) = (config::HEARTBEAT + config::GRACE, ctx.id());
    let Some(role) = ctx.tree.roles.get_mut(&level).filter(|_| level == 1) else {
        return;
    };
    let (mut pinged, mut next) = (Vec::new(), now + config::HEARTBEAT);
    for (slot, entry) in role
        .view
        .roster
        .iter()
        .filter(|(_, entry)| entry.id() != me)
    {
        let child = role.children.get_mut(slot);
        let Some(child) = child.filter(|child| child.suspicion.is_none()) else {
            continue;
        };
        let due = child.last_alive().max(child.probed)
            + late
            + config::heartbeat_pause(level, &entry.contact);
        if due <= now {
            child.probed = now;
            pinged.push((slot, entry.contact.clone()));
        } else {
            next = next.min(due);
        }
    }
    ctx.timers.set_earliest(Timer::MemberSilence(level), next);
    for (slot, contact) in pinged {
        requests.ping(ctx, now, contact, PingPurpose::Member(level, slot));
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
    let role = ctx.tree.roles.get_mut(&level);
    let Some(child) = role.and_then(|role| role.children.get_mut(slot)) else {
        return;
    };
    if let Some(suspicion) = &mut child.suspicion {
        suspicion.unanswered = true;
        try_evict(ctx, now, level, slot);
    } else if now.since(child.last_alive()) < config::HEARTBEAT * INDIRECT_PING_WINDOW {
        request_indirect_ping(ctx, requests, now, level, slot);
    }
}

/// Asks another member to ping a silent one. If all members are silent, the direct pings
/// decide.
fn request_indirect_ping(ctx: &mut Ctx, requests: &mut Requests, now: Time, level: u8, slot: u8) {
    let me = ctx.id();
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let Some(about) = role
        .view
        .roster
        .get(slot)
        .map(|entry| entry.contact.clone())
    else {
        return;
    };
    // A witness would need a new circuit, and the usual cause of late homes is a busy relay.
    if about.is_behind_router() {
        confirm_silence(ctx, now, level, slot);
        return;
    }

    let silence = ctx.config.liveness.member_silence;
    let active = role
        .children
        .iter()
        .filter(|(_, child)| now.since(child.last_received) < silence);
    let active: Vec<u8> = active.map(|(slot, _)| slot).collect();
    let witnesses = role.view.roster.iter().filter(|(other, entry)| {
        active.contains(other) && *other != slot && entry.id() != me && entry.id() != about.id
    });
    // The most recently active members are the most likely to reply.
    let mut witnesses: Vec<_> = witnesses
        .map(|(slot, entry)| (slot, entry.contact.clone()))
        .collect();
    if witnesses.is_empty() {
        confirm_silence(ctx, now, level, slot);
        return;
    }
    witnesses.sort_by_key(|(slot, _)| {
        std::cmp::Reverse(role.children.get(*slot).map(|child| child.last_received))
    });
    witnesses.truncate(4);
    let chosen = ctx.rng.random_range(0..witnesses.len());
    let peer = witnesses.swap_remove(chosen).1;
    requests.ping_indirectly(
        ctx,
        now,
        &peer,
        about,
        IndirectPingPurpose::Member(level, slot),
    );
}

/// Asks another member after an indirect ping timed out, if the suspect is still late.
pub(crate) fn retry_indirect_ping(
    ctx: &mut Ctx,
    requests: &mut Requests,
    now: Time,
    level: u8,
    slot: u8,
) {
    let late = config::HEARTBEAT + config::GRACE;
    let role = ctx.tree.roles.get(&level);
    let child = role.and_then(|role| role.children.get(slot));
    if child.is_some_and(|child| now.since(child.last_alive()) > late) {
        request_indirect_ping(ctx, requests, now, level, slot);
    }
}

/// Notes that no other member reaches the member in `slot` either.
pub(crate) fn confirm_silence(ctx: &mut Ctx, now: Time, level: u8, slot: u8) {
    let role = ctx.tree.roles.get_mut(&level);
    let child = role.and_then(|role| role.children.get_mut(slot));
    if let Some(suspicion) = child.and_then(|child| child.suspicion.as_mut()) {
        suspicion.confirmed = true;
    }
    try_evict(ctx, now, level, slot);
}

/// Handles the reply to an expired ping. A stalled member answers all pings when it resumes,
/// whereas its first heartbeat may be lost.
pub(crate) fn on_late_pong(ctx: &mut Ctx, now: Time, from: NodeId) {
    let suspect = ctx.tree.roles.iter().find_map(|(&level, role)| {
        let slot = role.view.roster.find(from)?;
        let suspicion = role.children.get(slot)?.suspicion;
        suspicion.map(|_| (level, slot))
    });
    if let Some((level, slot)) = suspect {
        on_member_alive(ctx, now, level, slot, true);
    }
}

/// Handles a suspect's reply to a direct or indirect ping. A member that keeps replying
/// directly without sending heartbeats has joined another cluster.
pub(crate) fn on_member_alive(ctx: &mut Ctx, now: Time, level: u8, slot: u8, to_us: bool) {
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let Some(child) = role.children.get_mut(slot) else {
        return;
    };
    if child.suspicion.is_none() {
        // There is no suspicion yet, only a late heartbeat.
        child.reached = now;
        child.second_chance |= !to_us;
        return;
    }
    child.suspicion = None;
    child.last_received = now;
    child.pongs_without_heartbeat += u8::from(to_us);
    child.second_chance = true;
    ctx.health.on_refuted();
    if child.pongs_without_heartbeat >= PONGS_WITHOUT_HEARTBEAT_MAX {
        if level > 1 {
            // The child may have joined another tree.
            role.collector.lose(now, slot);
        }
        roster::remove_member(ctx, now, level, slot);
    }
}

/// Evicts a member that failed both direct and indirect pings, once its silence timeout has
/// expired.
fn try_evict(ctx: &mut Ctx, now: Time, level: u8, slot: u8) {
    let silences = ctx.config.silences(level);
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let Some(child) = role.children.get_mut(slot) else {
        return;
    };
    let suspicion = child.suspicion;
    if !suspicion.is_some_and(|suspicion| suspicion.unanswered && suspicion.confirmed) {
        return;
    }
    let until = child.last_alive() + ctx.health.stretch(child.timeout(silences));
    if now < until {
        ctx.timers.set_earliest(Timer::MemberSilence(level), until);
        return;
    }
    if std::mem::take(&mut child.second_chance) {
        // It was recently alive without heartbeats and may have stalled during this suspicion,
        // so it gets a second one.
        child.suspicion = None;
        child.last_received = now;
        return;
    }
    role.collector.lose(now, slot);
    if let Some(entry) = role.view.roster.get(slot).filter(|_| level == 1) {
        role.evicted.insert(entry.id());
    }
    let evicted = roster::remove_member(ctx, now, level, slot);
    if let Some(entry) = evicted.filter(|_| ctx.tree.is_root(level)) {
        // It may be alive beyond a partition, in a tree that only this node can find.
        ctx.add_seed(entry.contact);
    }
}

/// Advances all suspicions and pings late members.
pub(crate) fn on_silence_timer(ctx: &mut Ctx, requests: &mut Requests, now: Time, level: u8) {
    let role = ctx.tree.roles.get(&level);
    let children = role.into_iter().flat_map(|role| role.children.iter());
    let pending = children.filter(|(_, child)| child.suspicion.is_some());
    let pending: Vec<u8> = pending.map(|(slot, _)| slot).collect();
    for slot in pending {
        try_evict(ctx, now, level, slot);
    }
    ping_late_members(ctx, requests, now, level);
}

/// Whether all members have sent a recent heartbeat.
pub(super) fn all_members_active(ctx: &Ctx, now: Time, level: u8) -> bool {
    let role = ctx.tree.roles.get(&level);
    role.is_some_and(|role| {
        let mut children = role.children.values().iter();
        children.all(|child| child.seq > 0 && now.since(child.last_received) <= config::GAP_MAX)
    })
}
