//! Changes of an agent's roster, and replies to members that ask for it.

use opus_core::{NodeId, Time};

use super::role;
use crate::{
    Message,
    cluster::MemberEntry,
    collector::DOUBLE_JOINED,
    ctx::Ctx,
    tree::role::{MemberState, Renewal},
    wire::{EntryUpdate, Fenced, Leave, ViewDelta, ViewDigest, Welcome},
};

/// Adds a member and notifies the others; the caller notifies the new member. If `counted`, its
/// previous cluster may still count its nodes. They then count as missing for a while, which
/// does not widen the bounds. The first nodes of a tree count immediately, as possible
/// duplicates.
pub(super) fn add_member(
    ctx: &mut Ctx,
    now: Time,
    level: u8,
    entry: MemberEntry,
    counted: bool,
) -> Option<u8> {
    remove_other_entry(ctx, now, level, entry.id(), None);
    let size_min = ctx.config.size_min;
    let role = ctx.tree.roles.get_mut(&level)?;
    let nodes = entry.size;
    let is_reserved = |slot| role.collector.is_absorbed(slot);
    let slot = role.view.roster.add_sparing(entry, is_reserved)?;
    role.children.insert(slot, MemberState::new(now));
    on_entry_changed(ctx, now, level, slot);
    if let Some(role) = ctx.tree.roles.get_mut(&level) {
        let few = role.view.roster.len() < size_min;
        let first = level == 1 && role.up.is_none() && few;
        if counted && !first {
            role.collector.hold(now, slot);
        } else if counted {
            role.collector.suspect(now, slot, nodes, DOUBLE_JOINED);
        }
    }
    Some(slot)
}

/// Removes any other entry of `id`. A node appears once per cluster: as itself, or as the agent
/// of one child.
fn remove_other_entry(ctx: &mut Ctx, now: Time, level: u8, id: NodeId, but: Option<u8>) {
    let entries = ctx
        .tree
        .roles
        .get(&level)
        .map(|role| role.view.roster.iter());
    let other = entries
        .into_iter()
        .flatten()
        .find(|(slot, entry)| entry.id() == id && Some(*slot) != but);
    if let Some(slot) = other.map(|(slot, _)| slot) {
        remove_member(ctx, now, level, slot);
    }
}

/// Replaces the entry in `slot`, and notifies the members if it differs.
pub(super) fn replace_entry(ctx: &mut Ctx, now: Time, level: u8, slot: u8, entry: MemberEntry) {
    remove_other_entry(ctx, now, level, entry.id(), Some(slot));
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let old = role.view.roster.get(slot);
    let same = old.is_some_and(|old| {
        let who =
            |entry: &MemberEntry| (entry.id(), entry.incarnation, entry.child(), entry.flags());
        who(old) == who(&entry)
    });
    role.view.roster.put(slot, entry);
    let new = || MemberState::new(now);
    let Some(child) = role.children.get_or_insert_with(slot, new) else {
        return;
    };
    child.last_received = now;
    child.lease.renew(now, Renewal::Direct);
    if !same {
        child.seq = 0;
        on_entry_changed(ctx, now, level, slot);
    }
}

/// Removes a member and notifies the others.
pub(super) fn remove_member(ctx: &mut Ctx, now: Time, level: u8, slot: u8) -> Option<MemberEntry> {
    let role = ctx.tree.roles.get_mut(&level)?;
    let entry = role.view.roster.remove(slot)?;
    role.children.remove(slot);
    on_entry_changed(ctx, now, level, slot);
    Some(entry)
}

