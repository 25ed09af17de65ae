//! Splitting an oversized cluster by its members' delays to two poles.
//!
//! The parent grants the agent's next epoch and adds the new sibling in one step (`Reshape`).
//! Members move only after that.

use std::collections::BTreeMap;

use opus_core::{ClusterRef, Contact, LEVELS_MAX, NodeId, Time, pack::Few};
use opus_model::OptionalPosition;

use super::{fitness, role, roster, transfer};
use crate::{
    Message,
    cluster::{EntryStatus, MemberEntry, Roster, View},
    config,
    ctx::Ctx,
    decide,
    label::{self, MemberFlags},
    membership::relocation::Relocation,
    requests::{MeasurementPurpose, Requests},
    timer::Timer,
    tree::{
        FORWARDING_LIFETIME, Forwarding,
        membership::Membership,
        role::{EpochRequest, Phase},
    },
    wire::{SplitDelays, SplitProbe, Welcome},
};

/// Percentage of the members whose measurements a split waits for. Joining nodes wait for the
/// split, and coordinates locate the remaining members well enough.
const ANSWERED_PERCENT: usize = 80;

/// Asks the members for their delay to two poles.
pub(super) fn begin_split(ctx: &mut Ctx, now: Time, level: u8) {
    let wait = config::CHANGE_TIMEOUT / 2;
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let roster = &role.view.roster;
    let Some((one, other)) = decide::poles(roster) else {
        return;
    };
    let contact = |slot| {
        roster
            .get(slot)
            .map(|entry: &MemberEntry| entry.contact.clone())
    };
    let (Some(one_is), Some(other_is)) = (contact(one), contact(other)) else {
        return;
    };
    let poles = SplitProbe {
        tag: role.view.cluster.tag(),
        one: one_is,
        other: other_is,
    };
    let members: Vec<Contact> = roster
        .iter()
        .map(|(_, entry)| entry.contact.clone())
        .collect();
    role.phase = Phase::Measuring {
        poles: (one, other),
        sides: BTreeMap::new(),
    };
    ctx.timers.set(Timer::Change(level), now + wait);
    for to in members {
        ctx.send_to(now, &to, Message::SplitProbe(poles.clone()));
    }
}

pub(crate) fn on_split_probe(
    ctx: &mut Ctx,
    requests: &mut Requests,
    now: Time,
    from: NodeId,
    poles: SplitProbe,
) {
    let Some(level) = ctx.tree.level_of_tag(poles.tag, from) else {
        return;
    };
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    membership.on_agent_message(now);
    let slot = membership.slot;
    let me = ctx.id();
    let purpose = MeasurementPurpose::SplitProbe {
        agent: from,
        tag: poles.tag,
        slot,
        one: poles.one.id,
        other: poles.other.id,
    };
    let mut targets = vec![poles.one, poles.other];
    targets.retain(|target| target.id != me);
    requests.measure(ctx, now, targets, purpose);
}

pub(crate) fn on_split_delays(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    from: NodeId,
    answer: &SplitDelays,
) {
    let Some(level) = ctx.tree.role_of_tag(answer.tag, from) else {
        return;
    };
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let entry = role.view.roster.get(answer.slot);
    let members = role.view.roster.len();
    let Phase::Measuring { sides, .. } = &mut role.phase else {
        return;
    };
    if entry.is_some_and(|entry| entry.id() == from) {
        sides.insert(answer.slot, (answer.one_us, answer.other_us));
    }
    if sides.len() * 100 >= members * ANSWERED_PERCENT {
        divide(ctx, relocation, now, level);
    }
}

/// Selects the departing members and asks the parent for a sibling.
pub(super) fn divide(ctx: &mut Ctx, relocation: &mut Relocation, now: Time, level: u8) {
    let (me, size_min) = (ctx.id(), ctx.config.size_min);
    let Some(role) = ctx.tree.roles.get(&level) else {
        return;
    };
    let Phase::Measuring { poles, sides } = &role.phase else {
        return;
    };
    // The second fit member may have left while the members measured.
    if !fitness::may_split(ctx, level) {
        role::abort_change(ctx, now, level);
        return;
    }

    let roster = &role.view.roster;
    let away = fitness::homes_to_split_off(ctx, level)
        .unwrap_or_else(|| leaving(roster, *poles, sides, size_min, me, ctx.me.place));
    split_off(ctx, relocation, now, level, away);
}

/// Asks the parent for a new sibling with the members in `away`.
pub(super) fn split_off(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    level: u8,
    away: Vec<u8>,
) {
    let me = ctx.id();
    let size_min = ctx.config.size_min;
    let name = ctx.new_name();
    let (roles, barred) = (&mut ctx.tree.roles, &ctx.barred);
    let Some(role) = roles.get_mut(&level) else {
        return;
    };
    let side: Roster = entries_of(&role.view.roster, &away);
    let may = |entry: &MemberEntry| entry.id() != me && !barred.contains(entry.id());
    let ranked = decide::rank(&side, config::PROVEN_UPTIME, may);
    let first = ranked.first().and_then(|&slot| side.get(slot));
    let Some(agent) = first.cloned() else {
        role::abort_change(ctx, now, level);
        return;
    };
    let label = label::owner(&side, size_min).filter(|_| level == 1);
    let below = side.iter().all(|(_, entry)| entry.flags().closed);
    let flags = MemberFlags {
        label,
        closed: label.is_some() || level > 1 && below,
        ..agent.flags()
    };
    let sibling = MemberEntry {
        status: EntryStatus::of(flags, Some(name)).after(agent.status.up_s),
        size: side.size(),
        place: decide::centre(side.iter().map(|(_, entry)| entry.place)),
        ..agent
    };
    role.phase = Phase::AwaitingEpoch(EpochRequest::Split { away, sibling });
    role.paused_until = now + config::CHANGE_TIMEOUT;
    if role.up.is_none() && !ctx.tree.searches.contains_key(&(level + 1)) {
        split_root(ctx, relocation, now, level);
    } else {
        role::ask_parent(ctx, now, level);
    }
}

