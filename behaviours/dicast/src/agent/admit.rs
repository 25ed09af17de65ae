//! The receiving side of a join: redirecting a request down the tree, or admitting its sender.

use std::time::Duration;

use opus_core::{NodeId, Time, pack::Few};
use opus_model::Place;

use super::{
    fitness::{self, KEPT_FOR_FIT},
    roster, split,
};
use crate::{
    Message,
    cluster::{Ancestor, SEATS_MAX, Seat, View, nodes_max},
    colocation,
    ctx::Ctx,
    decide, label,
    tree::role::{Phase, Request},
    values::report,
    wire::{Join, PLACES_MAX, Places},
};

/// Retry delay for a joining node that finds no free slot.
const RETRY: Duration = Duration::from_secs(1);

/// The retry delay that means "ask elsewhere": this node's tree lacks the requested level, or this
/// node has no tree worth waiting for.
pub(crate) const NEVER: Duration = Duration::ZERO;

pub(crate) fn on_join(ctx: &mut Ctx, now: Time, from: NodeId, join: &Join) {
    if join.seat.id() != from || (join.target == 1) == join.seat.child().is_some() {
        return;
    }
    let Some(root) = ctx.tree.root().filter(|_| ctx.tree.is_in_tree()) else {
        // Among nodes that wait for each other, the one with the smallest id must not wait. A
        // node that is already descending a tree is worth waiting for.
        let waits = ctx.id() < from || is_descending(ctx, now);
        let retry = if waits { RETRY } else { NEVER };
        ctx.send(now, from, Message::Busy((join.target, retry)));
        return;
    };
    if root.level < join.target {
        ctx.send(now, from, Message::Busy((join.target, NEVER)));
        return;
    }
    // A member of the root cluster answers a request for the root itself.
    let at = if join.at == 0 && ctx.tree.view_at(root.level).is_some() {
        root.level
    } else {
        join.at
    };
    if at == join.target && ctx.tree.posts.contains_key(&at) {
        admit(ctx, now, at, join);
        return;
    }
    let answer = match ctx.tree.view_at(at) {
        Some(view) if at > join.target => children(view, &join.seat),
        Some(view) if at == join.target => agent_of(view),
        Some(_) | None => posts_of(&root),
    };
    ctx.send(now, from, Message::Places(answer));
}

/// Whether this node's own join search has recently received a redirect.
fn is_descending(ctx: &Ctx, now: Time) -> bool {
    let led_at = ctx.tree.seeks.get(&1).and_then(|seek| seek.led_at);
    led_at.is_some_and(|at| now.since(at) < ctx.config.membership.search_timeout)
}

fn admit(ctx: &mut Ctx, now: Time, level: u8, join: &Join) {
    let mut seat = join.seat.clone();
    let label = seat.marks().label;
    let to = seat.id();
    seat.size = seat.size.clamp(1, nodes_max(level));
    let size_split = ctx.config.size_split();
    let Some(post) = ctx.tree.posts.get(&level) else {
        return;
    };
    let roster = &post.view.roster;
    let known = roster.find_seat(&seat);
    let same = known.and_then(|slot| roster.get(slot));
    let same = same.is_some_and(|seat| seat.marks().label == label);
    if level == 1 && !same && !colocation::admits(ctx, level, label) {
        ctx.send(now, to, Message::Busy((level, NEVER)));
        return;
    }
    // The nodes of a site are co-located even if their cluster must split for it.
    let kin = label.is_some_and(|label| label::count(roster, label) > 0);
    let waits = join.moves && !(kin && level == 1);
    // Reserve slots for a cluster that is being absorbed, whose members have no alternative.
    let coming = match &post.phase {
        Phase::Asking(Request::Absorb { other, .. }) => other.view.roster.len(),
        Phase::Acting
        | Phase::Dividing { .. }
        | Phase::Asking(_)
        | Phase::Merging { .. }
        | Phase::Leaving => 0,
    };
    let kept = if seat.marks().fit { 0 } else { KEPT_FOR_FIT };
    let room = roster.len() + coming + kept < SEATS_MAX;
    // A relocating member can wait until a split is over.
    let open = match post.phase {
        Phase::Merging { .. } | Phase::Leaving => false,
        Phase::Acting => !waits || roster.len() < size_split,
        Phase::Dividing { .. } | Phase::Asking(_) => !waits,
    };
    if known.is_none() && !(room && open) {
        ctx.send(now, to, Message::Busy((level, RETRY)));
        return;
    }
    let slot = if let Some(slot) = known {
        let stale = roster.get(slot).is_some_and(|old| is_newer(old, &seat));
        if stale {
            return;
        }
        roster::replace_entry(ctx, now, level, slot, seat);
        if let Some(post) = ctx.tree.posts.get_mut(&level) {
            post.track.restart(now, slot, &post.view);
        }
        slot
    } else {
        let post = ctx.tree.posts.get_mut(&level);
        let expelled = post.is_some_and(|post| post.expelled.remove(to));
        let counted = join.counted || level == 1 && !expelled;
        let Some(slot) = roster::add_member(ctx, now, level, seat, counted) else {
            return;
        };
        slot
    };
    roster::send_welcome(ctx, now, level, slot);
    if join.moves && ctx.tree.membership(level + 1).is_some() {
        // The ancestors must learn that it is missing here before its old cluster stops
        // counting it.
        report::send_heartbeat(ctx, now, level + 1);
    }
    split_if_full(ctx, now, level);
}

