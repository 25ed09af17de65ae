//! Capacity: a member whose owner limits it feeds fewer children, possibly none.
//!
//! **Eviction.** A member with more children than its capacity evicts the children that can feed
//! the fewest others. An evicted child searches like an orphan, but keeps its parent until another
//! has accepted it, so it misses no frame. Children that find no parent stay, up to
//! [`Capacity::keep`]. The only exception follows below.
//!
//! **Displacement.** Members without capacity could fill all slots and lock out useful relays. A
//! full parent therefore accepts an orphan with much more capacity than one of its children. It
//! evicts that child, which then finds a slot below the orphan. Each displacement moves capacity
//! towards the root, so the process terminates. A new member overstates its capacity until it has
//! learnt the rate, so weak members can fill the extra slot too. The parent then drops an evicted
//! child at once, and refers it to the orphan.
//!
//! **Guests** need no slot, only room in the uplink. When that is short, they leave last. Those
//! that may have no other parent leave only beyond [`Capacity::keep`].
//!
//! **Free slots.** Children report whether their branch has a free slot. A refusal names those
//! branches first, so that a search finds even the last slot of a tree.

use opus_core::{Contact, HomeRouter, NodeId};

use super::{Child, TreeState};
use crate::{
    Capacity, Event, Exploration, config,
    local::Local,
    wire::{LeaveReason, OfferKind, ParentOffer, Pressure, Rate},
};

impl TreeState {
    pub(crate) fn set_capacity(&mut self, local: &Local, capacity: Capacity) {
        let limits = &mut self.limits;
        limits.cap = capacity.cap.min(limits.cap_max);
        limits.keep = capacity.keep.max(limits.cap);
        limits.leaf = capacity.leaf;
        limits.exploration = capacity.exploration;
        self.set_sender_limit(local, capacity.sender_limit);
    }

    /// At the root: sets the rate that heartbeats carry.
    pub(crate) fn announce_rate(&mut self, local: &mut Local, rate: Option<Rate>) {
        if self.is_root(local) && is_urgent(std::mem::replace(&mut self.limits.rate, rate), rate) {
            self.send_down_all(local);
        }
    }

    /// Takes the rate from the parent. Returns whether the children need it at once.
    pub(crate) fn adopt_rate(&mut self, local: &mut Local, rate: Option<Rate>) -> bool {
        let before = std::mem::replace(&mut self.limits.rate, rate);
        if before != rate {
            let overlay = self.overlay;
            local.event(Event::Rate { overlay, rate });
        }
        is_urgent(before, rate)
    }

    /// Evicts the children beyond the capacity, and revokes evictions that are no longer needed.
    pub(crate) fn update_evictions(&mut self, local: &mut Local) {
        self.enforce_sender_limit(local);
        if self.live_children().count() > usize::from(self.limits.keep) {
            self.limits.surplus_since.get_or_insert(local.now);
        } else {
            self.limits.surplus_since = None;
        }
        let evicted = self.surplus();
        let mut changed = Vec::new();
        for (id, child) in &mut self.children {
            let evicts = evicted.contains(id);
            if std::mem::replace(&mut child.evicted, evicts) != evicts {
                changed.push(*id);
            }
        }
        for child in changed {
            self.send_down(local, child, Pressure::None);
        }
    }

    /// Drops the children beyond [`Capacity::keep`] once their time to find a parent is over.
    pub(crate) fn drop_surplus(&mut self, local: &mut Local) {
        let since = self.limits.surplus_since;
        if since.is_none_or(|since| local.now.since(since) < config::EVICTION_DELAY) {
            return;
        }
        let keep = usize::from(self.limits.keep);
        let count = self.live_children().count().saturating_sub(keep);
        let next = self.parent.as_ref().map(|parent| parent.contact.clone());
        for id in self.surplus().into_iter().take(count) {
            self.children.remove(&id);
            self.send_leave(local, id, LeaveReason::NoEdge, next.clone());
        }
    }

    /// Maximum number of children, if the owner's limits or policy reduce that number.
    pub(crate) fn limited_cap(&self) -> Option<u8> {
        (self.limits.cap < self.limits.cap_max).then_some(self.limits.cap)
    }

    /// Whether this member looks for a better parent at all.
    pub(crate) fn explores(&self) -> bool {
        self.limits.exploration != Exploration::Off
    }

    /// Whether this member must save messages.
    pub(crate) fn is_frugal(&self) -> bool {
        self.limits.exploration != Exploration::Full
    }

    /// The reduced capacity, and whether the branch has a free slot. Trees without limits report
    /// neither to the parent.
    pub(crate) fn capacity_report(&self, local: &Local) -> (Option<u8>, bool) {
        let has_slot = self.are_slots_scarce() && self.is_rooted(local) && self.branch_has_slot();
        (self.limited_cap(), has_slot)
    }

    /// Whether slots may be scarce in this overlay, because some member has limits.
    pub(super) fn are_slots_scarce(&self) -> bool {
        self.limits_senders() || self.limits.rate.is_some() || self.limited_cap().is_some()
    }

