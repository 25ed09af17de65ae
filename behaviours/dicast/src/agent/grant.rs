//! The parent's side of a change of agent: granting roles, names and epochs to child clusters.
//!
//! A parent grants each epoch once, and only for clusters that it named. A child that was inherited
//! with the role, came from a merged sibling or rejoined after a partition is renamed at its first
//! grant. Its previous parent may still be granting epochs beyond a partition. Two agents therefore
//! never hold the same cluster and epoch, without any quorum.

use opus_core::{ClusterRef, NodeId, Time};

use super::{admit::agent_of, roster};
use crate::{
    Message,
    cluster::{MemberEntry, SLOTS_MAX},
    collector::DOUBLE_JOINED,
    config,
    ctx::Ctx,
    label::MemberFlags,
    tree::membership::{AgentSuspicion, Membership},
    wire::{Fenced, Grant, Reshape, Reshaped, RoleClaim},
};

/// Handles a request for a child's next epoch, from a deputy or from the agent on behalf of its
/// successor.
pub(crate) fn on_claim(ctx: &mut Ctx, now: Time, from: NodeId, claim: RoleClaim) {
    if !claim.voluntary && claim.entry.id() != from {
        return;
    }
    let Some((level, slot)) = ctx.tree.child_of(claim.cluster) else {
        redirect_claim(ctx, now, from, &claim);
        return;
    };
    let role = &ctx.tree.roles[&level];
    let Some(entry) = role.view.roster.get(slot) else {
        return;
    };
    let (Some(current), agent) = (entry.child(), entry.contact.clone()) else {
        return;
    };
    let again = current != claim.cluster && agent.id == claim.entry.id();
    if again {
        send_grant(ctx, now, from, level, slot, claim.cluster);
        return;
    }
    let child = role.children.get(slot);
    let unacknowledged = child.is_none_or(|child| child.seq == 0);
    let is_silent_for = |time| child.is_none_or(|child| now.since(child.last_received) > time);
    let timeout = config::HEARTBEAT * config::MISSED_MAX;
    let silent = is_silent_for(timeout);
    let is_early = if unacknowledged {
        // Children send a heartbeat as soon as they learn of a new parent.
        !is_silent_for(config::HEARTBEAT / 2)
    } else {
        // A deputy that has missed a join would drop that member. Other deputies go first.
        silent && level == 2 && claim.entry.size < entry.size && !is_silent_for(2 * timeout)
    };
    if is_early && !claim.voluntary {
        // A refusal would vouch for the agent. The claim will be repeated.
        return;
    }
    let valid = if claim.voluntary {
        from == agent.id
    } else {
        silent || unacknowledged
    };
    // An unfit member may replace only an unfit agent. An agent that transfers its role has
    // already checked for fit members.
    let fit = claim.entry.flags().fit || claim.voluntary || !entry.flags().fit;
    if current != claim.cluster
        || !valid
        || !fit
        || ctx.barred.contains(claim.entry.id())
        || ctx.tree.is_role_ending(level)
    {
        let fenced = Fenced {
            old: claim.cluster,
            cluster: current,
            agent,
        };
        ctx.send(now, from, Message::Fenced(fenced));
        return;
    }
    install(ctx, now, from, (level, slot), claim.cluster, claim.entry);
}

/// Makes `agent` the agent of the child in `slot`, and sends the grant to `to`.
pub(crate) fn install(
    ctx: &mut Ctx,
    now: Time,
    to: NodeId,
    (level, slot): (u8, u8),
    old: ClusterRef,
    agent: MemberEntry,
) {
    let entries = ctx.tree.roles.get(&level).map(|role| &role.view.roster);
    let Some(mut entry) = entries.and_then(|roster| roster.get(slot)).cloned() else {
        return;
    };
    entry.set_flags(MemberFlags {
        fit: agent.flags().fit,
        ..entry.flags()
    });
    entry.contact = agent.contact;
    entry.incarnation = agent.incarnation;
    entry.status.up_s = agent.status.up_s;
    advance_epoch(ctx, now, level, slot, entry);
    send_grant(ctx, now, to, level, slot, old);
}

/// Redirects a claim that was meant for the agent of a cluster in which this node is a member.
fn redirect_claim(ctx: &mut Ctx, now: Time, to: NodeId, claim: &RoleClaim) {
    let me = ctx.id();
    let lists_child = |membership: &&Membership| {
        let view = &membership.view;
        let entry = view.roster.find_child(claim.cluster);
        entry.is_some() && view.agent.id != me && membership.suspicion == AgentSuspicion::None
    };
    let listing = ctx.tree.memberships().find(lists_child);
    if let Some(answer) = listing.map(|it| agent_of(&it.view)) {
        ctx.send(now, to, Message::Redirect(answer));
        return;
    }
    // If this node's view lists the cluster, some agent will be able to grant the claim.
    let is_parent = |it: &Membership| it.view.roster.find_child(claim.cluster).is_some();
    let known = ctx.tree.memberships().any(is_parent);
    if !known && ctx.tree.roles.keys().any(|&level| level > 1) {
        ctx.send(now, to, Message::NotMember(claim.cluster.tag()));
    }
}

