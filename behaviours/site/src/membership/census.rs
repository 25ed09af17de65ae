//! Creation and distribution of the sender list, and the members that local programs see.

use std::{collections::BTreeMap, time::Duration};

use opus_apps::Spec;
use opus_core::{Contact, NodeId, OverlayId, Time, Wire, codec};
use opus_model::Class;

use super::{Membership, Phase, SenderList, sealing};
use crate::{
    command::Event,
    ctx::Ctx,
    root::{Declared, SenderTable},
    timer::Timer,
    view::{MemberList, SenderView},
    wire::{Census, MemberState, Message, Role, SenderRow},
};

/// Interval between a member's heartbeats to the root.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Upper bound for the encoding of a permit.
const PERMIT_BYTES: usize = 128;
/// Time for which changes in the number of sinks are batched.
const COUNT_DELAY: Duration = Duration::from_secs(1);
/// Minimum time for which complete frames are kept, so that the waiting sinks can join.
const KEEP_MIN: Duration = Duration::from_secs(5);
/// Minimum time for which the frames of an ended sender are still carried.
const LINGER_MIN: Duration = Duration::from_secs(2);

/// At the root: schedules a new count of the sinks, and updates the senders after a member changed.
pub(super) fn on_member_change(membership: &mut Membership, ctx: &mut Ctx, now: Time) {
    let overlay = membership.overlay;
    ctx.timers
        .set_earliest(Timer::Census(overlay), now + COUNT_DELAY);
    if ctx.directory.has_many_senders(overlay) {
        let sinks = membership.senders.census().map_or(0, |it| it.sinks);
        publish(membership, ctx, now, sinks);
    }
}

/// At the root: rebuilds the sender list and its census, and distributes them if they changed.
pub(crate) fn update(membership: &mut Membership, ctx: &mut Ctx, now: Time) {
    let others = membership
        .root
        .roster
        .iter()
        .filter(|(id, _)| *id != ctx.me.id);
    let others = others
        .filter(|(_, it)| it.has_joined && it.programs.listens)
        .count();
    let sinks = others + usize::from(membership.programs.listens());
    publish(
        membership,
        ctx,
        now,
        u32::try_from(sinks).unwrap_or(u32::MAX),
    );
}

fn publish(membership: &mut Membership, ctx: &mut Ctx, now: Time, sinks: u32) {
    let (&Phase::Rooted { epoch, .. }, overlay) = (&membership.phase, membership.overlay) else {
        return;
    };
    let (me, declared) = (ctx.me.id, declared(membership, ctx));
    if declared.iter().any(|it| it.has_heartbeat) || membership.root.senders.has_inherited() {
        ctx.timers
            .set_earliest(Timer::Watch(overlay), now + HEARTBEAT_INTERVAL);
    }
    let linger = ctx.directory.spec(overlay).map_or(LINGER_MIN, linger);
    let root = &mut membership.root;
    let has_joined = |node| node == me || root.roster.contains(node);
    root.senders.update(now, declared, linger, has_joined);
    membership.senders.is_successor = root.senders.has_inherited();
    let census = Census::fitted(root.senders.rows(), sinks);
    let two_copies = root.second_copy().is_some();
    match membership
        .senders
        .publish(now, (me, epoch), census, two_copies)
    {
        Ok(true) => distribute(membership, ctx),
        Ok(false) => {}
        Err(later) => ctx.timers.set_earliest(Timer::Census(overlay), later),
    }
}

/// Returns the root's own senders, followed by those of its members.
fn declared(membership: &Membership, ctx: &Ctx) -> Vec<Declared> {
    let declare = |node: &Contact, program, state, has_heartbeat| {
        let row = SenderRow {
            node: node.clone(),
            program,
            state,
        };
        Declared { row, has_heartbeat }
    };
    let own = membership.programs.senders.values();
    let own = own.map(|it| declare(&ctx.me, it.program.clone(), MemberState::Joined, false));
    let mut declared: Vec<Declared> = own.collect();
    if !ctx.directory.has_many_senders(membership.overlay) {
        return declared;
    }
    let is_permitted = |id| id != ctx.me.id && ctx.may_send(membership.overlay, id);
    let senders = membership
        .root
        .roster
        .iter()
        .filter(|(_, it)| it.role == Role::Source);
    for (_, member) in senders.filter(|(id, _)| is_permitted(*id)) {
        let state = if member.has_joined {
            MemberState::Joined
        } else {
            MemberState::Joining
        };
        let programs = member.programs.senders.iter().cloned();
        declared.extend(programs.map(|program| declare(&member.contact, program, state, true)));
    }
    declared
}

/// Returns the time for which a node keeps the frames of a local sender that has ended, for late
/// and returning receivers.
pub(crate) fn keep_time(spec: &Spec) -> Duration {
    let kept = spec.delivery.filter(|it| it.keep_kib > 0);
    let keep = kept.map_or(Duration::ZERO, |it| it.keep_for());
    match spec.class() {
        Class::Complete => keep
            .max(KEEP_MIN)
            .max(Duration::from_millis(spec.sla.drain_ms.into())),
        Class::Timed { .. } => keep,
    }
}

/// Returns the time for which an ended sender stays in the sender list.
fn linger(spec: &Spec) -> Duration {
    let in_flight = match spec.class() {
        Class::Timed { deadline } => deadline,
        Class::Complete => Duration::ZERO,
    };
    keep_time(spec).max(in_flight).max(LINGER_MIN)
}