    /// Whether an orphan may take the slot of a child with less capacity.
    pub(super) fn is_displaced_by(&self, offer: &ParentOffer) -> bool {
        let (children, cap) = (self.children.len(), usize::from(self.limits.cap));
        // One extra child at a time, unless the evicted children have nowhere to go.
        let is_stuck = !self
            .children
            .values()
            .any(|child| child.slots.free_in_branch);
        let has_extra = children <= self.limits.cap_max.into() || self.droppable(offer).is_some();
        let has_slot = children <= cap || (is_stuck && has_extra);
        let offered = offer.cap.unwrap_or(self.limits.cap_max);
        let is_weaker = |child: &Child| {
            !child.evicted
                && !child.is_useful_helper()
                && child.slots.cap.is_some_and(|cap| displaces(offered, cap))
        };
        offer.kind == OfferKind::Orphan
            && !offer.full
            && has_slot
            && children >= cap
            && self.live_children().any(|(_, child)| is_weaker(child))
    }

    /// Drops an evicted child if the extra slot is taken and `orphan` needs it.
    pub(crate) fn drop_for(&mut self, local: &mut Local, orphan: &Contact, offer: &ParentOffer) {
        let is_needed = self.children.len() > self.limits.cap_max.into()
            && !self.children.contains_key(&orphan.id)
            && !self.has_slot_for(offer, false);
        if is_needed && let Some(id) = self.droppable(offer) {
            self.children.remove(&id);
            self.send_leave(local, id, LeaveReason::NoEdge, Some(orphan.clone()));
        }
    }

    /// The evicted child with the smallest branch, if `offer` justifies dropping it. Its sender
    /// must lack a parent and need no claim, which could fail.
    fn droppable(&self, offer: &ParentOffer) -> Option<NodeId> {
        let is_certain = offer.leaf || self.parent.is_none();
        let evicted = self.live_children().filter(|(_, child)| child.evicted);
        let (id, _) = evicted.min_by_key(|(_, child)| child.sums.covered)?;
        (is_certain && !offer.moving).then_some(id)
    }

    /// The capacity plus the extra slots that violators hold, for which no child is evicted.
    fn slots_with_violators(&self) -> usize {
        let cap = self.limits.cap;
        if !self.gives_extra_slots_to_violators() {
            return cap.into();
        }

        let violators = self
            .live_children()
            .filter(|(_, child)| child.grounds.was_violator);
        (usize::from(cap) + violators.count()).min(Capacity::with_extra_slots(cap).into())
    }

    /// The children beyond the capacity, the most dispensable first. A limited sender has none,
    /// because it drops them at once.
    fn surplus(&self) -> Vec<NodeId> {
        if self.is_sender() {
            return Vec::new();
        }

        let limited = self.limited_cap().is_some();
        let in_slots = self
            .live_children()
            .filter(|&(id, _)| limited || !self.is_guest(id));
        let beyond_cap = in_slots.count().saturating_sub(self.slots_with_violators());
        let beyond_keep = self
            .live_children()
            .count()
            .saturating_sub(self.limits.keep.into());
        if beyond_cap == 0 && beyond_keep == 0 {
            return Vec::new();
        }

        let is_movable = |id: NodeId, child: &Child| {
            if self.is_guest(id) {
                limited && child.contact.hint.router() == Some(HomeRouter::KeepsPorts)
            } else {
                // Without limits of its own, a member keeps the helpers in its extra slots.
                limited || child.slots.cap.is_some()
            }
        };
        let mut children: Vec<(NodeId, &Child)> = self.live_children().collect();
        children.sort_by_key(|&(id, child)| {
            let cap = child.slots.cap.unwrap_or(u8::MAX);
            (
                !is_movable(id, child),
                child.is_useful_helper(),
                child.contact.hint.router(),
                self.is_guest(id),
                cap,
                !child.evicted,
                child.sums.covered,
            )
        });

        let movable = children
            .iter()
            .filter(|&&(id, child)| is_movable(id, child));
        let count = beyond_cap.min(movable.count()).max(beyond_keep);
        children.into_iter().take(count).map(|(id, _)| id).collect()
    }
}

/// Whether a member of capacity `offered` displaces a child of capacity `present`. Small
/// differences come from rounding, and are not worth a switch.
fn displaces(offered: u8, present: u8) -> bool {
    u16::from(offered) > 2 * u16::from(present)
}

/// Whether a new rate cannot wait for the next heartbeat.
fn is_urgent(before: Option<Rate>, after: Option<Rate>) -> bool {
    match (before, after) {
        (Some(before), Some(after)) => {
            let (old, new) = (before.bytes_per_s, after.bytes_per_s);
            before.measured != after.measured || old.min(new) <= old.max(new) / 2
        }
        (None, None) => false,
        (Some(_), None) | (None, Some(_)) => true,
    }
}
