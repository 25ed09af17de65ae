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
    cluster::{SEATS_MAX, Seat},
    ctx::Ctx,
    label::Marks,
    track::DOUBLE_JOINED,
    tree::membership::{Doubt, Membership},
    wire::{Claim, Fenced, Grant, Twin, Twinned},
};

/// Handles a request for a child's next epoch, from a deputy or from the agent on behalf of its
/// successor.
pub(crate) fn on_claim(ctx: &mut Ctx, now: Time, from: NodeId, claim: Claim) {
    if !claim.yields && claim.seat.id() != from {
        return;
    }
    let Some((level, slot)) = ctx.tree.child_of(claim.cluster) else {
        redirect_claim(ctx, now, from, &claim);
        return;
    };
    let post = &ctx.tree.posts[&level];
    let Some(seat) = post.view.roster.get(slot) else {
        return;
    };
    let (Some(current), agent) = (seat.child(), seat.contact.clone()) else {
        return;
    };
    let again = current != claim.cluster && agent.id == claim.seat.id();
    if again {
        send_grant(ctx, now, from, level, slot, claim.cluster);
        return;
    }
    let child = post.children.get(&slot);
    let unheard = child.is_none_or(|child| child.seq == 0);
    let patience = if unheard {
        // Children send a heartbeat as soon as they learn of a new parent.
        ctx.config.heartbeat / 2
    } else {
        ctx.config.heartbeat * ctx.config.liveness.missed_max
    };
    let silent = child.is_none_or(|child| now.since(child.heard) > patience);
    if unheard && !silent && !claim.yields {
        // It is too early to judge the agent, and the claim will be repeated.
        return;
    }
    let lawful = if claim.yields {
        from == agent.id
    } else {
        silent
    };
    // An unfit member may replace only an unfit agent. An agent that transfers its role has
    // already checked for fit members.
    let fit = claim.seat.marks().fit || claim.yields || !seat.marks().fit;
    if current != claim.cluster
        || !lawful
        || !fit
        || ctx.barred.contains(claim.seat.id())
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
    install(ctx, now, from, (level, slot), claim.cluster, claim.seat);
}

/// Makes `agent` the agent of the child in `slot`, and sends the grant to `to`.
pub(crate) fn install(
    ctx: &mut Ctx,
    now: Time,
    to: NodeId,
    (level, slot): (u8, u8),
    old: ClusterRef,
    agent: Seat,
) {
    let seats = ctx.tree.posts.get(&level).map(|post| &post.view.roster);
    let Some(mut seat) = seats.and_then(|roster| roster.get(slot)).cloned() else {
        return;
    };
    seat.mark(Marks {
        fit: agent.marks().fit,
        ..seat.marks()
    });
    seat.contact = agent.contact;
    seat.incarnation = agent.incarnation;
    seat.standing.up_s = agent.standing.up_s;
    advance_epoch(ctx, now, level, slot, seat);
    send_grant(ctx, now, to, level, slot, old);
}

/// Redirects a claim that was meant for the agent of a cluster in which this node is a member.
fn redirect_claim(ctx: &mut Ctx, now: Time, to: NodeId, claim: &Claim) {
    let me = ctx.id();
    let seats_it = |membership: &&Membership| {
        let view = &membership.view;
        let seat = view.roster.find_child(claim.cluster);
        seat.is_some() && view.agent.id != me && membership.doubt == Doubt::None
    };
    let levels = ctx.tree.membership_levels().into_iter();
    let mut seated = levels.filter_map(|level| ctx.tree.membership(level));
    if let Some(answer) = seated.find(seats_it).map(|m| agent_of(&m.view)) {
        ctx.send(now, to, Message::Places(answer));
        return;
    }
    // If this node's view lists the cluster, some agent will be able to grant the claim.
    let levels = ctx.tree.membership_levels().into_iter();
    let mut seats = levels.filter_map(|level| ctx.tree.membership(level));
    let known = seats.any(|it| it.view.roster.find_child(claim.cluster).is_some());
    if !known && ctx.tree.posts.keys().any(|&level| level > 1) {
        ctx.send(now, to, Message::Stranger(claim.cluster.tag()));
    }
}

