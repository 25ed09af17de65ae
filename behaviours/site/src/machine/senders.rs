//! Attaching, confirming and detaching local programs that send.
//!
//! The only source of an application makes its node the root. One of many senders is declared to
//! the root in a join, and is confirmed once the root has found space for it in the sender list.

use std::time::Duration;

use opus_apps::PermitRole;
use opus_apps::{AppKind, Spec};
use opus_core::{OverlayId, Time};
use opus_model::Class;

use super::{Site, claims};
use crate::{
    command::{Ending, Event, Refusal},
    membership::{Phase, Stage, census},
    timer::Timer,
    wire::SENDERS_MAX,
};

/// Time after which a sender is confirmed without the root's answer. The root may have crashed, and
/// replacing it takes longer than a program should wait for its reply.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// A receiver stays for this long after the last request for a piece. The fastest lines finish
/// first, and the slower members need them most.
const SERVED_AFTER: Duration = Duration::from_secs(3);

/// Attaches an admitted source or peer.
pub(super) fn attach(site: &mut Site, now: Time, overlay: OverlayId, att: u32) {
    let other_root = site.other_root(overlay).map(|it| it.root.clone());
    let is_service = site
        .spec(overlay)
        .is_some_and(|it| it.kind == AppKind::Service);
    let (membership, ctx) = site.membership(overlay);
    let is_rooted = membership.is_rooted();
    if let Some(root) = &other_root
        && !is_rooted
        && !ctx.directory.has_many_senders(overlay)
    {
        membership.programs.claimant = Some(att);
        site.start_claim(now, overlay, root);
        return;
    }
    membership.programs.add_sender(ctx, att, Stage::Pending);
    if is_rooted {
        resume_root(site, now, overlay);
    } else if other_root.is_none() {
        site.become_root(now, overlay);
    } else {
        ctx.timers
            .set_earliest(Timer::Confirm(overlay), now + CONFIRM_TIMEOUT);
        if is_service {
            confirm(site, now, overlay, att);
        }
        // With `sender_copies`, the node must give up its children before it sends.
        if site.spec(overlay).and_then(Spec::sender_copies).is_some() {
            site.divide_uplink();
        }
        site.rejoin(now, overlay);
    }
}

/// Starts a new sender at a node that is the root already.
fn resume_root(site: &mut Site, now: Time, overlay: OverlayId) {
    let (membership, ctx) = site.membership(overlay);
    ctx.timers.clear(Timer::Drain(overlay));
    if let Phase::Rooted { draining, .. } = &mut membership.phase {
        *draining = false;
    }
    membership.start_source(ctx);
    answer_at_root(site, now, overlay);
}

/// At the root: lists the local senders, and confirms or refuses those that are pending.
pub(super) fn answer_at_root(site: &mut Site, now: Time, overlay: OverlayId) {
    let is_service = site
        .spec(overlay)
        .is_some_and(|it| it.kind == AppKind::Service);
    let (membership, ctx) = site.membership(overlay);
    census::update(membership, ctx, now);
    let table = &membership.root.senders;
    let refused = membership
        .programs
        .select(|it| !is_service && !table.has_accepted(it.id));
    answer(site, now, overlay, &refused);
}

/// Refuses the senders for which the sender list has no space, and confirms the other pending ones.
/// The membership may end.
pub(super) fn answer(site: &mut Site, now: Time, overlay: OverlayId, refused: &[u32]) {
    let programs = &site.memberships.existing(overlay).programs;
    let pending = programs.select(|it| it.stage == Stage::Pending);
    site.ctx.timers.clear(Timer::Confirm(overlay));
    for &att in pending.iter().filter(|att| !refused.contains(att)) {
        confirm(site, now, overlay, att);
    }
    for &att in refused {
        if let Some(attachment) = site.ctx.attachments.get(att)
            && pending.contains(&att)
        {
            let reason = Refusal::Senders(attachment.app.to_string());
            site.refuse_attachment(now, att, reason);
        } else {
            site.end_attachment(now, att, Ending::Senders);
        }
    }
}

/// Replies to a sender, before it sends or receives any frame.
pub(super) fn confirm(site: &mut Site, now: Time, overlay: OverlayId, att: u32) {
    let programs = &mut site.memberships.existing(overlay).programs;
    let Some(sender) = programs.senders.get_mut(&att) else {
        return;
    };
    sender.stage = Stage::Confirmed;
    let (id, receives) = (sender.id, sender.program.receives);
    if programs.confirmed().count() == 1 {
        let (membership, ctx) = site.membership(overlay);
        membership.sealing(ctx).retire_shared_key(ctx);
    }
    site.confirm_attachment(att, overlay, id);
    let (membership, ctx) = site.membership(overlay);
    if receives {
        membership.add_sink(ctx, now, att);
    }
    membership.configure_mesh(ctx);
    ctx.emit(Event::Members { overlay });
}