/// Advances the child in `slot` to its next epoch or a new name.
fn advance_epoch(ctx: &mut Ctx, now: Time, level: u8, slot: u8, mut entry: MemberEntry) {
    let Some(before) = entry.child() else {
        return;
    };
    let role = ctx.tree.roles.get(&level);
    let child = role.and_then(|role| role.children.get(slot));
    let named_here = child.is_some_and(|child| child.named_here);
    let next = if named_here {
        before.next()
    } else {
        ctx.new_name()
    };
    entry.set_child(next);
    roster::replace_entry(ctx, now, level, slot, entry);
    let role = ctx.tree.roles.get_mut(&level);
    if let Some(child) = role.and_then(|role| role.children.get_mut(slot)) {
        child.named_here = true;
        child.before = Some(before);
    }
}

pub(crate) fn send_grant(
    ctx: &mut Ctx,
    now: Time,
    to: NodeId,
    level: u8,
    slot: u8,
    old: ClusterRef,
) {
    let Some(up) = roster::welcome_for(ctx, level, slot) else {
        return;
    };
    let Some(cluster) = up.view.roster.get(slot).and_then(MemberEntry::child) else {
        return;
    };
    let grant = Grant { old, cluster, up };
    ctx.send(now, to, Message::Grant(grant));
}

/// Grants the next epoch to a child that splits or absorbs a sibling, and updates both clusters
/// in one step.
pub(crate) fn on_reshape(ctx: &mut Ctx, now: Time, from: NodeId, reshape: Reshape) {
    let Some((level, slot)) = ctx.tree.child_of(reshape.cluster) else {
        return;
    };
    let role = &ctx.tree.roles[&level];
    let Some(entry) = role
        .view
        .roster
        .get(slot)
        .filter(|entry| entry.id() == from)
    else {
        return;
    };
    let added = reshape.add.as_ref().and_then(MemberEntry::child);
    let added_at = added.and_then(|child| role.view.roster.find_child(child));
    let full = reshape.add.is_some() && role.view.roster.len() >= SLOTS_MAX;
    if entry.child() != Some(reshape.cluster) {
        // This is a retransmission after a lost reply.
        if added.is_some() == added_at.is_some() {
            confirm_reshape(ctx, now, from, level, slot, (reshape.cluster, added_at));
        }
        return;
    }
    if full || ctx.tree.is_role_ending(level) {
        return;
    }
    let entry = entry.clone();
    advance_epoch(ctx, now, level, slot, entry);
    let nodes = reshape.add.as_ref().map_or(0, |entry| entry.size);
    let added_at = reshape
        .add
        .and_then(|entry| roster::add_member(ctx, now, level, entry, false));
    if let (Some(role), Some(at)) = (ctx.tree.roles.get_mut(&level), added_at) {
        role.collector.suspect(now, at, nodes, DOUBLE_JOINED);
        if let Some(child) = role.children.get_mut(at) {
            child.named_here = true;
        }
        role.collector.until_reported(slot, &role.view, at);
    }
    if let Some(absorbed) = reshape.absorb {
        let at = ctx.tree.roles[&level].view.roster.find_child(absorbed);
        if let Some(at) = at {
            if let Some(role) = ctx.tree.roles.get_mut(&level) {
                role.collector.mark_absorbed(now, at);
                role.collector.until_reported(slot, &role.view, at);
            }
            roster::remove_member(ctx, now, level, at);
        }
    }
    confirm_reshape(ctx, now, from, level, slot, (reshape.cluster, added_at));
}

fn confirm_reshape(
    ctx: &mut Ctx,
    now: Time,
    to: NodeId,
    level: u8,
    slot: u8,
    (old, added): (ClusterRef, Option<u8>),
) {
    let entry = ctx.tree.roles[&level].view.roster.get(slot);
    if let Some(cluster) = entry.and_then(MemberEntry::child) {
        let answer = Reshaped {
            old,
            cluster,
            slot: added,
        };
        ctx.send(now, to, Message::Reshaped(answer));
    }
}

/// Resolves a difference between a child's reported name or epoch and its entry.
pub(super) fn reconcile(ctx: &mut Ctx, now: Time, level: u8, slot: u8, child: ClusterRef) {
    let Some(role) = ctx.tree.roles.get(&level) else {
        return;
    };
    let Some(entry) = role.view.roster.get(slot) else {
        return;
    };
    let before = role.children.get(slot).and_then(|child| child.before);
    if before == Some(child) {
        let to = entry.id();
        confirm_reshape(ctx, now, to, level, slot, (child, None));
        return;
    }
    let mut entry = entry.clone();
    entry.set_child(child);
    roster::replace_entry(ctx, now, level, slot, entry);
    let role = ctx.tree.roles.get_mut(&level);
    if let Some(child) = role.and_then(|role| role.children.get_mut(slot)) {
        child.named_here = false;
        child.before = None;
    }
}
