//! Heartbeats to the root, and standby sources.
//!
//! Three kinds of nodes send heartbeats, which the root answers:
//!
//! - One of many senders. The root shows it as gone if they stop, and the sender replaces the root
//!   if the answers stop.
//! - A node with a standby source, which takes over if the root has no source or stops answering.
//! - A member whose parent has not passed the sender list on. The root sends it directly.
//!
//! Several standby sources may take over at the same moment. Each is therefore confirmed only after
//! its announcement has stood for [`SETTLE_TIME`]. One that is outranked before waits again.
//!
//! Silence is counted in heartbeats, not in time, so a node that was suspended suspects no other.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{Contact, NodeId, OverlayId, Time};

use super::{Site, senders};
use crate::{
    command::Event,
    config,
    election::Verdict,
    membership::{Membership, Phase, Stage, census},
    timer::Timer,
    wire::Message,
};

/// Time in which the announcement of a rival root arrives: more than a round trip around the Earth.
pub(super) const SETTLE_TIME: Duration = Duration::from_millis(500);
/// Interval between the heartbeats for a standby source.
const STANDBY_INTERVAL: Duration = Duration::from_millis(500);
/// Delay between two senders' attempts to replace a root whose connection closed.
const TURN: Duration = Duration::from_millis(60);
/// Silence after which a connected root counts as lost.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Time in which a root that failed a liveness check can still answer.
pub(super) const LAST_CHANCE: Duration = Duration::from_secs(1);
/// Interval between the heartbeats to a root that is lost, but was not replaced.
const LOST_INTERVAL: Duration = Duration::from_secs(10);

/// Sends the next heartbeat, or at the root counts the missing ones.
pub(super) fn on_timer(site: &mut Site, now: Time, overlay: OverlayId) {
    let root = site.other_root(overlay).map(|it| it.root.clone());
    let Some(membership) = site.memberships.get_mut(overlay) else {
        return;
    };
    let ctx = &mut site.ctx;
    match root.filter(|_| !membership.is_rooted()) {
        Some(root) if membership.has_waiting_standby() || needs_heartbeat(membership) => {
            send_heartbeat(site, now, overlay, &root);
        }
        Some(_) => membership.root_watch.stop_watching(ctx, overlay),
        None => {
            membership.root_watch.stop_watching(ctx, overlay);
            if membership.is_rooted() {
                membership.root.senders.count_interval();
                census::update(membership, ctx, now);
            } else if membership.programs.keeps_frames && !membership.programs.ended.is_empty() {
                // The root may only be restarting, and leaving would drop the kept frames.
                let next = now + census::HEARTBEAT_INTERVAL;
                ctx.timers.set(Timer::Watch(overlay), next);
            } else if membership.phase == Phase::Waiting && membership.is_in_tree() {
                // The root withdrew, and no sender has replaced it.
                site.leave_tree(now, overlay);
                site.leave_if_unneeded(now, overlay);
            }
            review_standbys(site, now, overlay);
        }
    }
}

/// Returns whether a member sends, or depends on the root for the sender list.
fn needs_heartbeat(membership: &Membership) -> bool {
    let parent = membership.edges().parent;
    let lacks_list = parent.is_some_and(|parent| !membership.senders().has_list_from(parent));
    let is_member = membership.admitted_by().is_some() && !membership.is_helper();
    is_member && (membership.has_source() || lacks_list)
}

fn send_heartbeat(site: &mut Site, now: Time, overlay: OverlayId, root: &Contact) {
    let is_dead = site.measurements.is_dead(root.id);
    let (membership, ctx) = site.membership(overlay);
    let standby = membership.has_waiting_standby();
    let interval = if standby {
        STANDBY_INTERVAL
    } else {
        census::HEARTBEAT_INTERVAL
    };
    let can_wait =
        !standby && !membership.has_source() && !membership.root_watch.is_watching(root.id);
    if can_wait && ctx.needs_circuit(root) && !ctx.draws_circuit() {
        ctx.timers.set(Timer::Watch(overlay), now + interval);
        return;
    }

    let silence = interval.saturating_mul(membership.root_watch.watch(ctx, overlay, root));
    let is_connected = ctx.is_connected(root.id);
    if is_connected {
        let is_member = membership.admitted_by().is_some();
        let edition = is_member.then(|| membership.senders().list().edition());
        ctx.send(
            root.id,
            Message::Ask {
                overlay,
                standby,
                edition,
                holder: false,
            },
        );
    }
    let silence_max = match (is_dead, is_connected) {
        (true, _) => LAST_CHANCE,
        (false, true) => SILENCE_MAX,
        (false, false) => config::CLAIM_TIMEOUT,
    };
    let election = ctx.elections.get(overlay);
    let is_silent = silence >= silence_max && !election.has_new_root(now);
    let delay = if is_silent { LOST_INTERVAL } else { interval };
    ctx.timers.set(Timer::Watch(overlay), now + delay);
    if is_silent {
        on_root_silent(site, now, overlay, root.id);
    } else if !is_connected && !election.is_disputed(now, root.id) {
        // A sender replaces the root as soon as the dial fails.
        site.replace_root(now, overlay);
    }
}

