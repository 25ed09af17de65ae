//! The receiving side of a join: redirecting a request down the tree, or admitting its sender.

use std::time::Duration;

use opus_core::{NodeId, Time, pack::Few};
use opus_model::OptionalPosition;

use super::{
    fitness::{self, KEPT_FOR_FIT},
    roster, split,
};
use crate::{
    Message,
    cluster::{Ancestor, MemberEntry, SLOTS_MAX, View, nodes_max},
    colocation, config,
    ctx::Ctx,
    decide, label,
    tree::role::{EpochRequest, Phase},
    values::report,
    wire::{Join, REDIRECT_CONTACTS_MAX, Redirect},
};

/// Retry delay for a joining node that finds no free slot.
const RETRY: Duration = Duration::from_secs(1);

/// The retry delay that means "ask elsewhere": this node's tree lacks the requested level, or this
/// node has no tree worth waiting for.
pub(crate) const ASK_ELSEWHERE: Duration = Duration::ZERO;

pub(crate) fn on_join(ctx: &mut Ctx, now: Time, from: NodeId, join: &Join) {
    if join.entry.id() != from || (join.target == 1) == join.entry.child().is_some() {
        return;
    }
    let Some(root) = ctx.tree.root().filter(|_| ctx.tree.is_in_tree()) else {
        // Among nodes that wait for each other, the one with the smallest id must not wait. A
        // node that is already descending a tree is worth waiting for.
        let waits = ctx.id() < from || is_descending(ctx, now);
        let retry = if waits { RETRY } else { ASK_ELSEWHERE };
        ctx.send(now, from, Message::Busy((join.target, retry)));
        return;
    };
    if root.level < join.target {
        ctx.send(now, from, Message::Busy((join.target, ASK_ELSEWHERE)));
        return;
    }
    // A member of the root cluster answers a request for the root itself.
    let at = if join.at == 0 && ctx.tree.view_at(root.level).is_some() {
        root.level
    } else {
        join.at
    };
    if at == join.target && ctx.tree.roles.contains_key(&at) {
        admit(ctx, now, at, join);
        return;
    }
    let answer = match ctx.tree.view_at(at) {
        Some(view) if at > join.target => children(view, &join.entry),
        Some(view) if at == join.target => agent_of(view),
        Some(_) | None => root_contacts(&root),
    };
    ctx.send(now, from, Message::Redirect(answer));
}

/// Whether this node's own join search has recently received a redirect.
fn is_descending(ctx: &Ctx, now: Time) -> bool {
    let redirected_at = ctx
        .tree
        .searches
        .get(&1)
        .and_then(|search| search.redirected_at);
    redirected_at.is_some_and(|at| now.since(at) < config::SEARCH_TIMEOUT)
}

