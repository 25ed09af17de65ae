//! The limit on the neighbours of senders; see [`SenderLimit`].
//!
//! A *sender* is the root, or a member with a sending program. It has no extra slots and no guests,
//! so one child that cannot forward could lock out all other members. Another member therefore
//! *replaces* such a child. The sender drops the child as soon as the successor has sent a
//! heartbeat, and feeds only one of the two at any time.

use std::time::Duration;

use opus_core::{HomeRouter, NodeId, Time};

use super::{Child, TreeState, sender_state::SenderState};
use crate::{
    SenderLimit,
    local::Local,
    wire::{LeaveReason, OfferKind, ParentOffer},
};

/// Time without a parent after which a member is *stranded*. It has then finished a round of its
/// search, and requests a helper within 2 s.
const STRANDED_AFTER: Duration = Duration::from_secs(3);

/// Time for a successor's first heartbeat. Then the replaced child counts like any other.
const REPLACED_FOR: Duration = Duration::from_secs(8);

/// Minimum interval between two trials of a stranded member as a sender's child. A failed trial
/// interrupts the previous child for [`STRANDED_AFTER`].
const TRIAL_INTERVAL: Duration = Duration::from_secs(600);

/// Largest branch that a sender interrupts to try a stranded member in its place.
const TRIAL_MEMBERS_MAX: u32 = 4;

/// A sender's decision to give the slot of `child` to another member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replacement {
    child: NodeId,
    /// Whether nothing shows that the successor is a better parent.
    is_trial: bool,
}

impl TreeState {
    /// Records the child that the accepted `offer` replaces, if there is one.
    pub(crate) fn make_way(&mut self, now: Time, from: NodeId, offer: &ParentOffer) {
        if !self.is_sender() || self.children.contains_key(&from) {
            return;
        }

        if let Some(replacement) = self.replacement(now, offer)
            && let Some(state) = &mut self.senders
        {
            state.replaced = Some((replacement.child, now + REPLACED_FOR));
            if replacement.is_trial {
                state.next_trial = now + TRIAL_INTERVAL;
            }
        }
    }

    /// The children that receive frames, in ascending order.
    pub(crate) fn fed_children(&self) -> Vec<NodeId> {
        let mut children: Vec<_> = self.live_children().collect();
        if self.is_sender() {
            children.sort_by_key(|&(id, child)| !self.is_established(id, child));
            children.truncate(self.limits.cap.into());
            children.sort_by_key(|&(id, _)| id);
        }
        children.into_iter().map(|(id, _)| id).collect()
    }

    /// The size of this member's branch, if the member is stranded.
    pub(crate) fn stranded(&self, now: Time) -> Option<u32> {
        let since = self.senders.as_ref()?.detached_since?;
        (now.since(since) >= STRANDED_AFTER).then(|| self.branch_size())
    }

    /// Whether the overlay has a [`SenderLimit`].
    pub(crate) const fn limits_senders(&self) -> bool {
        self.senders.is_some()
    }

    /// Whether all members descend from a single child of the root.
    pub(crate) fn has_single_branch(&self) -> bool {
        self.senders
            .as_ref()
            .is_some_and(|state| state.limit.copies == 1)
    }

    /// Applies `limit` to the capacity that the node has just set.
    pub(super) fn set_sender_limit(&mut self, local: &Local, limit: Option<SenderLimit>) {
        let before = self.senders.take();
        self.senders = limit.map(|limit| SenderState {
            limit,
            cap: self.limits.cap,
            keep: self.limits.keep,
            is_root: false,
            detached_since: before.as_ref().and_then(|state| state.detached_since),
            replaced: before.as_ref().and_then(|state| state.replaced),
            next_trial: before.map_or(Time::ZERO, |state| state.next_trial),
        });
        self.apply_sender_limit(local);
    }

    /// Follows changes of the root and the parent, and drops the children beyond the limit.
    pub(super) fn enforce_sender_limit(&mut self, local: &mut Local) {
        self.apply_sender_limit(local);
        let (now, children) = (local.now, &self.children);
        let Some(state) = &mut self.senders else {
            return;
        };

        let is_detached = self.parent.is_none() && !state.is_root;
        state.detached_since = is_detached.then(|| state.detached_since.unwrap_or(now));
        state
            .replaced
            .take_if(|(id, until)| *until <= now || !children.contains_key(id));

        if self.is_sender() {
            self.drop_beyond_limit(local);
        }
    }

