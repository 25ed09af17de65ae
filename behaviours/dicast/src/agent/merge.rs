//! Merging an undersized cluster into its nearest sibling, or one root into another.

use std::time::Duration;

use opus_core::{ClusterRef, Contact, NodeId, Time, pack::Few};

use super::{role, split};
use crate::{
    Message,
    cluster::{SLOTS_MAX, View},
    collector::DOUBLE_JOINED,
    colocation, config,
    ctx::Ctx,
    decide, label,
    membership::relocation::Relocation,
    timer::Timer,
    tree::role::{EpochRequest, MemberState, Phase, TREE_SIZE_LIFETIME},
    values::query,
    wire::{Merge, Merged, Reshaped, SlotAdjustment, Takeover},
};

/// Retry delay after a refused merge.
const RETRY: Duration = Duration::from_secs(2);

/// Time after a partition in which a new root's members may also be counted in another part. It
/// lets agents that stalled during the partition resume and learn of their successors.
const OVERLAP_FOR: Duration = Duration::from_secs(30);

pub(super) fn begin_merge(ctx: &mut Ctx, relocation: &mut Relocation, now: Time, level: u8) {
    let pause = now + config::CHANGE_PAUSE;
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let Some(up) = &role.up else {
        return;
    };
    let label = label::common(&role.view.roster).filter(|_| level == 1);
    let members = role.view.roster.len();
    let free = SLOTS_MAX - members;
    let Some(here) = up.view.roster.get(up.slot).map(|entry| entry.place) else {
        return;
    };
    let ours = (members, here, now.since(ctx.me.started));
    let open = up
        .siblings()
        .filter(|(_, entry)| level > 1 || entry.flags().admits(label));
    let open: Vec<_> = open.collect();
    if open.is_empty() {
        role.paused_until = pause;
        relocation.force_move(ctx, now, level);
        return;
    }
    let open = open.into_iter();
    let fitting = open.filter(|(_, entry)| level > 1 || entry.size as usize <= free);
    // A busy sibling may stay busy, so try another one first.
    let busy = role.busy.take();
    // Above level 1 an entry's size covers its whole subtree.
    let valid_sizes = if level == 1 {
        ctx.config.size_min..ctx.config.size_split()
    } else {
        0..usize::MAX
    };
    let nearest = fitting.min_by_key(|(slot, entry)| {
        let has_label = label.is_some() && entry.flags().label == label;
        let (splits, us) = decide::host_rank(entry, ours, &valid_sizes);
        let unfit = !entry.flags().fit;
        (
            unfit,
            !has_label,
            busy == Some(entry.id()),
            splits,
            us,
            *slot,
        )
    });
    let Some(into) = nearest.map(|(_, entry)| entry.contact.clone()) else {
        return;
    };
    merge_into(ctx, now, level, &into);
}

pub(crate) fn merge_into(ctx: &mut Ctx, now: Time, level: u8, into: &Contact) {
    let until = now + config::CHANGE_TIMEOUT;
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    role.phase = Phase::Merging { into: into.clone() };
    role.paused_until = until;
    let view = role.view.clone();
    let silences = role.silences(now);
    let adjustments = adjustments_for_merge(ctx, now, level);
    let missing = missing_without_slot(ctx, now, level);
    ctx.timers.set(Timer::Change(level), until);
    let merge = Merge {
        view,
        missing,
        adjustments,
        silences,
    };
    ctx.send_to(now, into, Message::Merge(merge));
}

