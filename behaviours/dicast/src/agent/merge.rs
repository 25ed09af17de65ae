//! Merging an undersized cluster into its nearest sibling, or one root into another.

use std::time::Duration;

use opus_core::{ClusterRef, Contact, NodeId, Time, pack::Few};

use super::{role, split};
use crate::{
    Message,
    cluster::{SEATS_MAX, View},
    colocation,
    ctx::Ctx,
    decide, label,
    membership::relocation::Scout,
    timer::Timer,
    track::DOUBLE_JOINED,
    tree::role::{Child, LOST, Phase, Request},
    values::query,
    wire::{Entry, Merge, Merged, Takeover, Twinned},
};

/// Retry delay after a refused merge.
const RETRY: Duration = Duration::from_secs(2);

/// Time after a partition in which a new root's members may also be counted in another part. It
/// lets agents that stalled during the partition resume and learn of their successors.
const APART: Duration = Duration::from_secs(30);

pub(super) fn begin_merge(ctx: &mut Ctx, relocation: &mut Scout, now: Time, level: u8) {
    let pause = now + ctx.config.agent.change_pause;
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let Some(up) = &post.up else {
        return;
    };
    let label = label::common(&post.view.roster).filter(|_| level == 1);
    let members = post.view.roster.len();
    let free = SEATS_MAX - members;
    let Some(here) = up.view.roster.get(up.slot).map(|seat| seat.place) else {
        return;
    };
    let ours = (members, here, now.since(ctx.me.started));
    let open = up
        .siblings()
        .filter(|(_, seat)| level > 1 || seat.marks().lets_in(label));
    let open: Vec<_> = open.collect();
    if open.is_empty() {
        post.calm_until = pause;
        relocation.force_move(ctx, now, level);
        return;
    }
    let open = open.into_iter();
    let fitting = open.filter(|(_, seat)| level > 1 || seat.size as usize <= free);
    // A busy sibling may stay busy, so try another one first.
    let busy = post.busy.take();
    // Above level 1 an entry's size is that of its whole subtree.
    let room = if level == 1 {
        ctx.config.size_min..ctx.config.size_split()
    } else {
        0..usize::MAX
    };
    let nearest = fitting.min_by_key(|(slot, seat)| {
        let kin = label.is_some() && seat.marks().label == label;
        let (splits, us) = decide::host_rank(seat, ours, &room);
        let unfit = !seat.marks().fit;
        (unfit, !kin, busy == Some(seat.id()), splits, us, *slot)
    });
    let Some(into) = nearest.map(|(_, seat)| seat.contact.clone()) else {
        return;
    };
    merge_into(ctx, now, level, &into);
}

pub(crate) fn merge_into(ctx: &mut Ctx, now: Time, level: u8, into: &Contact) {
    let until = now + ctx.config.agent.change_timeout;
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    post.phase = Phase::Merging { into: into.clone() };
    post.calm_until = until;
    let view = post.view.clone();
    let books = adjustments_for_merge(ctx, now, level);
    let missing = missing_without_slot(ctx, now, level);
    ctx.timers.set(Timer::Change(level), until);
    let merge = Merge {
        view,
        missing,
        books,
    };
    ctx.send_to(now, into, Message::Merge(merge));
}

pub(crate) fn on_merge(ctx: &mut Ctx, now: Time, from: NodeId, merge: Merge) {
    let level = merge.view.level;
    let root = ctx.tree.is_root(level);
    if root && !ctx.me.reachable && merge.view.agent.id == from {
        let roster = &merge.view.roster;
        let agent = roster.find(from).and_then(|slot| roster.get(slot));
        let post = &ctx.tree.posts[&level];
        let acting = matches!(post.phase, Phase::Acting);
        // If both do not fit into one cluster, this one has to split first.
        let fits = post.view.roster.len() + roster.len() <= SEATS_MAX;
        if acting && fits && agent.is_some_and(|agent| agent.marks().fit) {
            // The sender's members could not dial this node, so merge in the other direction.
            ctx.send(now, from, Message::Busy((level, RETRY)));
            merge_into(ctx, now, level, &merge.view.agent);
            return;
        }
    }
    let lets_in = colocation::admits(ctx, level, label::common(&merge.view.roster));
    let open = ctx.tree.posts.get_mut(&level).filter(|post| {
        // A root absorbs other roots; other clusters absorb only their siblings.
        let sibling = post.up.as_ref().and_then(|up| {
            let slot = up.view.roster.find_child(merge.view.cluster)?;
            up.view.roster.get(slot)
        });
        let beside = sibling.is_some_and(|sibling| sibling.id() == from);
        let fits = post.view.roster.len() + merge.view.roster.len() <= SEATS_MAX;
        let other = post.view.cluster.id != merge.view.cluster.id;
        let free = matches!(post.phase, Phase::Acting);
        fits && other && free && lets_in && (beside || root)
    });
    let Some(post) = open.filter(|_| merge.view.agent.id == from) else {
        ctx.send(now, from, Message::Busy((level, RETRY)));
        split_for_merge(ctx, now, level, merge.view.roster.len());
        return;
    };
    let other = Box::new(merge);
    post.phase = Phase::Asking(Request::Absorb { other, from });
    post.calm_until = now + ctx.config.agent.change_timeout;
    let next = post.view.cluster.next();
    if root {
        finish_absorb(ctx, now, level, next);
    } else {
        role::ask_parent(ctx, now, level);
    }
}