    /// Whether the limit applies to this member.
    pub(super) fn is_sender(&self) -> bool {
        self.senders
            .as_ref()
            .is_some_and(|state| state.is_root || state.limit.sends)
    }

    /// At a full sender: the child whose slot the member behind `offer` gets, if any.
    pub(super) fn replacement(&self, now: Time, offer: &ParentOffer) -> Option<Replacement> {
        // One replacement at a time.
        let is_settled = self.children.len() == usize::from(self.limits.cap)
            && self.children.values().all(Child::is_live);
        if !is_settled || offer.kind != OfferKind::Orphan || offer.cap == Some(0) {
            return None;
        }

        let candidates = self
            .live_children()
            .filter(|&(id, child)| !child.grounds.is_helper || self.demotes(now, id));
        let (id, child) = candidates.min_by_key(|(_, child)| {
            (
                child.slots.cap != Some(0),
                child.sums.covered,
                !child.contact.is_behind_router(),
            )
        })?;
        let is_trial = !is_better_parent(offer, child);
        let may_be_parent = !offer.full
            && offer.hint.router() != Some(HomeRouter::ChangesPorts)
            && self.senders.as_ref()?.next_trial <= now;

        let may_try =
            may_be_parent && offer.stranded.is_some() && child.sums.covered <= TRIAL_MEMBERS_MAX;
        (!is_trial || may_try).then_some(Replacement {
            child: id,
            is_trial,
        })
    }

    fn apply_sender_limit(&mut self, local: &Local) {
        let is_root = self.is_root(local);
        let Some(state) = &mut self.senders else {
            return;
        };

        state.is_root = is_root;
        let children_max = match (is_root, state.limit.sends) {
            (true, _) => state.limit.copies,
            // The edge to the parent counts too.
            (false, true) => state.limit.copies.saturating_sub(1),
            (false, false) => u8::MAX,
        };
        self.limits.cap = state.cap.min(children_max);
        self.limits.keep = state.keep.min(children_max);
    }

    /// Drops the replaced child, or else the smallest branches. They are referred to a child that
    /// stays.
    fn drop_beyond_limit(&mut self, local: &mut Local) {
        let mut children: Vec<_> = self
            .live_children()
            .filter(|&(id, child)| self.is_established(id, child))
            .collect();
        let surplus = children.len().saturating_sub(self.limits.cap.into());
        if surplus == 0 {
            return;
        }

        children.sort_by_key(|&(id, child)| {
            (
                Some(id) != self.replaced(),
                child.grounds.is_helper,
                child.slots.cap != Some(0),
                child.sums.covered,
            )
        });
        let (dropped, staying) = children.split_at(surplus);
        let dropped: Vec<NodeId> = dropped.iter().map(|&(id, _)| id).collect();
        let successor = staying.last().map(|(_, child)| &child.contact);
        let parent = self.parent.as_ref().map(|parent| &parent.contact);
        let next = successor.or(parent).cloned();

        for id in dropped {
            self.children.remove(&id);
            self.send_leave(local, id, LeaveReason::NoEdge, next.clone());
        }
    }

    /// Whether `child` holds its slot. A successor does so from its first heartbeat, which shows
    /// that it can take children.
    fn is_established(&self, id: NodeId, child: &Child) -> bool {
        child.acked.is_some() || self.replaced() == Some(id)
    }

    fn replaced(&self) -> Option<NodeId> {
        Some(self.senders.as_ref()?.replaced?.0)
    }
}

/// Whether the member behind `offer`, which can forward, is sure to serve more members than
/// `child`.
fn is_better_parent(offer: &ParentOffer, child: &Child) -> bool {
    if child.slots.cap == Some(0) {
        return true;
    }
    if offer.full {
        return false;
    }

    let is_easier_to_reach = child.contact.is_behind_router() && offer.hint.router().is_none();
    match offer.stranded {
        // The child's branch is unreachable for this member, but the reverse may work.
        Some(members) => offer.lends || is_easier_to_reach || members > child.sums.covered,
        // A helper comes only when members have found no parent.
        None => offer.lends && is_easier_to_reach && !offer.moving,
    }
}
