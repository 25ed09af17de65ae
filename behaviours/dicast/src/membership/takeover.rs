//! Replacing a silent agent.
//!
//! A member pings the agent and then claims its role from the parent. If no parent replies and a
//! second member confirms the silence, the member takes the role under a new cluster name.
//!
//! A parent grants each epoch once, and a member that acts without a grant renames the cluster. Two
//! agents therefore never hold the same cluster and epoch, even if a partition leaves both sides
//! without a parent. A quorum of two members would not suffice: two disjoint pairs could each grant
//! the epoch.

use std::time::Duration;

use opus_core::{ClusterRef, Contact, NodeId, Time, pack::Few};
use rand::{RngExt, seq::SliceRandom};

use super::{rejoin, relocation::Relocation};
use crate::{
    Message,
    agent::{fitness, role, transfer},
    audit::Audits,
    cluster::{Ancestor, DEPUTIES},
    config,
    ctx::Ctx,
    requests::{IndirectPingPurpose, PingPurpose, Requests},
    timer::Timer,
    tree::{
        membership::{AgentSuspicion, Membership},
        role::Renewal,
    },
    wire::{Grant, Redirect, RoleClaim, Welcome},
};

/// Number of members asked in parallel to confirm the agent's silence.
const WITNESSES: usize = 3;

/// Number of claim intervals over which the claims of non-deputies are spread.
const CLAIM_SPREAD: f64 = 5.0;

/// Silence after which the members of a cell without a fit deputy leave it: two rounds of pings.
const DISSOLVE_SILENCE: Duration = config::AGENT_SILENCE.saturating_add(config::HEARTBEAT);

/// Handles failed pings of the agent at `level`.
pub(crate) fn on_agent_silent(ctx: &mut Ctx, relocation: &mut Relocation, now: Time, level: u8) {
    let (succeeds, dissolves) = (
        fitness::may_succeed(ctx, level),
        fitness::dissolves(ctx, level),
    );
    // A leaf with frequent messages from the agent suspects it later than the deputies do. Live
    // deputies would have claimed by then.
    let late = ctx.tree.membership(level).is_some_and(|membership| {
        let often = membership.has_frequent_messages();
        often && now.since(membership.last_received) >= membership.timeout()
    });
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    if membership.suspicion != AgentSuspicion::Pinging {
        return;
    }
    if dissolves && now.since(membership.last_received) >= DISSOLVE_SILENCE {
        rejoin::lose_membership(ctx, relocation, now, level);
        return;
    }
    if dissolves || !succeeds {
        membership.suspicion = AgentSuspicion::None;
        ask_deputies(ctx, now, level);
        return;
    }
    membership.suspicion = AgentSuspicion::Claiming { tries: 0 };
    let rank = membership.view.rank(membership.slot);
    let turn = if let Some(rank) = rank.and_then(|rank| u32::try_from(rank).ok()) {
        config::CLAIM_INTERVAL * rank
    } else {
        // Non-deputies are many, and most higher-ranked members may have crashed too. The
        // parent grants only one claim.
        let before = if late { 1 } else { DEPUTIES };
        config::CLAIM_INTERVAL.mul_f64(before as f64 + ctx.rng.random_range(0.0..CLAIM_SPREAD))
    };
    ctx.timers.set(Timer::Takeover(level), now + turn);
}

pub(crate) fn on_claim_due(
    ctx: &mut Ctx,
    requests: &mut Requests,
    relocation: &mut Relocation,
    now: Time,
    level: u8,
) {
    let Some(membership) = ctx.tree.membership(level) else {
        return;
    };
    let AgentSuspicion::Claiming { tries } = membership.suspicion else {
        return;
    };
    let contacts = membership.path.0.first().map(Ancestor::contacts);
    let contacts: Vec<Contact> = contacts.into_iter().flatten().cloned().collect();
    // All contacts were asked, and some twice; those still unconnected have crashed.
    let asked = tries as usize > contacts.len() + 1;
    let lost = asked
        && !contacts
            .iter()
            .any(|contact| ctx.links.is_connected(contact.id));
    let gives_up = contacts.is_empty() || tries >= config::CLAIMS_MAX || lost;
    let silent = (tries as usize).checked_sub(1);
    let silent = silent.and_then(|tried| contacts.get(tried % contacts.len().max(1)));
    ctx.report_all_unresponsive(now, silent.map(|contact| contact.id));
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    if gives_up {
        membership.suspicion = AgentSuspicion::Confirming;
        request_confirmation(ctx, requests, relocation, now, level);
        return;
    }
    membership.suspicion = AgentSuspicion::Claiming { tries: tries + 1 };
    let peer = &contacts[tries as usize % contacts.len()];
    send_claim(ctx, now, level, peer);
}