/// Ranks the deputies again and sends the changed entry to all other members.
pub(super) fn on_entry_changed(ctx: &mut Ctx, now: Time, level: u8, slot: u8) {
    let before = ctx
        .tree
        .roles
        .get(&level)
        .map(|role| role.view.deputies.clone());
    role::rank_deputies(ctx, now, level);
    let Some(role) = ctx.tree.roles.get(&level) else {
        return;
    };
    let view = &role.view;
    let update = EntryUpdate {
        tag: view.cluster.tag(),
        slot,
        entry: view.roster.get(slot).cloned(),
        deputies: view.deputies.clone(),
    };
    let newcomer = update.entry.as_ref().map(MemberEntry::id);
    let members = view.roster.iter().map(|(_, entry)| entry.id());
    let members: Vec<NodeId> = members.filter(|id| Some(*id) != newcomer).collect();
    let renamed = before.as_ref() != Some(&view.deputies);
    for to in members {
        ctx.send(now, to, Message::EntryUpdate(update.clone()));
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
    let Some(entry) = welcome.view.roster.get(slot) else {
        return;
    };
    let to = entry.contact.clone();
    ctx.send_to(now, &to, Message::Welcome(welcome));
}

pub(crate) fn welcome_for(ctx: &Ctx, level: u8, slot: u8) -> Option<Welcome> {
    let role = ctx.tree.roles.get(&level)?;
    Some(Welcome {
        view: role.view.clone(),
        slot,
        path: role.path(),
    })
}

pub(crate) fn on_leave(ctx: &mut Ctx, now: Time, from: NodeId, leave: Leave) {
    let slot = leave.slot;
    let known = ctx.tree.role_of_tag(leave.tag, from);
    let Some(level) = known.or_else(|| ctx.tree.role_of_former_tag(now, leave.tag)) else {
        return;
    };
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let entry = role.view.roster.get(slot);
    if entry.is_some_and(|entry| entry.id() == from) {
        if leave.known {
            role.collector.depart(now, slot);
        } else if level > 1 {
            // The child may have joined another tree.
            role.collector.lose(now, slot);
        }
        remove_member(ctx, now, level, slot);
    }
}

pub(crate) fn on_get_view(ctx: &mut Ctx, now: Time, from: NodeId, tag: u16) {
    let Some(level) = ctx.tree.role_of_tag(tag, from) else {
        if !forward_member(ctx, now, from, tag) {
            ctx.send(now, from, Message::NotMember(tag));
        }
        return;
    };
    match ctx.tree.roles[&level].view.roster.find(from) {
        Some(slot) => send_welcome(ctx, now, level, slot),
        None => ctx.send(now, from, Message::NotMember(tag)),
    }
}

pub(crate) fn on_get_path(ctx: &mut Ctx, now: Time, from: NodeId, tag: u16) {
    let role = ctx
        .tree
        .role_of_tag(tag, from)
        .and_then(|level| ctx.tree.roles.get(&level));
    let answer = match role.filter(|role| role.view.roster.find(from).is_some()) {
        Some(role) => Message::Path((tag, role.path())),
        None => Message::NotMember(tag),
    };
    ctx.send(now, from, answer);
}

/// Answers a member's view digests with a delta.
pub(crate) fn on_view_digest(ctx: &mut Ctx, now: Time, from: NodeId, digest: &ViewDigest) {
    let level = ctx.tree.role_of_tag(digest.tag, from);
    let role = level.and_then(|level| ctx.tree.roles.get(&level));
    let occupied = role.and_then(|role| Some((role, role.view.roster.find(from)?)));
    let answer = match occupied {
        Some((role, slot)) => {
            Message::ViewDelta(ViewDelta::of(&role.view, slot, role.path(), digest))
        }
        None => Message::NotMember(digest.tag),
    };
    ctx.send(now, from, answer);
}

/// Sends the current name and epoch to a member that uses an earlier one. Returns false if `to`
/// is not a member.
pub(super) fn forward_member(ctx: &mut Ctx, now: Time, to: NodeId, tag: u16) -> bool {
    let forwarding = ctx.tree.forwardings.iter().rfind(|forwarding| {
        let ours = ctx.tree.roles.values().any(|role| {
            role.view.cluster == forwarding.cluster && role.view.roster.find(to).is_some()
        });
        forwarding.old.tag() == tag && forwarding.until > now && ours
    });
    let Some(forwarding) = forwarding else {
        return false;
    };
    let fenced = Fenced {
        old: forwarding.old,
        cluster: forwarding.cluster,
        agent: ctx.me.contact.clone(),
    };
    ctx.send(now, to, Message::Fenced(fenced));
    true
}