/// Brings the next heartbeat forward after the connection to a root closed. The senders' nodes take
/// turns, so that usually only the first one replaces the root.
pub(super) fn on_disconnected(site: &mut Site, now: Time, peer: NodeId) {
    let me = site.ctx.me.id;
    for membership in site.memberships.iter().filter(|it| it.has_source()) {
        if membership.admitted_by().is_some_and(|root| root.id == peer) {
            let senders = census::member_list(membership, &site.ctx)
                .senders
                .into_iter();
            let nodes = senders.map(|it| it.node.id);
            let before: BTreeSet<NodeId> = nodes.filter(|&it| it < me && it != peer).collect();
            let turn = TURN.saturating_mul(u32::try_from(before.len()).unwrap_or(u32::MAX));
            site.ctx
                .timers
                .set_earliest(Timer::Watch(membership.overlay), now + turn);
        }
    }
}

fn on_root_silent(site: &mut Site, now: Time, overlay: OverlayId, root: NodeId) {
    let (membership, ctx) = site.membership(overlay);
    membership.root_watch.lost = Some(root);
    let candidate = membership.candidate(ctx);

    if ctx.elections.of(overlay).on_silence(now, candidate, root) != Verdict::TakeOver {
        ctx.emit(Event::Members { overlay });
    } else if membership.has_source() {
        site.become_root(now, overlay);
    } else {
        take_over(site, now, overlay);
    }
}

/// Handles the root's answer to a heartbeat.
pub(super) fn on_answer(site: &mut Site, now: Time, from: NodeId, overlay: OverlayId, held: bool) {
    let is_root = site
        .other_root(overlay)
        .is_some_and(|it| it.root.id == from);
    let membership = site.memberships.get(overlay);
    let Some(membership) = membership.filter(|it| is_root && it.root_watch.is_watching(from))
    else {
        return;
    };
    if held || membership.is_rooted() {
        return;
    }
    if membership.has_waiting_standby() {
        take_over(site, now, overlay);
    } else {
        site.replace_root(now, overlay);
    }
}

/// Lets the first standby source take over if this node knows that there is no source, and
/// otherwise keeps asking the root.
pub(super) fn review_standbys(site: &mut Site, now: Time, overlay: OverlayId) {
    let has_root = site.other_root(overlay).is_some();
    let Some(membership) = site
        .memberships
        .get_mut(overlay)
        .filter(|it| it.has_waiting_standby())
    else {
        return;
    };
    if membership.is_rooted() {
        if !membership.root.senders.has_live_sender()
            && let Some(att) = membership.programs.standbys.pop_front()
        {
            senders::attach(site, now, overlay, att);
        } else {
            site.ctx
                .timers
                .set_earliest(Timer::Watch(overlay), now + census::HEARTBEAT_INTERVAL);
        }
    } else if has_root {
        site.ctx
            .timers
            .set_earliest(Timer::Watch(overlay), now + STANDBY_INTERVAL);
    } else {
        take_over(site, now, overlay);
    }
}

/// Makes this node the root for its first standby source, which is confirmed later.
fn take_over(site: &mut Site, now: Time, overlay: OverlayId) {
    let (membership, ctx) = site.membership(overlay);
    if let Some(att) = membership.programs.standbys.pop_front() {
        membership.programs.add_sender(ctx, att, Stage::Tentative);
        ctx.timers.set(Timer::Settle(overlay), now + SETTLE_TIME);
        site.become_root(now, overlay);
    }
}

/// Returns an outranked standby source to the front of the queue.
pub(super) fn resume_waiting(site: &mut Site, overlay: OverlayId) {
    let (membership, ctx) = site.membership(overlay);
    ctx.timers.clear(Timer::Settle(overlay));
    for (att, sender) in std::mem::take(&mut membership.programs.senders) {
        membership.stop_source(ctx, sender.id);
        membership.programs.standbys.push_front(att);
    }
}

/// Confirms a standby source and starts the local senders, because no rival root has appeared.
pub(super) fn on_settled(site: &mut Site, now: Time, overlay: OverlayId) {
    let (membership, ctx) = site.membership(overlay);
    membership.configure_mesh(ctx);
    for att in membership
        .programs
        .select(|it| it.stage == Stage::Tentative)
    {
        senders::confirm(site, now, overlay, att);
    }
}