/// Claims the agent role at `level` from a contact in the parent cluster.
fn send_claim(ctx: &mut Ctx, now: Time, level: u8, peer: &Contact) {
    let Some(view) = ctx.tree.membership(level).map(|m| &m.view) else {
        return;
    };
    let claim = RoleClaim {
        cluster: view.cluster,
        entry: ctx.own_entry(now, Some(view.cluster), view.roster.size()),
        voluntary: false,
    };
    ctx.timers
        .set(Timer::Takeover(level), now + config::CLAIM_TIMEOUT);
    ctx.send_to(now, peer, Message::RoleClaim(claim));
}

/// Repeats a claim to the newer parent agent that a redirect names.
pub(crate) fn on_claim_redirected(ctx: &mut Ctx, now: Time, from: NodeId, redirect: &Redirect) {
    let claims = |level: &u8| {
        let membership = ctx.tree.membership(*level);
        membership.is_some_and(|membership| {
            let claiming = matches!(
                membership.suspicion,
                AgentSuspicion::Claiming { tries: 1.. }
            );
            claiming && membership.is_above(from) && redirect.level == level + 1
        })
    };
    let level = ctx.tree.membership_levels().find(claims);
    let agent = redirect.agents.0.first().map(|(agent, _)| agent.clone());
    let (Some(level), Some(agent)) = (level, agent) else {
        return;
    };
    let membership = ctx.tree.membership_mut(level);
    if let Some(parent) = membership.and_then(|membership| membership.path.0.first_mut()) {
        parent.agent = agent.clone();
        send_claim(ctx, now, level, &agent);
    }
}

/// Handles the reply to a claim that the parent does not know this cluster.
pub(super) fn on_claim_unknown(
    ctx: &mut Ctx,
    requests: &mut Requests,
    relocation: &mut Relocation,
    now: Time,
    from: NodeId,
    tag: u16,
) {
    let asked = |level: u8| {
        let membership = ctx.tree.membership(level)?;
        let AgentSuspicion::Claiming { tries: tries @ 1.. } = membership.suspicion else {
            return None;
        };
        let parent = membership.path.0.first()?;
        let contacts: Vec<_> = parent.contacts().collect();
        let asked = contacts.get((tries as usize - 1) % contacts.len().max(1))?;
        let by_it = asked.id == from && membership.view.cluster.tag() == tag;
        by_it.then_some((level, tries as usize >= contacts.len()))
    };
    let Some((level, all)) = ctx.tree.membership_levels().find_map(asked) else {
        return;
    };
    if !all {
        on_claim_due(ctx, requests, relocation, now, level);
        return;
    }
    ctx.timers.clear(Timer::Takeover(level));
    if let Some(membership) = ctx.tree.membership_mut(level) {
        membership.suspicion = AgentSuspicion::Confirming;
    }
    request_confirmation(ctx, requests, relocation, now, level);
}