/// Splits the root by creating a new root above both halves.
fn split_root(ctx: &mut Ctx, relocation: &mut Relocation, now: Time, level: u8) {
    let above = level + 1;
    if above > LEVELS_MAX {
        role::abort_change(ctx, now, level);
        return;
    }
    let root = ctx.new_name();
    let Some(mut own_half) = ctx.entry_of_role(now, level) else {
        return;
    };
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let Phase::AwaitingEpoch(EpochRequest::Split { sibling, .. }) = &role.phase else {
        return;
    };
    let next = role.view.cluster.next();
    let lost = role.former_tree_size;
    own_half.set_child(next);
    own_half.size = own_half.size.saturating_sub(sibling.size);
    let roster: Roster = [(0, own_half), (1, sibling.clone())].into_iter().collect();
    let view = View {
        cluster: root,
        level: above,
        agent: ctx.me.contact.clone(),
        deputies: Few(Vec::new()),
        roster,
    };
    role::start(ctx, relocation, now, view, None);
    if let Some(role) = ctx.tree.roles.get_mut(&above) {
        // A partition of a larger tree remains one.
        role.former_tree_size = lost;
        for child in role.children.values_mut() {
            child.named_here = true;
        }
    }
    if let Some(welcome) = roster::welcome_for(ctx, above, 0)
        && let Some(role) = ctx.tree.roles.get_mut(&level)
    {
        role.up = Some(Membership::new(now, welcome, ctx.me.contact.id));
    }
    finish_split(ctx, relocation, now, level, next, 1);
}

/// Transfers the departing members to the sibling's agent, and announces the next epoch to the
/// others.
pub(super) fn finish_split(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    level: u8,
    next: ClusterRef,
    at: u8,
) {
    let Some(role) = ctx.tree.roles.get(&level) else {
        return;
    };
    let Phase::AwaitingEpoch(EpochRequest::Split { away, sibling }) = &role.phase else {
        return;
    };
    let (away, sibling) = (away.clone(), sibling.clone());
    let Some(cluster) = sibling.child() else {
        return;
    };
    let up = role.up.as_ref().map(|up| {
        let mut view = up.view.clone();
        view.roster.put(at, sibling.clone());
        Welcome {
            view,
            slot: at,
            path: up.path.clone(),
        }
    });
    let leaving = entries_of(&role.view.roster, &away);
    let successor = (cluster, &sibling.contact);
    // Missing nodes without a slot stay with this half.
    let transfer = transfer::build_transfer(ctx, now, level, successor, leaving, up, (0, 0));
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    for slot in &away {
        role.view.roster.remove(*slot);
        role.children.remove(*slot);
    }
    ctx.tree.forwardings.push(Forwarding {
        old: role.view.cluster,
        cluster,
        agent: sibling.contact,
        slots: Some(away),
        until: now + FORWARDING_LIFETIME,
    });
    if let Some(transfer) = transfer {
        transfer::send_transfer(ctx, relocation, now, transfer);
    }
    role::rename(ctx, now, level, next);
}

fn entries_of(roster: &Roster, slots: &[u8]) -> Roster {
    let entry = |&slot| Some((slot, roster.get(slot)?.clone()));
    slots.iter().filter_map(entry).collect()
}

/// Returns the departing half: the one without the agent or, if the agent is not a member, the one
/// farther from it.
fn leaving(
    roster: &Roster,
    (one, other): (u8, u8),
    sides: &BTreeMap<u8, (u32, u32)>,
    size_min: usize,
    agent: NodeId,
    place: OptionalPosition,
) -> Vec<u8> {
    let estimate = |entry: &MemberEntry, pole: u8| {
        let pole = roster.get(pole).map_or_default(|pole| pole.place);
        entry.place.estimate_us(pole)
    };
    let measured = roster.iter().map(|(slot, entry)| {
        let (one_us, other_us) = sides
            .get(&slot)
            .copied()
            .unwrap_or_else(|| (estimate(entry, one), estimate(entry, other)));
        (slot, one_us, other_us)
    });
    let label = |slot: u8| roster.get(slot).and_then(|entry| entry.flags().label);
    let to_other = decide::cut(measured.collect(), label, size_min);
    let stays_at_other = if let Some(slot) = roster.find(agent) {
        to_other.contains(&slot)
    } else {
        let us = |pole: u8| roster.get(pole).map(|entry| entry.place.estimate_us(place));
        us(other) < us(one)
    };
    let mut away = if stays_at_other {
        let all = roster.iter().map(|(slot, _)| slot);
        all.filter(|slot| !to_other.contains(slot)).collect()
    } else {
        to_other
    };
    decide::share_fit(roster, &mut away, agent);
    away
}