fn admit(ctx: &mut Ctx, now: Time, level: u8, join: &Join) {
    let mut entry = join.entry.clone();
    let label = entry.flags().label;
    let to = entry.id();
    entry.size = entry.size.clamp(1, nodes_max(level));
    let size_split = ctx.config.size_split();
    let Some(role) = ctx.tree.roles.get(&level) else {
        return;
    };
    let roster = &role.view.roster;
    let known = roster.find_entry(&entry);
    let same = known.and_then(|slot| roster.get(slot));
    let same = same.is_some_and(|entry| entry.flags().label == label);
    if level == 1 && !same && !colocation::admits(ctx, level, label) {
        ctx.send(now, to, Message::Busy((level, ASK_ELSEWHERE)));
        return;
    }
    // The nodes of a site are co-located even if their cluster must split for it.
    let has_label = label.is_some_and(|label| label::count(roster, label) > 0);
    let waits = join.moves && !(has_label && level == 1);
    // Reserve slots for a cluster that is being absorbed, whose members have no alternative.
    let coming = match &role.phase {
        Phase::AwaitingEpoch(EpochRequest::Absorb { other, .. }) => other.view.roster.len(),
        Phase::Idle
        | Phase::Measuring { .. }
        | Phase::AwaitingEpoch(_)
        | Phase::Merging { .. }
        | Phase::Transferring => 0,
    };
    let kept = if entry.flags().fit { 0 } else { KEPT_FOR_FIT };
    let has_capacity = roster.len() + coming + kept < SLOTS_MAX;
    // A relocating member can wait until a split is over. It gains nothing from a remnant that is
    // about to merge, and the move would leave it uncounted.
    let is_remnant = level == 1 && roster.len() < ctx.config.size_min / 2;
    let open = match role.phase {
        Phase::Merging { .. } | Phase::Transferring => false,
        Phase::Idle => !waits || !is_remnant && roster.len() < size_split,
        Phase::Measuring { .. } | Phase::AwaitingEpoch(_) => !waits,
    };
    if known.is_none() && !(has_capacity && open) {
        ctx.send(now, to, Message::Busy((level, RETRY)));
        return;
    }
    let slot = if let Some(slot) = known {
        let stale = roster.get(slot).is_some_and(|old| is_newer(old, &entry));
        if stale {
            return;
        }
        roster::replace_entry(ctx, now, level, slot, entry);
        if let Some(role) = ctx.tree.roles.get_mut(&level) {
            role.collector.restart(now, slot, &role.view);
        }
        slot
    } else {
        let role = ctx.tree.roles.get_mut(&level);
        let evicted = role.is_some_and(|role| role.evicted.remove(to));
        let counted = join.counted || level == 1 && !evicted;
        let Some(slot) = roster::add_member(ctx, now, level, entry, counted) else {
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
    let full = ctx.tree.roles.get(&level).is_some_and(|role| {
        let idle = matches!(role.phase, Phase::Idle) && now >= role.paused_until;
        idle && role.view.roster.len() >= ctx.config.size_split()
    });
    if full && ctx.tree.leaving_since.is_none() && fitness::may_split(ctx, level) {
        split::begin_split(ctx, now, level);
    }
}

/// Whether the known entry is newer than the offered one.
fn is_newer(known: &MemberEntry, offered: &MemberEntry) -> bool {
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
fn children(view: &View, joiner: &MemberEntry) -> Redirect {
    let label = joiner.flags().label;
    let own = |entry: &MemberEntry| label.is_some() && entry.flags().label == label;
    let has_label = view.roster.iter().any(|(_, entry)| own(entry));
    // A dedicated cluster may join any parent, and so may a cluster that no child admits.
    let open = view
        .roster
        .iter()
        .any(|(_, entry)| entry.flags().admits(label));
    let anywhere = joiner.child().is_some() && (joiner.flags().closed || !open);
    let fitting = view.roster.iter().filter(|(_, entry)| {
        let open = anywhere || entry.flags().admits(label);
        open && (!has_label || own(entry))
    });
    let agents = if joiner.place.is_known() {
        decide::nearest(fitting, joiner.place, REDIRECT_CONTACTS_MAX)
    } else {
        // Start from a hash of the id, so that joiners measure different children.
        let hash = |sum: usize, byte: &u8| sum.wrapping_mul(31).wrapping_add(usize::from(*byte));
        let from = joiner.id().0.iter().fold(0, hash);
        decide::spread(fitting, from, REDIRECT_CONTACTS_MAX)
    };
    Redirect {
        level: view.level - 1,
        same: false,
        agents: Few(agents),
    }
}

/// Redirects to the agent of this cluster.
pub(super) fn agent_of(view: &View) -> Redirect {
    Redirect {
        level: view.level,
        same: true,
        agents: Few(vec![(view.agent.clone(), OptionalPosition::default())]),
    }
}

/// Redirects to the agent and the deputies of the root.
fn root_contacts(root: &Ancestor) -> Redirect {
    let agents = root
        .contacts()
        .map(|contact| (contact.clone(), OptionalPosition::default()));
    Redirect {
        level: root.level,
        same: true,
        agents: Few(agents.collect()),
    }
}