/// Asks other members to confirm the agent's silence, because no parent replies.
fn request_confirmation(
    ctx: &mut Ctx,
    requests: &mut Requests,
    relocation: &mut Relocation,
    now: Time,
    level: u8,
) {
    let Some(membership) = ctx.tree.membership(level) else {
        return;
    };
    let view = &membership.view;
    let agent = view.agent.clone();
    let (me, slot) = (ctx.id(), membership.slot);
    let others = view
        .roster
        .iter()
        .filter(|(other, entry)| *other != slot && entry.id() != agent.id && entry.id() != me);
    let mut others: Vec<_> = others.map(|(_, entry)| entry.contact.clone()).collect();
    if others.is_empty() {
        // With no other member to ask, this node continues alone.
        take_over_without_grant(ctx, relocation, now, level);
        return;
    }
    // Some may have crashed too; the first reply counts.
    let (asked, _) = others.partial_shuffle(&mut ctx.rng, WITNESSES);
    for peer in asked {
        requests.ping_indirectly(
            ctx,
            now,
            peer,
            agent.clone(),
            IndirectPingPurpose::Agent(level),
        );
    }
}

/// Handles the result of an indirect ping of the agent; `None` is a timeout.
pub(crate) fn on_confirmation(
    ctx: &mut Ctx,
    requests: &mut Requests,
    relocation: &mut Relocation,
    now: Time,
    level: u8,
    alive: Option<bool>,
) {
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    if membership.suspicion != AgentSuspicion::Confirming {
        return;
    }
    match alive {
        Some(false) => take_over_without_grant(ctx, relocation, now, level),
        Some(true) => {
            // Another member reaches the agent, so the fault is local.
            ctx.health.on_refuted();
            rejoin::lose_membership(ctx, relocation, now, level);
        }
        None if requests.has_indirect_ping(IndirectPingPurpose::Agent(level)) => {}
        // Try other members until the orphan timeout expires.
        None => request_confirmation(ctx, requests, relocation, now, level),
    }
}

/// Takes the agent role without a grant, under a new cluster name.
pub(crate) fn take_over_without_grant(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    level: u8,
) {
    // The old agent may be alive beyond a partition.
    let agent = ctx.tree.membership(level).map(|it| it.view.agent.clone());
    if let Some(agent) = agent {
        ctx.add_seed(agent);
    }
    let cluster = ctx.new_name();
    succeed(ctx, relocation, now, level, cluster, None);
}

pub(crate) fn on_grant(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    audits: &Audits,
    now: Time,
    from: NodeId,
    grant: Grant,
) {
    if grant.up.view.agent.id != from {
        return;
    }
    if transfer::on_transfer_granted(ctx, relocation, now, from, &grant) {
        return;
    }
    let Some(level) = ctx.tree.level_of(grant.old.id) else {
        return;
    };
    let accused = level == 1 && audits.awaits(grant.old);
    let awaited = ctx.tree.membership(level).is_some_and(|membership| {
        let claims = accused
            || matches!(
                membership.suspicion,
                AgentSuspicion::Claiming { tries: 1.. }
            );
        claims && membership.view.cluster == grant.old && membership.is_above(from)
    });
    if awaited && grant.up.view.level == level + 1 {
        let up = Membership::new(now, grant.up, ctx.id());
        succeed(ctx, relocation, now, level, grant.cluster, Some(up));
    }
}

/// Interprets a welcome from the parent as the lost grant of this node's claim. Returns `None`
/// if it concerns another cluster or an old epoch.
pub(crate) fn as_grant(ctx: &Ctx, from: NodeId, welcome: &Welcome) -> Option<Grant> {
    let level = welcome.view.level.checked_sub(1)?;
    let membership = ctx.tree.membership(level)?;
    let claims = matches!(
        membership.suspicion,
        AgentSuspicion::Claiming { tries: 1.. }
    );
    let entry = welcome.view.roster.get(welcome.slot)?;
    let asked = claims && membership.is_above(from) && !ctx.tree.roles.contains_key(&level);
    let old = membership.view.cluster;
    let cluster = entry.child().filter(|_| asked)?;
    let mut others = welcome.view.roster.iter().filter_map(|(_, it)| it.child());
    let held = ctx
        .tree
        .forwardings
        .iter()
        .any(|it| it.old == cluster || it.cluster == cluster);
    let granted = if cluster.id == old.id {
        cluster.epoch > old.epoch
    } else {
        !held && others.all(|it| it.id != old.id)
    };
    granted.then(|| Grant {
        old,
        cluster,
        up: welcome.clone(),
    })
}