/// Removes a source or peer, whether it sends already or still waits.
pub(super) fn detach(site: &mut Site, now: Time, overlay: OverlayId, att: u32) {
    let (membership, ctx) = site.membership(overlay);
    let programs = &mut membership.programs;
    programs.standbys.retain(|&it| it != att);
    if programs.claimant.take_if(|it| *it == att).is_some() {
        claims::end(ctx, overlay);
    }
    let Some(sender) = programs.senders.remove(&att) else {
        return;
    };
    let is_kept = ctx
        .directory
        .spec(overlay)
        .is_some_and(Spec::is_reliable_group);
    if is_kept && sender.stage == Stage::Confirmed {
        programs.ended.insert(sender.program.index);
        if programs.ended.len() > SENDERS_MAX {
            programs.ended.pop_first();
        }
    }
    membership.stop_source(ctx, sender.id);
    ctx.emit(Event::Members { overlay });
    if !membership.has_source() {
        let has_sent = sender.stage == Stage::Confirmed;
        start_draining(site, now, overlay, has_sent);
        site.router().deregister(now, overlay);
    }
}

/// Keeps this node in the overlay after its programs, because a receiver still fetches a file.
pub(super) fn on_file_requested(site: &mut Site, now: Time, overlay: OverlayId) {
    // A permit to stay ends with its program.
    let is_admitted = (site.spec(overlay))
        .is_some_and(|spec| spec.admits(site.ctx.me.id, PermitRole::Receive, site.roster()));
    let Some(membership) = site.memberships.get_mut(overlay) else {
        return;
    };

    if membership.is_rooted() {
        prolong_draining(site, now, overlay);
    } else if is_admitted && membership.programs.needs_tree() && !site.ctx.draining {
        membership.programs.serves_file = true;
        site.ctx
            .timers
            .set(Timer::Served(overlay), now + SERVED_AFTER);
    }
}

/// Lets a node go that has stayed only to serve a file.
pub(super) fn on_served(site: &mut Site, now: Time, overlay: OverlayId) {
    site.if_member(overlay, |membership, _| {
        membership.programs.serves_file = false;
    });
    site.leave_if_unneeded(now, overlay);
}

/// Keeps a draining root for another `keep_s`.
fn prolong_draining(site: &mut Site, now: Time, overlay: OverlayId) {
    let until = now + site.spec(overlay).map_or(Duration::ZERO, census::keep_time);
    let timers = &mut site.ctx.timers;
    if timers
        .get(Timer::Drain(overlay))
        .is_some_and(|due| due < until)
    {
        timers.set(Timer::Drain(overlay), until);
    }
}

/// Keeps this node in the overlay after its last sender, until the frames are no longer needed.
fn start_draining(site: &mut Site, now: Time, overlay: OverlayId, has_sent: bool) {
    let spec = site.spec(overlay);
    let keep = spec.map_or(Duration::ZERO, census::keep_time);
    let drain_ms = spec.map_or(0, |spec| spec.sla.drain_ms).max(1);
    let serves_as_member = spec.is_some_and(serves_kept_frames);
    let is_complete = spec.map(Spec::class) == Some(Class::Complete);
    let (membership, ctx) = site.membership(overlay);
    claims::end(ctx, overlay);
    ctx.timers.clear(Timer::Settle(overlay));
    if let Phase::Rooted { draining, .. } = &mut membership.phase {
        *draining = true;
        let drain = keep.max(Duration::from_millis(drain_ms.into()));
        ctx.timers.set(Timer::Drain(overlay), now + drain);
        if is_complete && has_sent {
            membership.root.handover.on_source_ended(now);
        }
    } else if (has_sent && serves_as_member) || membership.programs.keeps_frames {
        ctx.timers.set(Timer::Drain(overlay), now + keep);
    }
    membership.programs.keeps_frames |= has_sent && serves_as_member && membership.is_in_tree();
}

/// Returns whether a node supplies the frames of its ended senders even if another one is the root.
fn serves_kept_frames(spec: &Spec) -> bool {
    if spec.has_many_senders() {
        return !census::keep_time(spec).is_zero();
    }
    // A unicast tree has room for only one member.
    let is_kept = spec
        .delivery
        .is_some_and(|it| it.keep_kib > 0 && it.keep_s > 0);
    is_kept && spec.kind == AppKind::Multicast && spec.class() == Class::Complete
}