/// Starts a split as soon as the cluster reaches the split size, because joining nodes wait for
/// it.
fn split_if_full(ctx: &mut Ctx, now: Time, level: u8) {
    let full = ctx.tree.posts.get(&level).is_some_and(|post| {
        let acting = matches!(post.phase, Phase::Acting) && now >= post.calm_until;
        acting && post.view.roster.len() >= ctx.config.size_split()
    });
    if full && ctx.tree.leaving_since.is_none() && fitness::may_split(ctx, level) {
        split::begin_split(ctx, now, level);
    }
}

/// Whether the known entry is newer than the offered one.
fn is_newer(known: &Seat, offered: &Seat) -> bool {
    if known.id() == offered.id() && known.incarnation > offered.incarnation {
        return true;
    }
    match (known.child(), offered.child()) {
        (Some(known), Some(offered)) => known.epoch > offered.epoch,
        (None | Some(_), None) | (None, Some(_)) => false,
    }
}

/// Lists the children of `view` that admit the joiner: the nearest first, or widely spread ones if
/// it has no position. If any child has the joiner's label, only those are listed.
fn children(view: &View, joiner: &Seat) -> Places {
    let label = joiner.marks().label;
    let own = |seat: &Seat| label.is_some() && seat.marks().label == label;
    let kin = view.roster.iter().any(|(_, seat)| own(seat));
    // A dedicated cluster may join any parent, and so may a cluster that no child admits.
    let open = view
        .roster
        .iter()
        .any(|(_, seat)| seat.marks().lets_in(label));
    let anywhere = joiner.child().is_some() && (joiner.marks().closed || !open);
    let fitting = view.roster.iter().filter(|(_, seat)| {
        let open = anywhere || seat.marks().lets_in(label);
        open && (!kin || own(seat))
    });
    let agents = if joiner.place.is_known() {
        decide::nearest(fitting, joiner.place, PLACES_MAX)
    } else {
        // Start from a hash of the id, so that joiners measure different children.
        let hash = |sum: usize, byte: &u8| sum.wrapping_mul(31).wrapping_add(usize::from(*byte));
        let from = joiner.id().0.iter().fold(0, hash);
        decide::spread(fitting, from, PLACES_MAX)
    };
    Places {
        level: view.level - 1,
        same: false,
        agents: Few(agents),
    }
}

/// Redirects to the agent of this cluster.
pub(super) fn agent_of(view: &View) -> Places {
    Places {
        level: view.level,
        same: true,
        agents: Few(vec![(view.agent.clone(), Place::default())]),
    }
}

/// Redirects to the agent and the deputies of the root.
fn posts_of(root: &Ancestor) -> Places {
    let agents = root
        .posts()
        .map(|contact| (contact.clone(), Place::default()));
    Places {
        level: root.level,
        same: true,
        agents: Few(agents.collect()),
    }
}