/// Splits this root if it cannot absorb an equally tall one. The other root joins the new top
/// level once it learns of it.
fn split_for_merge(ctx: &mut Ctx, now: Time, level: u8, others: usize) {
    let root = ctx.tree.is_root(level);
    let crowded = ctx.tree.posts.get(&level).is_some_and(|post| {
        let seats = post.view.roster.len();
        let acting = matches!(post.phase, Phase::Acting);
        acting && seats >= 2 * ctx.config.size_min && seats + others > SEATS_MAX
    });
    if root && crowded {
        split::begin_split(ctx, now, level);
    }
}

pub(crate) fn on_merge_busy(ctx: &mut Ctx, now: Time, from: NodeId, level: u8) {
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    if matches!(&post.phase, Phase::Merging { into } if into.id == from) {
        post.busy = Some(from);
        role::abort_change(ctx, now, level);
        if let Some(post) = ctx.tree.posts.get_mut(&level) {
            post.calm_until = now + RETRY;
        }
    }
}

pub(crate) fn on_reshaped(
    ctx: &mut Ctx,
    relocation: &mut Scout,
    now: Time,
    from: NodeId,
    twinned: &Twinned,
) {
    let asked = ctx.tree.posts.iter().find(|(_, post)| {
        let up = post.up.as_ref().map(|up| up.view.agent.id);
        post.view.cluster == twinned.old && up == Some(from)
    });
    let Some((&level, post)) = asked else {
        return;
    };
    match (&post.phase, twinned.slot) {
        (Phase::Asking(Request::Split { .. }), Some(slot)) => {
            split::finish_split(ctx, relocation, now, level, twinned.cluster, slot);
        }
        (Phase::Asking(Request::Absorb { .. }), _) => {
            finish_absorb(ctx, now, level, twinned.cluster);
        }
        // The request timed out locally, but the parent granted it.
        (Phase::Acting, _) => role::rename(ctx, now, level, twinned.cluster),
        (Phase::Asking(_) | Phase::Dividing { .. } | Phase::Merging { .. } | Phase::Leaving, _) => {
        }
    }
}

/// Adds the members of the absorbed cluster.
fn finish_absorb(ctx: &mut Ctx, now: Time, level: u8, next: ClusterRef) {
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let phase = std::mem::replace(&mut post.phase, Phase::Acting);
    let Phase::Asking(Request::Absorb { other, from }) = phase else {
        post.phase = phase;
        return;
    };
    let Merge {
        view: other,
        missing,
        books,
    } = *other;
    let apart = may_overlap(ctx, now, level);
    inherit_missing(ctx, now, level, &other, missing);
    role::rename(ctx, now, level, next);
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let (mut seats, mut added) = (Vec::new(), Vec::new());
    for (slot, seat) in other.roster.iter() {
        let roster = &post.view.roster;
        // The roster may already list the child, or its agent for an outdated or unannounced
        // role.
        let again = roster.find_seat(seat).or_else(|| roster.find(seat.id()));
        let haunted = |slot| post.track.is_haunted(slot);
        let new = again.or_else(|| post.view.roster.add_but(seat.clone(), haunted));
        if let Some(new) = new {
            post.children.insert(new, Child::new(now));
            seats.push((slot, new));
            added.extend(again.is_none().then_some((slot, new)));
        }
    }
    // The members see the new digest and request the view.
    role::rank_deputies(ctx, now, level);
    apply_adjustments(ctx, now, level, &added, books.0, apart);
    role::on_path_changed(ctx, level);
    let merged = Merged {
        old: other.cluster,
        cluster: next,
        seats: Few(seats),
    };
    ctx.send(now, from, Message::Merged(merged));
}