/// Handles a sender list, which is accepted only from the parent and the root.
pub(crate) fn on_list(
    membership: &mut Membership,
    ctx: &mut Ctx,
    now: Time,
    from: NodeId,
    list: SenderList,
) {
    let Some(root) = membership
        .current_root(ctx.me.id)
        .filter(|_| !membership.is_rooted())
    else {
        return;
    };
    if membership.edges.parent == Some(from) {
        membership.senders.note_parent(from);
        ctx.timers
            .set_earliest(Timer::Watch(membership.overlay), now + HEARTBEAT_INTERVAL);
    } else if from != root.0 {
        return;
    }
    // The descendants learned of the loss from this node, and learn of its end in the same way.
    let is_back = list.is_from(root) && membership.root_watch.lost.take().is_some();
    if membership.senders.offer(now, root, list) || is_back {
        distribute(membership, ctx);
    }
}

/// Passes the sender list to the relay, the children and the local programs.
pub(crate) fn distribute(membership: &mut Membership, ctx: &mut Ctx) {
    membership.configure_mesh(ctx);
    membership.prefetch_keys(ctx);
    for &child in &membership.edges.children {
        send(membership, ctx, child);
    }
    ctx.emit(Event::Members {
        overlay: membership.overlay,
    });
}

/// Sends the sender list to `peer`, unless this node has none or has lost the root.
pub(crate) fn send(membership: &Membership, ctx: &mut Ctx, peer: NodeId) {
    let list = membership.senders.list();
    if list.edition().number > 0 && membership.root_watch.lost.is_none() {
        let mut message = list.to_message(membership.overlay);
        add_permits(membership, ctx, &mut message);
        ctx.send(peer, message);
    }
}

/// Adds the senders' permits to a list, as far as they fit. The receiver requests the others.
fn add_permits(membership: &Membership, ctx: &Ctx, message: &mut Message) {
    let rows = membership.senders.census().map_or(&[][..], |it| &it.rows);
    let nodes = rows.iter().map(|row| row.node.id);
    let mut known = ctx
        .access
        .sending_permits(&ctx.directory, membership.overlay, nodes)
        .peekable();
    if known.peek().is_none() {
        return;
    }
    let free = Message::LIMITS
        .bytes
        .saturating_sub(codec::encode(message).len() + PERMIT_BYTES);
    if let Message::Senders { permits, .. } = message {
        permits.extend(known.take(free / PERMIT_BYTES));
    }
}

/// Prepares a member to become the root. With many senders, it takes over the sender list and
/// returns the tag key, so that the other senders can continue.
pub(crate) fn inherit(membership: &mut Membership, ctx: &Ctx, now: Time) -> Option<[u8; 32]> {
    membership.root.senders = SenderTable::default();
    let key = membership
        .key()
        .filter(|_| ctx.directory.has_many_senders(membership.overlay))?;
    let mut rows = membership.senders.rows();
    // A former root that is alive rejoins like the other senders.
    let withdrawn = ctx.directory.root(membership.overlay).filter(|it| it.gone);
    let gone = withdrawn
        .map(|it| it.root.id)
        .or(membership.root_watch.lost);
    for row in rows.iter_mut().filter(|it| Some(it.node.id) == gone) {
        row.state = MemberState::Gone;
    }
    membership.root.senders = SenderTable::inherit(now, rows);
    Some(key)
}

/// Returns the members as local programs see them.
pub(crate) fn member_list(membership: &Membership, ctx: &Ctx) -> MemberList {
    let (me, senders) = (ctx.me.id, &membership.senders);
    let root = membership.current_root(me);
    let lost = membership
        .root_watch
        .lost
        .filter(|&lost| root.is_some_and(|it| it.0 == lost));
    let synced = root.is_none_or(|root| senders.list().is_from(root));
    // This node knows its own programs better than the root's last list does.
    let is_shown = |row: &SenderRow| {
        row.state != MemberState::Gone
            && row.node.id != me
            && Some(row.node.id) != lost
            && ctx.may_send(membership.overlay, row.node.id)
    };
    let state = if membership.is_rooted() || membership.edges.parent.is_some() {
        MemberState::Joined
    } else {
        MemberState::Joining
    };
    let own = membership.programs.confirmed();
    let own = own.map(|it| SenderRow {
        node: ctx.me.clone(),
        program: it.program.clone(),
        state,
    });
    let rows = senders.rows().into_iter().filter(is_shown).chain(own);
    let views = rows.map(|row| view(ctx, membership.overlay, row));
    let by_id: BTreeMap<NodeId, SenderView> = views.map(|view| (view.id, view)).collect();
    MemberList {
        senders: by_id.into_values().collect(),
        sinks: senders.census().map(|it| it.sinks),
        synced: synced || lost.is_some(),
    }
}

fn view(ctx: &Ctx, overlay: OverlayId, row: SenderRow) -> SenderView {
    SenderView {
        is_in_audience: sealing::may_read(ctx, overlay, row.node.id),
        id: row.id(),
        role: if row.program.receives {
            Role::Peer
        } else {
            Role::Source
        },
        node: row.node,
        name: row.program.name,
        state: row.state,
    }
}