/// Advances the child in `slot` to its next epoch or a new name.
fn advance_epoch(ctx: &mut Ctx, now: Time, level: u8, slot: u8, mut seat: Seat) {
    let Some(before) = seat.child() else {
        return;
    };
    let post = ctx.tree.posts.get(&level);
    let child = post.and_then(|post| post.children.get(&slot));
    let native = child.is_some_and(|child| child.native);
    let next = if native {
        before.next()
    } else {
        ctx.new_name()
    };
    seat.stand_for(next);
    roster::replace_entry(ctx, now, level, slot, seat);
    let post = ctx.tree.posts.get_mut(&level);
    if let Some(child) = post.and_then(|post| post.children.get_mut(&slot)) {
        child.native = true;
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
    let Some(cluster) = up.view.roster.get(slot).and_then(Seat::child) else {
        return;
    };
    let grant = Grant { old, cluster, up };
    ctx.send(now, to, Message::Grant(grant));
}

/// Grants the next epoch to a child that splits or absorbs a sibling, and updates both clusters
/// in one step.
pub(crate) fn on_reshape(ctx: &mut Ctx, now: Time, from: NodeId, twin: Twin) {
    let Some((level, slot)) = ctx.tree.child_of(twin.cluster) else {
        return;
    };
    let post = &ctx.tree.posts[&level];
    let Some(seat) = post.view.roster.get(slot).filter(|seat| seat.id() == from) else {
        return;
    };
    let added = twin.add.as_ref().and_then(Seat::child);
    let added_at = added.and_then(|child| post.view.roster.find_child(child));
    let full = twin.add.is_some() && post.view.roster.len() >= SEATS_MAX;
    if seat.child() != Some(twin.cluster) {
        // This is a retransmission after a lost reply.
        if added.is_some() == added_at.is_some() {
            confirm_reshape(ctx, now, from, level, slot, (twin.cluster, added_at));
        }
        return;
    }
    if full || ctx.tree.is_role_ending(level) {
        return;
    }
    let seat = seat.clone();
    advance_epoch(ctx, now, level, slot, seat);
    let nodes = twin.add.as_ref().map_or(0, |seat| seat.size);
    let added_at = twin
        .add
        .and_then(|seat| roster::add_member(ctx, now, level, seat, false));
    if let (Some(post), Some(at)) = (ctx.tree.posts.get_mut(&level), added_at) {
        post.track.suspect(now, at, nodes, DOUBLE_JOINED);
        if let Some(child) = post.children.get_mut(&at) {
            child.native = true;
        }
        post.track.until_reported(slot, &post.view, at);
    }
    if let Some(absorbed) = twin.absorb {
        let at = ctx.tree.posts[&level].view.roster.find_child(absorbed);
        if let Some(at) = at {
            if let Some(post) = ctx.tree.posts.get_mut(&level) {
                post.track.haunt(now, at);
                post.track.until_reported(slot, &post.view, at);
            }
            roster::remove_member(ctx, now, level, at);
        }
    }
    confirm_reshape(ctx, now, from, level, slot, (twin.cluster, added_at));
}

fn confirm_reshape(
    ctx: &mut Ctx,
    now: Time,
    to: NodeId,
    level: u8,
    slot: u8,
    (old, added): (ClusterRef, Option<u8>),
) {
    let seat = ctx.tree.posts[&level].view.roster.get(slot);
    if let Some(cluster) = seat.and_then(Seat::child) {
        let answer = Twinned {
            old,
            cluster,
            slot: added,
        };
        ctx.send(now, to, Message::Twinned(answer));
    }
}

/// Resolves a difference between a child's reported name or epoch and its entry.
pub(super) fn reconcile(ctx: &mut Ctx, now: Time, level: u8, slot: u8, child: ClusterRef) {
    let Some(post) = ctx.tree.posts.get(&level) else {
        return;
    };
    let Some(seat) = post.view.roster.get(slot) else {
        return;
    };
    let before = post.children.get(&slot).and_then(|child| child.before);
    if before == Some(child) {
        let to = seat.id();
        confirm_reshape(ctx, now, to, level, slot, (child, None));
        return;
    }
    let mut seat = seat.clone();
    seat.stand_for(child);
    roster::replace_entry(ctx, now, level, slot, seat);
    let post = ctx.tree.posts.get_mut(&level);
    if let Some(child) = post.and_then(|post| post.children.get_mut(&slot)) {
        child.native = false;
        child.before = None;
    }
}