/// Applies the absorbed cluster's count adjustments. `seats` maps old slots to new ones. With
/// `held`, all new members are provisional regardless of the adjustments.
fn apply_adjustments(
    ctx: &mut Ctx,
    now: Time,
    level: u8,
    seats: &[(u8, u8)],
    books: Vec<Entry>,
    held: bool,
) {
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let here = |entry: Entry| {
        let (_, slot) = *seats.iter().find(|(old, _)| *old == entry.slot)?;
        Some(Entry { slot, ..entry })
    };
    let books: Vec<Entry> = books.into_iter().filter_map(here).collect();
    post.track.take_books(now, &books);
    let counts = level == 1 && post.up.is_none();
    for (_, slot) in seats.iter().filter(|_| held) {
        if counts {
            post.track.suspect(now, *slot, 1, DOUBLE_JOINED);
        } else {
            post.track.hold(now, *slot);
        }
    }
}

/// Returns the count adjustments for the agent that absorbs this cluster.
fn adjustments_for_merge(ctx: &Ctx, now: Time, level: u8) -> Few<Entry, SEATS_MAX> {
    let Some(post) = ctx.tree.posts.get(&level) else {
        return Few(Vec::new());
    };
    let roster = &post.view.roster;
    if !may_overlap(ctx, now, level) {
        return Few(post.track.books(now, roster));
    }
    // A tree of one cluster counts all members immediately, as possible duplicates.
    let double = u32::from(level == 1);
    let held = roster.iter().map(|(slot, _)| Entry {
        slot,
        double,
        left: DOUBLE_JOINED,
    });
    Few(held.collect())
}

/// Returns the missing nodes that belong to no slot at `level`. For a root, this includes the
/// rest of its former tree.
fn missing_without_slot(ctx: &Ctx, now: Time, level: u8) -> u32 {
    let Some(post) = ctx.tree.posts.get(&level) else {
        return 0;
    };
    let unseated = post.track.unseated(now).0;
    let whole = query::tree_size(ctx, now).filter(|_| ctx.tree.is_root(level));
    whole.map_or(unseated, |(whole, _)| {
        let whole = u32::try_from(whole).unwrap_or(u32::MAX);
        unseated.max(whole.saturating_sub(post.view.roster.size()))
    })
}

/// Whether this root's members may also be in another tree. After a recent partition, each part
/// may have admitted members of the other.
fn may_overlap(ctx: &Ctx, now: Time, level: u8) -> bool {
    let post = ctx
        .tree
        .posts
        .get(&level)
        .filter(|_| ctx.tree.is_root(level));
    post.is_some_and(|it| it.lost.is_some() && now.since(it.alone_since) < APART)
}

/// Takes over the absorbed cluster's count of missing nodes.
fn inherit_missing(ctx: &mut Ctx, now: Time, level: u8, other: &View, missing: u32) {
    let root = ctx.tree.is_root(level);
    let ours = query::tree_size(ctx, now).filter(|_| root);
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let theirs = u64::from(other.roster.size()) + u64::from(missing);
    if !root {
        post.track.slots.miss(now, u64::from(missing));
    } else if ours.is_none_or(|(ours, _)| ours < theirs) {
        // Both trees may be parts of one, so the nodes that one misses may be in the other.
        post.lost = Some((theirs, now + LOST));
    }
}

/// Sends the members their new slots in the absorbing cluster, and drops the role.
pub(crate) fn on_merged(ctx: &mut Ctx, now: Time, from: NodeId, merged: &Merged) {
    let found = ctx.tree.posts.iter().find(|(_, post)| {
        let into = matches!(&post.phase, Phase::Merging { into } if into.id == from);
        into && post.view.cluster == merged.old
    });
    let Some((&level, post)) = found else {
        return;
    };
    let Phase::Merging { into } = &post.phase else {
        return;
    };
    let into = into.clone();
    let view = post.view.clone();
    for &(old, slot) in &merged.seats.0 {
        let Some(seat) = view.roster.get(old) else {
            continue;
        };
        let takeover = Takeover {
            old: merged.old,
            cluster: merged.cluster,
            agent: into.clone(),
            slot,
        };
        let to = seat.contact.clone();
        ctx.send_to(now, &to, Message::Takeover(takeover));
    }
    ctx.tree
        .add_forwarding(now, view.cluster, merged.cluster, into);
    role::end(ctx, level);
}
