//! Changes of an agent's roster, and replies to members that ask for it.

use opus_core::{NodeId, Time};

use super::role;
use crate::{
    Message,
    cluster::Seat,
    ctx::Ctx,
    track::DOUBLE_JOINED,
    tree::role::Child,
    wire::{Compare, Fenced, Leave, Moved, Renewed, Welcome},
};

/// Adds a member and notifies the others; the caller notifies the new member. If `counted`, its
/// previous cluster may still count its nodes. They then count as missing for a while, which
/// does not widen the bounds. The first nodes of a tree count immediately, as possible
/// duplicates.
pub(super) fn add_member(
    ctx: &mut Ctx,
    now: Time,
    level: u8,
    seat: Seat,
    counted: bool,
) -> Option<u8> {
    remove_other_entry(ctx, now, level, seat.id(), None);
    let size_min = ctx.config.size_min;
    let post = ctx.tree.posts.get_mut(&level)?;
    let nodes = seat.size;
    let haunted = |slot| post.track.is_haunted(slot);
    let slot = post.view.roster.add_but(seat, haunted)?;
    post.children.insert(slot, Child::new(now));
    on_entry_changed(ctx, now, level, slot);
    if let Some(post) = ctx.tree.posts.get_mut(&level) {
        let few = post.view.roster.len() < size_min;
        let first = level == 1 && post.up.is_none() && few;
        if counted && !first {
            post.track.hold(now, slot);
        } else if counted {
            post.track.suspect(now, slot, nodes, DOUBLE_JOINED);
        }
    }
    Some(slot)
}

/// Removes any other entry of `id`. A node appears once per cluster: as itself, or as the agent
/// of one child.
fn remove_other_entry(ctx: &mut Ctx, now: Time, level: u8, id: NodeId, but: Option<u8>) {
    let seats = ctx
        .tree
        .posts
        .get(&level)
        .map(|post| post.view.roster.iter());
    let other = seats
        .into_iter()
        .flatten()
        .find(|(slot, seat)| seat.id() == id && Some(*slot) != but);
    if let Some(slot) = other.map(|(slot, _)| slot) {
        remove_member(ctx, now, level, slot);
    }
}

/// Replaces the entry in `slot`, and notifies the members if it differs.
pub(super) fn replace_entry(ctx: &mut Ctx, now: Time, level: u8, slot: u8, seat: Seat) {
    remove_other_entry(ctx, now, level, seat.id(), Some(slot));
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let old = post.view.roster.get(slot);
    let same = old.is_some_and(|old| {
        let who = |seat: &Seat| (seat.id(), seat.incarnation, seat.child(), seat.marks());
        who(old) == who(&seat)
    });
    post.view.roster.put(slot, seat);
    let child = post.children.entry(slot).or_insert_with(|| Child::new(now));
    child.heard = now;
    child.trial = None;
    if !same {
        child.seq = 0;
        on_entry_changed(ctx, now, level, slot);
    }
}

/// Removes a member and notifies the others.
pub(super) fn remove_member(ctx: &mut Ctx, now: Time, level: u8, slot: u8) -> Option<Seat> {
    let post = ctx.tree.posts.get_mut(&level)?;
    let seat = post.view.roster.remove(slot)?;
    post.children.remove(&slot);
    on_entry_changed(ctx, now, level, slot);
    Some(seat)
}

/// Ranks the deputies again and sends the changed entry to all other members.
pub(super) fn on_entry_changed(ctx: &mut Ctx, now: Time, level: u8, slot: u8) {
    let before = ctx
        .tree
        .posts
        .get(&level)
        .map(|post| post.view.deputies.clone());
    role::rank_deputies(ctx, now, level);
    let Some(post) = ctx.tree.posts.get(&level) else {
        return;
    };
    let view = &post.view;
    let moved = Moved {
        tag: view.cluster.tag(),
        slot,
        seat: view.roster.get(slot).cloned(),
        deputies: view.deputies.clone(),
    };
    let newcomer = moved.seat.as_ref().map(Seat::id);
    let members = view.roster.iter().map(|(_, seat)| seat.id());
    let members: Vec<NodeId> = members.filter(|id| Some(*id) != newcomer).collect();
    let renamed = before.as_ref() != Some(&view.deputies);
    for to in members {
        ctx.send(now, to, Message::Moved(moved.clone()));
    }
    if renamed {
        role::on_path_changed(ctx, level);
    }
}