/// Makes this node the agent of its cluster at `level`.
fn succeed(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    level: u8,
    cluster: ClusterRef,
    up: Option<Membership>,
) {
    ctx.timers.clear(Timer::Takeover(level));
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    membership.on_agent_message(now);
    let was_root = membership.path.0.is_empty();
    let old = membership.view.cluster;
    let mut view = membership.view.clone();
    view.cluster = cluster;
    view.agent = ctx.me.contact.clone();
    view.deputies = Few(Vec::new());
    let orphaned = up.is_none() && !was_root;
    let uncertain = role::inherited_uncertainty(ctx, &view);
    role::take_over(ctx, relocation, now, old, view, up, uncertain);
    if let Some(role) = ctx.tree.roles.get_mut(&level) {
        for child in role.children.values_mut() {
            child.lease.renewal = Renewal::Inherited;
        }
    }
    if orphaned {
        rejoin::on_parent_lost(ctx, now, level);
    }
}

/// Checks whether the agent at `level` has been silent for too long.
pub(crate) fn check_agent(
    ctx: &mut Ctx,
    requests: &mut Requests,
    relocation: &mut Relocation,
    now: Time,
    level: u8,
) {
    let Some(membership) = ctx.tree.membership(level) else {
        return;
    };
    let silent = now.since(membership.last_received);
    if silent >= config::ORPHAN_SILENCE {
        rejoin::lose_membership(ctx, relocation, now, level);
        return;
    }
    // Always ping the agent before the orphan timeout expires.
    let timeout = ctx.health.stretch(membership.timeout());
    let timeout = timeout.min(config::ORPHAN_SILENCE * 3 / 4);
    if membership.suspicion != AgentSuspicion::None {
        return;
    }
    if silent > timeout {
        suspect_agent(ctx, requests, now, level);
    } else if silent + config::HEARTBEAT > timeout {
        // The timeout expires before the next tick.
        let due = membership.last_received + timeout + Duration::from_micros(1);
        ctx.timers.set(Timer::AgentSilence(level), due);
    }
}

/// Suspects the agent of the cluster at `level`.
pub(crate) fn suspect_agent(ctx: &mut Ctx, requests: &mut Requests, now: Time, level: u8) {
    let me = ctx.id();
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    let agent = membership.view.agent.clone();
    if agent.id == me || membership.suspicion != AgentSuspicion::None {
        return;
    }
    membership.suspicion = AgentSuspicion::Pinging;
    requests.ping(ctx, now, agent, PingPurpose::Agent(level));
}

/// Handles a ping reply from the agent at `level`.
pub(crate) fn on_agent_alive(ctx: &mut Ctx, now: Time, level: u8, from: NodeId) {
    let membership = ctx.tree.membership(level);
    let Some(membership) = membership.filter(|it| it.view.agent.id == from) else {
        return;
    };
    // If the agent was not overdue, the cause was a closed connection or a lower sending rate,
    // and local health is unaffected.
    let late = now.since(membership.last_received) > membership.silence_max();
    if late {
        ctx.health.on_refuted();
    }
    if let Some(membership) = ctx.tree.membership_mut(level) {
        membership.on_agent_message(now);
    }
    ctx.timers.clear(Timer::Takeover(level));
}

/// Asks the deputies of the cluster at `level` whether one of them has replaced the agent.
fn ask_deputies(ctx: &mut Ctx, now: Time, level: u8) {
    let Some(membership) = ctx.tree.membership(level) else {
        return;
    };
    let (view, me) = (&membership.view, ctx.id());
    let deputies = view.deputies.0.iter().take(DEPUTIES);
    let deputies = deputies.filter_map(|&slot| view.roster.get(slot));
    let others = deputies.filter(|entry| entry.id() != me && entry.id() != view.agent.id);
    let others: Vec<Contact> = others.map(|entry| entry.contact.clone()).collect();
    let tag = view.cluster.tag();
    for to in others {
        // If the agent is silent, all connections of this node may be dead.
        ctx.report_unresponsive(now, to.id);
        ctx.send_to(now, &to, Message::GetView(tag));
    }
}
