//! Splitting an oversized cluster by its members' delays to two poles.
//!
//! The parent grants the agent's next epoch and adds the new sibling in one step ([`Twin`]).
//! Members move only after that.

use std::collections::BTreeMap;

use opus_core::{ClusterRef, Contact, LEVELS_MAX, NodeId, Time, pack::Few};
use opus_model::Place;

use super::{role, roster, transfer};
use crate::{
    Message,
    cluster::{Roster, Seat, Standing, View},
    ctx::Ctx,
    decide,
    label::{self, Marks},
    membership::relocation::Scout,
    requests::{Purpose, Requests},
    timer::Timer,
    tree::{
        FORMER, Former,
        membership::Membership,
        role::{Phase, Request},
    },
    wire::{Poles, Sides, Welcome},
};

/// Percentage of the members whose measurements a split waits for. Joining nodes wait for the
/// split, and coordinates locate the remaining members well enough.
const ANSWERED_PERCENT: usize = 80;

/// Asks the members for their delay to two poles.
pub(super) fn begin_split(ctx: &mut Ctx, now: Time, level: u8) {
    let wait = ctx.config.agent.change_timeout / 2;
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let roster = &post.view.roster;
    let Some((one, other)) = decide::poles(roster) else {
        return;
    };
    let contact = |slot| roster.get(slot).map(|seat: &Seat| seat.contact.clone());
    let (Some(one_is), Some(other_is)) = (contact(one), contact(other)) else {
        return;
    };
    let poles = Poles {
        tag: post.view.cluster.tag(),
        one: one_is,
        other: other_is,
    };
    let members: Vec<Contact> = roster
        .iter()
        .map(|(_, seat)| seat.contact.clone())
        .collect();
    post.phase = Phase::Dividing {
        poles: (one, other),
        sides: BTreeMap::new(),
    };
    ctx.timers.set(Timer::Change(level), now + wait);
    for to in members {
        ctx.send_to(now, &to, Message::Poles(poles.clone()));
    }
}