/// Sends the view and the path to the member in `slot`.
pub(super) fn send_welcome(ctx: &mut Ctx, now: Time, level: u8, slot: u8) {
    let Some(welcome) = welcome_for(ctx, level, slot) else {
        return;
    };
    let Some(seat) = welcome.view.roster.get(slot) else {
        return;
    };
    let to = seat.contact.clone();
    ctx.send_to(now, &to, Message::Welcome(welcome));
}

pub(crate) fn welcome_for(ctx: &Ctx, level: u8, slot: u8) -> Option<Welcome> {
    let post = ctx.tree.posts.get(&level)?;
    Some(Welcome {
        view: post.view.clone(),
        slot,
        path: post.path(),
    })
}

pub(crate) fn on_leave(ctx: &mut Ctx, now: Time, from: NodeId, leave: Leave) {
    let slot = leave.slot;
    let known = ctx.tree.role_of_tag(leave.tag);
    let Some(level) = known.or_else(|| ctx.tree.role_of_former_tag(now, leave.tag)) else {
        return;
    };
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let seat = post.view.roster.get(slot);
    if seat.is_some_and(|seat| seat.id() == from) {
        if leave.known {
            post.track.depart(now, slot);
        } else if level > 1 {
            // The child may have joined another tree.
            post.track.lose(now, slot);
        }
        remove_member(ctx, now, level, slot);
    }
}

pub(crate) fn on_get_view(ctx: &mut Ctx, now: Time, from: NodeId, tag: u16) {
    let Some(level) = ctx.tree.role_of_tag(tag) else {
        if !forward_member(ctx, now, from, tag) {
            ctx.send(now, from, Message::Stranger(tag));
        }
        return;
    };
    match ctx.tree.posts[&level].view.roster.find(from) {
        Some(slot) => send_welcome(ctx, now, level, slot),
        None => ctx.send(now, from, Message::Stranger(tag)),
    }
}

pub(crate) fn on_get_path(ctx: &mut Ctx, now: Time, from: NodeId, tag: u16) {
    let post = ctx
        .tree
        .role_of_tag(tag)
        .and_then(|level| ctx.tree.posts.get(&level));
    let answer = match post.filter(|post| post.view.roster.find(from).is_some()) {
        Some(post) => Message::Path((tag, post.path())),
        None => Message::Stranger(tag),
    };
    ctx.send(now, from, answer);
}

/// Answers a member's view digests with a delta.
pub(crate) fn on_view_digest(ctx: &mut Ctx, now: Time, from: NodeId, compare: &Compare) {
    let level = ctx.tree.role_of_tag(compare.tag);
    let post = level.and_then(|level| ctx.tree.posts.get(&level));
    let seated = post.and_then(|post| Some((post, post.view.roster.find(from)?)));
    let answer = match seated {
        Some((post, slot)) => Message::Renewed(Renewed::of(&post.view, slot, post.path(), compare)),
        None => Message::Stranger(compare.tag),
    };
    ctx.send(now, from, answer);
}

/// Sends the current name and epoch to a member that uses an earlier one. Returns false if `to`
/// is not a member.
fn forward_member(ctx: &mut Ctx, now: Time, to: NodeId, tag: u16) -> bool {
    let former = ctx.tree.formers.iter().rfind(|former| {
        let ours =
            ctx.tree.posts.values().any(|post| {
                post.view.cluster == former.cluster && post.view.roster.find(to).is_some()
            });
        former.old.tag() == tag && former.until > now && ours
    });
    let Some(former) = former else {
        return false;
    };
    let fenced = Fenced {
        old: former.old,
        cluster: former.cluster,
        agent: ctx.me.contact.clone(),
    };
    ctx.send(now, to, Message::Fenced(fenced));
    true
}