pub(crate) fn on_merge(ctx: &mut Ctx, now: Time, from: NodeId, merge: Merge) {
    let level = merge.view.level;
    let root = ctx.tree.is_root(level);
    if root && !ctx.me.reachable && merge.view.agent.id == from {
        let roster = &merge.view.roster;
        let agent = roster.find(from).and_then(|slot| roster.get(slot));
        let role = &ctx.tree.roles[&level];
        let idle = matches!(role.phase, Phase::Idle);
        // If both do not fit into one cluster, this one has to split first.
        let fits = role.view.roster.len() + roster.len() <= SLOTS_MAX;
        if idle && fits && agent.is_some_and(|agent| agent.flags().fit) {
            // The sender's members could not dial this node, so merge in the other direction.
            ctx.send(now, from, Message::Busy((level, RETRY)));
            merge_into(ctx, now, level, &merge.view.agent);
            return;
        }
    }
    let admits = colocation::admits(ctx, level, label::common(&merge.view.roster));
    let open = ctx.tree.roles.get_mut(&level).filter(|role| {
        // A root absorbs other roots; other clusters absorb only their siblings.
        let sibling = role.up.as_ref().and_then(|up| {
            let slot = up.view.roster.find_child(merge.view.cluster)?;
            up.view.roster.get(slot)
        });
        let is_sibling = sibling.is_some_and(|sibling| sibling.id() == from);
        let fits = role.view.roster.len() + merge.view.roster.len() <= SLOTS_MAX;
        let other = role.view.cluster.id != merge.view.cluster.id;
        let free = matches!(role.phase, Phase::Idle);
        fits && other && free && admits && (is_sibling || root)
    });
    let Some(role) = open.filter(|_| merge.view.agent.id == from) else {
        ctx.send(now, from, Message::Busy((level, RETRY)));
        split_for_merge(ctx, now, level, merge.view.roster.len());
        return;
    };
    let other = Box::new(merge);
    role.phase = Phase::AwaitingEpoch(EpochRequest::Absorb { other, from });
    role.paused_until = now + config::CHANGE_TIMEOUT;
    let next = role.view.cluster.next();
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
    let crowded = ctx.tree.roles.get(&level).is_some_and(|role| {
        let size = role.view.roster.len();
        let idle = matches!(role.phase, Phase::Idle);
        idle && size >= 2 * ctx.config.size_min && size + others > SLOTS_MAX
    });
    if root && crowded {
        split::begin_split(ctx, now, level);
    }
}

pub(crate) fn on_merge_busy(ctx: &mut Ctx, now: Time, from: NodeId, level: u8) {
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    if matches!(&role.phase, Phase::Merging { into } if into.id == from) {
        role.busy = Some(from);
        role::abort_change(ctx, now, level);
        if let Some(role) = ctx.tree.roles.get_mut(&level) {
            role.paused_until = now + RETRY;
        }
    }
}

pub(crate) fn on_reshaped(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    from: NodeId,
    reshaped: &Reshaped,
) {
    let asked = ctx.tree.roles.iter().find(|(_, role)| {
        let up = role.up.as_ref().map(|up| up.view.agent.id);
        role.view.cluster == reshaped.old && up == Some(from)
    });
    let Some((&level, role)) = asked else {
        return;
    };
    match (&role.phase, reshaped.slot) {
        (Phase::AwaitingEpoch(EpochRequest::Split { .. }), Some(slot)) => {
            split::finish_split(ctx, relocation, now, level, reshaped.cluster, slot);
        }
        (Phase::AwaitingEpoch(EpochRequest::Absorb { .. }), _) => {
            finish_absorb(ctx, now, level, reshaped.cluster);
        }
        // The request timed out locally, but the parent granted it.
        (Phase::Idle, _) => role::rename(ctx, now, level, reshaped.cluster),
        (
            Phase::AwaitingEpoch(_)
            | Phase::Measuring { .. }
            | Phase::Merging { .. }
            | Phase::Transferring,
            _,
        ) => {}
    }
}

/// Adds the members of the absorbed cluster.
fn finish_absorb(ctx: &mut Ctx, now: Time, level: u8, next: ClusterRef) {
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let phase = std::mem::replace(&mut role.phase, Phase::Idle);
    let Phase::AwaitingEpoch(EpochRequest::Absorb { other, from }) = phase else {
        role.phase = phase;
        return;
    };
    let Merge {
        view: other,
        missing,
        adjustments,
        silences,
    } = *other;
    let apart = may_overlap(ctx, now, level);
    inherit_missing(ctx, now, level, &other, missing);
    role::rename(ctx, now, level, next);
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let (mut slot_map, mut added) = (Vec::new(), Vec::new());
    for (slot, entry) in other.roster.iter() {
        let roster = &role.view.roster;
        // The roster may already list the child, or its agent for an outdated or unannounced
        // role.
        let again = roster.find_entry(entry).or_else(|| roster.find(entry.id()));
        let is_reserved = |slot| role.collector.is_absorbed(slot);
        let new = again.or_else(|| role.view.roster.add_sparing(entry.clone(), is_reserved));
        if let Some(new) = new {
            role.children.insert(new, MemberState::new(now));
            if again.is_none() {
                role.continue_lease(now, new, &silences, slot);
            }
            slot_map.push((slot, new));
            added.extend(again.is_none().then_some((slot, new)));
        }
    }
    // The members see the new digest and request the view.
    role::rank_deputies(ctx, now, level);
    apply_adjustments(ctx, now, level, &added, adjustments.0, apart);
    role::on_path_changed(ctx, level);
    let merged = Merged {
        old: other.cluster,
        cluster: next,
        slot_map: Few(slot_map),
    };
    ctx.send(now, from, Message::Merged(merged));
}

