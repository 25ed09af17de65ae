//! An agent's failure detector: each entry of its roster is a lease that only the member renews.
//!
//! A heartbeat renews the lease. A member whose heartbeat is late is pinged, by the agent and then
//! by *witnesses* among the other members, as in SWIM. Its reply lists its clusters, and renews the
//! lease only if this cluster is among them. Being alive is thus not enough, and no lost message
//! can keep a node in a cluster that it has left.

use std::cmp::Reverse;

use opus_core::{Contact, NodeId, Time};
use rand::seq::SliceRandom;

use super::roster;
use crate::{
    config,
    ctx::Ctx,
    requests::{IndirectPingPurpose, PingPurpose, Requests},
    timer::Timer,
    tree::role::Renewal,
    wire::ClusterTags,
};

/// Witnesses asked after each failed ping. One may be stalled itself, and each costs a dial.
const WITNESSES: usize = 2;

/// Evicts the members whose leases have ended, and pings those whose heartbeat is late.
pub(crate) fn check_leases(ctx: &mut Ctx, requests: &mut Requests, now: Time, level: u8) {
    let me = ctx.id();
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };

    let (mut ended, mut late, mut next) = (Vec::new(), Vec::new(), now + config::HEARTBEAT);
    for (slot, entry) in role.view.roster.iter() {
        let Some(child) = role.children.get_mut(slot) else {
            continue;
        };
        // A cell's agent is always its member.
        if level == 1 && entry.id() == me {
            continue;
        }

        let lease = &mut child.lease;
        let end = lease.end(&ctx.config, &ctx.health, level);
        let gap =
            config::HEARTBEAT + config::GRACE + config::heartbeat_pause(level, &entry.contact);
        let ping_at = lease.renewed.max(lease.pinged) + gap;
        if end <= now {
            ended.push(slot);
        } else if ping_at <= now {
            lease.pinged = now;
            late.push(entry.contact.clone());
            next = next.min(end);
        } else {
            next = next.min(end).min(ping_at);
        }
    }
    ctx.timers.set(Timer::MemberSilence(level), next);

    for slot in ended {
        evict(ctx, now, level, slot);
    }
    for member in late {
        let purpose = PingPurpose::Member(level, member.id);
        requests.ping(ctx, now, member, purpose);
    }
}

/// Asks witnesses to ping a member that failed the agent's pings, if it is still late.
pub(crate) fn ask_witnesses(
    ctx: &mut Ctx,
    requests: &mut Requests,
    now: Time,
    level: u8,
    member: NodeId,
) {
    let Some(role) = ctx.tree.roles.get(&level) else {
        return;
    };
    let roster = &role.view.roster;
    let found = roster.find(member);
    let found = found.and_then(|slot| roster.get(slot).zip(role.children.get(slot)));
    let Some((entry, child)) = found else {
        return;
    };
    // A witness would need a new circuit, and the usual cause of late homes is a busy relay.
    if entry.contact.is_behind_router() || now.since(child.lease.renewed) <= config::HEARTBEAT {
        return;
    }

    // The most recently active members are the most likely to reply.
    let mut others: Vec<(Time, &Contact)> = roster
        .iter()
        .filter(|(_, other)| other.id() != member && other.id() != ctx.id())
        .filter_map(|(slot, other)| Some((role.children.get(slot)?.last_received, &other.contact)))
        .filter(|(received, _)| now.since(*received) <= config::GAP_MAX)
        .collect();
    others.sort_by_key(|(received, _)| Reverse(*received));
    others.truncate(2 * WITNESSES);
    let (chosen, _) = others.partial_shuffle(&mut ctx.rng, WITNESSES);
    let witnesses: Vec<Contact> = chosen.iter().map(|(_, other)| (*other).clone()).collect();

    let about = entry.contact.clone();
    for witness in witnesses {
        let purpose = IndirectPingPurpose::Member(member);
        requests.ping_indirectly(ctx, now, &witness, about.clone(), purpose);
    }
}

/// Handles a node's list of its clusters, which came directly or through a witness. It counts even
/// after its ping has expired, because a stalled member answers all pings when it resumes.
pub(crate) fn on_clusters_listed(
    ctx: &mut Ctx,
    now: Time,
    member: NodeId,
    clusters: &ClusterTags,
    renewal: Renewal,
) {
    // The member may have missed a change of the cluster's name or agent.
    let mut is_behind = false;
    for &tag in &clusters.0 {
        is_behind |= roster::forward_member(ctx, now, member, tag);
    }

    let roles = ctx.tree.roles.iter();
    let entries = roles.filter_map(|(&level, role)| Some((level, role.view.roster.find(member)?)));
    for (level, slot) in entries.collect::<Vec<_>>() {
        let role = &ctx.tree.roles[&level];
        let lease = role.children.get(slot).map(|child| child.lease);
        if clusters.0.contains(&role.view.cluster.tag()) {
            renew(ctx, now, level, slot, renewal);
        } else if is_behind && lease.is_some_and(|lease| lease.renewal == Renewal::Inherited) {
            // It has not crashed with the old agent, and gets one full term to follow.
            renew(ctx, now, level, slot, Renewal::Direct);
        } else if level == 1 && !is_behind && !clusters.0.is_empty() {
            // Above level 1, the entry belongs to the child cluster, whose deputies may claim it.
            release(ctx, now, slot);
        }
    }
}

/// Whether all members have sent a recent heartbeat.
pub(super) fn all_members_active(ctx: &Ctx, now: Time, level: u8) -> bool {
    let role = ctx.tree.roles.get(&level);
    role.is_some_and(|role| {
        let mut children = role.children.values().iter();
        children.all(|child| child.seq > 0 && now.since(child.last_received) <= config::GAP_MAX)
    })
}

fn renew(ctx: &mut Ctx, now: Time, level: u8, slot: u8, renewal: Renewal) {
    let role = ctx.tree.roles.get_mut(&level);
    let Some(child) = role.and_then(|role| role.children.get_mut(slot)) else {
        return;
    };

    if child.lease.is_ending(now, &ctx.config, &ctx.health, level) {
        ctx.health.on_refuted();
    }
    child.lease.renew(now, renewal);
}

/// Removes a node that is in another cell shortly before its lease ends, so that it does not count
/// as missing.
fn release(ctx: &mut Ctx, now: Time, slot: u8) {
    let Some(role) = ctx.tree.roles.get_mut(&1) else {
        return;
    };
    let Some(child) = role.children.get(slot) else {
        return;
    };

    // It may be on its way here, until it has had time to find its old agent silent.
    let lease = &child.lease;
    if now.since(lease.renewed) > config::AGENT_SILENCE
        || lease.is_ending(now, &ctx.config, &ctx.health, 1)
    {
        role.collector.depart(now, slot);
        roster::remove_member(ctx, now, 1, slot);
    }
}

fn evict(ctx: &mut Ctx, now: Time, level: u8, slot: u8) {
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };

    role.collector.lose(now, slot);
    if level == 1
        && let Some(entry) = role.view.roster.get(slot)
    {
        role.evicted.insert(entry.id());
    }

    if let Some(entry) = roster::remove_member(ctx, now, level, slot)
        && ctx.tree.is_root(level)
    {
        // It may be alive beyond a partition, in a tree that only this node can find.
        ctx.add_seed(entry.contact);
    }
}