pub(crate) fn on_split_probe(
    ctx: &mut Ctx,
    requests: &mut Requests,
    now: Time,
    from: NodeId,
    poles: Poles,
) {
    let Some(level) = ctx.tree.level_of_tag(poles.tag, from) else {
        return;
    };
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    membership.hear(now);
    let slot = membership.slot;
    let me = ctx.id();
    let purpose = Purpose::Poles {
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
    relocation: &mut Scout,
    now: Time,
    from: NodeId,
    answer: &Sides,
) {
    let Some(level) = ctx.tree.role_of_tag(answer.tag) else {
        return;
    };
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let seat = post.view.roster.get(answer.slot);
    let members = post.view.roster.len();
    let Phase::Dividing { sides, .. } = &mut post.phase else {
        return;
    };
    if seat.is_some_and(|seat| seat.id() == from) {
        sides.insert(answer.slot, (answer.one_us, answer.other_us));
    }
    if sides.len() * 100 >= members * ANSWERED_PERCENT {
        divide(ctx, relocation, now, level);
    }
}

/// Selects the departing members and asks the parent for a sibling.
pub(super) fn divide(ctx: &mut Ctx, relocation: &mut Scout, now: Time, level: u8) {
    let (me, size_min) = (ctx.id(), ctx.config.size_min);
    let Some(post) = ctx.tree.posts.get(&level) else {
        return;
    };
    let Phase::Dividing { poles, sides } = &post.phase else {
        return;
    };
    let roster = &post.view.roster;
    let away = leaving(roster, *poles, sides, size_min, me, ctx.me.place);
    split_off(ctx, relocation, now, level, away);
}

/// Asks the parent for a new sibling with the members in `away`.
pub(super) fn split_off(
    ctx: &mut Ctx,
    relocation: &mut Scout,
    now: Time,
    level: u8,
    away: Vec<u8>,
) {
    let (me, proven) = (ctx.id(), ctx.config.agent.proven_uptime);
    let size_min = ctx.config.size_min;
    let name = ctx.new_name();
    let (posts, barred) = (&mut ctx.tree.posts, &ctx.barred);
    let Some(post) = posts.get_mut(&level) else {
        return;
    };
    let side: Roster = seats_of(&post.view.roster, &away);
    let may = |seat: &Seat| seat.id() != me && !barred.contains(seat.id());
    let ranked = decide::rank(&side, proven, may);
    let first = ranked.first().and_then(|&slot| side.get(slot));
    let Some(agent) = first.cloned() else {
        role::abort_change(ctx, now, level);
        return;
    };
    let label = label::owner(&side, size_min).filter(|_| level == 1);
    let below = side.iter().all(|(_, seat)| seat.marks().closed);
    let marks = Marks {
        label,
        closed: label.is_some() || level > 1 && below,
        ..agent.marks()
    };
    let sibling = Seat {
        standing: Standing::of(marks, Some(name)).after(agent.standing.up_s),
        size: side.size(),
        place: decide::centre(side.iter().map(|(_, seat)| seat.place)),
        ..agent
    };
    post.phase = Phase::Asking(Request::Split { away, sibling });
    post.calm_until = now + ctx.config.agent.change_timeout;
    if post.up.is_none() && !ctx.tree.seeks.contains_key(&(level + 1)) {
        split_root(ctx, relocation, now, level);
    } else {
        role::ask_parent(ctx, now, level);
    }
}

/// Splits the root by creating a new root above both halves.
fn split_root(ctx: &mut Ctx, relocation: &mut Scout, now: Time, level: u8) {
    let above = level + 1;
    if above > LEVELS_MAX {
        role::abort_change(ctx, now, level);
        return;
    }
    let root = ctx.new_name();
    let Some(mut mine) = ctx.entry_of_role(now, level) else {
        return;
    };
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let Phase::Asking(Request::Split { sibling, .. }) = &post.phase else {
        return;
    };
    let next = post.view.cluster.next();
    let lost = post.lost;
    mine.stand_for(next);
    mine.size = mine.size.saturating_sub(sibling.size);
    let roster: Roster = [(0, mine), (1, sibling.clone())].into_iter().collect();
    let view = View {
        cluster: root,
        level: above,
        agent: ctx.me.contact.clone(),
        deputies: Few(Vec::new()),
        roster,
    };
    role::start(ctx, relocation, now, view, None);
    if let Some(post) = ctx.tree.posts.get_mut(&above) {
        // A partition of a larger tree remains one.
        post.lost = lost;
        for child in post.children.values_mut() {
            child.native = true;
        }
    }
    if let Some(welcome) = roster::welcome_for(ctx, above, 0)
        && let Some(post) = ctx.tree.posts.get_mut(&level)
    {
        post.up = Some(Membership::new(now, welcome, ctx.me.contact.id));
    }
    finish_split(ctx, relocation, now, level, next, 1);
}

/// Transfers the departing members to the sibling's agent, and announces the next epoch to the
/// others.
pub(super) fn finish_split(
    ctx: &mut Ctx,
    relocation: &mut Scout,
    now: Time,
    level: u8,
    next: ClusterRef,
    at: u8,
) {
    let Some(post) = ctx.tree.posts.get(&level) else {
        return;
    };
    let Phase::Asking(Request::Split { away, sibling }) = &post.phase else {
        return;
    };
    let (away, sibling) = (away.clone(), sibling.clone());
    let Some(cluster) = sibling.child() else {
        return;
    };
    let up = post.up.as_ref().map(|up| {
        let mut view = up.view.clone();
        view.roster.put(at, sibling.clone());
        Welcome {
            view,
            slot: at,
            path: up.path.clone(),
        }
    });
    let leaving = seats_of(&post.view.roster, &away);
    let heir = (cluster, &sibling.contact);
    // Missing nodes without a slot stay with this half.
    let office = transfer::build_transfer(ctx, now, level, heir, leaving, up, (0, 0));
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    for slot in &away {
        post.view.roster.remove(*slot);
        post.children.remove(slot);
    }
    ctx.tree.formers.push(Former {
        old: post.view.cluster,
        cluster,
        agent: sibling.contact,
        slots: Some(away),
        until: now + FORMER,
    });
    if let Some(office) = office {
        transfer::send_transfer(ctx, relocation, now, office);
    }
    role::rename(ctx, now, level, next);
}

fn seats_of(roster: &Roster, slots: &[u8]) -> Roster {
    let seat = |&slot| Some((slot, roster.get(slot)?.clone()));
    slots.iter().filter_map(seat).collect()
}

/// Returns the departing half: the one without the agent or, if the agent is not a member, the one
/// farther from it.
fn leaving(
    roster: &Roster,
    (one, other): (u8, u8),
    sides: &BTreeMap<u8, (u32, u32)>,
    size_min: usize,
    agent: NodeId,
    place: Place,
) -> Vec<u8> {
    let estimate = |seat: &Seat, pole: u8| {
        let pole = roster.get(pole).map(|pole| pole.place).unwrap_or_default();
        seat.place.estimate_us(pole)
    };
    let measured = roster.iter().map(|(slot, seat)| {
        let (one_us, other_us) = sides
            .get(&slot)
            .copied()
            .unwrap_or_else(|| (estimate(seat, one), estimate(seat, other)));
        (slot, one_us, other_us)
    });
    let label = |slot: u8| roster.get(slot).and_then(|seat| seat.marks().label);
    let to_other = decide::cut(measured.collect(), label, size_min);
    let stays_at_other = if let Some(slot) = roster.find(agent) {
        to_other.contains(&slot)
    } else {
        let us = |pole: u8| roster.get(pole).map(|seat| seat.place.estimate_us(place));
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