/// Applies the absorbed cluster's count adjustments. `slot_map` maps old slots to new ones. With
/// `held`, all new members are provisional regardless of the adjustments.
fn apply_adjustments(
    ctx: &mut Ctx,
    now: Time,
    level: u8,
    slot_map: &[(u8, u8)],
    adjustments: Vec<SlotAdjustment>,
    held: bool,
) {
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let here = |adjustment: SlotAdjustment| {
        let (_, slot) = *slot_map.iter().find(|(old, _)| *old == adjustment.slot)?;
        Some(SlotAdjustment { slot, ..adjustment })
    };
    let adjustments: Vec<SlotAdjustment> = adjustments.into_iter().filter_map(here).collect();
    role.collector.apply_adjustments(now, &adjustments);
    let counts = level == 1 && role.up.is_none();
    for (_, slot) in slot_map.iter().filter(|_| held) {
        if counts {
            role.collector.suspect(now, *slot, 1, DOUBLE_JOINED);
        } else {
            role.collector.hold(now, *slot);
        }
    }
}

/// Returns the count adjustments for the agent that absorbs this cluster.
fn adjustments_for_merge(ctx: &Ctx, now: Time, level: u8) -> Few<SlotAdjustment, SLOTS_MAX> {
    let Some(role) = ctx.tree.roles.get(&level) else {
        return Few(Vec::new());
    };
    let roster = &role.view.roster;
    if !may_overlap(ctx, now, level) {
        return Few(role.collector.adjustments(now, roster));
    }
    // A tree of one cluster counts all members immediately, as possible duplicates.
    let double = u32::from(level == 1);
    let held = roster.iter().map(|(slot, _)| SlotAdjustment {
        slot,
        double,
        left: DOUBLE_JOINED,
    });
    Few(held.collect())
}

/// Returns the missing nodes that belong to no slot at `level`. For a root, this includes the
/// rest of its former tree.
fn missing_without_slot(ctx: &Ctx, now: Time, level: u8) -> u32 {
    let Some(role) = ctx.tree.roles.get(&level) else {
        return 0;
    };
    let without_slot = role.collector.without_slot(now).0;
    let tree_size = query::tree_size(ctx, now).filter(|_| ctx.tree.is_root(level));
    tree_size.map_or(without_slot, |(tree_size, _)| {
        let tree_size = u32::try_from(tree_size).unwrap_or(u32::MAX);
        without_slot.max(tree_size.saturating_sub(role.view.roster.size()))
    })
}

/// Whether this root's members may also be in another tree. After a recent partition, each part
/// may have admitted members of the other.
fn may_overlap(ctx: &Ctx, now: Time, level: u8) -> bool {
    let role = ctx
        .tree
        .roles
        .get(&level)
        .filter(|_| ctx.tree.is_root(level));
    role.is_some_and(|it| it.former_tree_size.is_some() && now.since(it.alone_since) < OVERLAP_FOR)
}

/// Takes over the absorbed cluster's count of missing nodes.
fn inherit_missing(ctx: &mut Ctx, now: Time, level: u8, other: &View, missing: u32) {
    let root = ctx.tree.is_root(level);
    let ours = query::tree_size(ctx, now).filter(|_| root);
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let theirs = u64::from(other.roster.size()) + u64::from(missing);
    if !root {
        role.collector.slots.miss(now, u64::from(missing));
    } else if ours.is_none_or(|(ours, _)| ours < theirs) {
        // Both trees may be parts of one, so the nodes that one misses may be in the other.
        role.former_tree_size = Some((theirs, now + TREE_SIZE_LIFETIME));
    }
}

/// Sends the members their new slots in the absorbing cluster, and drops the role.
pub(crate) fn on_merged(ctx: &mut Ctx, now: Time, from: NodeId, merged: &Merged) {
    let found = ctx.tree.roles.iter().find(|(_, role)| {
        let into = matches!(&role.phase, Phase::Merging { into } if into.id == from);
        into && role.view.cluster == merged.old
    });
    let Some((&level, role)) = found else {
        return;
    };
    let Phase::Merging { into } = &role.phase else {
        return;
    };
    let into = into.clone();
    let view = role.view.clone();
    for &(old, slot) in &merged.slot_map.0 {
        let Some(entry) = view.roster.get(old) else {
            continue;
        };
        let takeover = Takeover {
            old: merged.old,
            cluster: merged.cluster,
            agent: into.clone(),
            slot,
        };
        let to = entry.contact.clone();
        ctx.send_to(now, &to, Message::Takeover(takeover));
    }
    ctx.tree
        .add_forwarding(now, view.cluster, merged.cluster, into);
    role::end(ctx, level);
}
