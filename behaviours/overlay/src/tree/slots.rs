//! Child slots: their occupants, and the admission of new children.
//!
//! An eighth of the slots is reserved for orphans and violators. A member that only wants a cheaper
//! edge cannot use the reserve. Helpers have extra slots, which a root also gives to violators.

use opus_core::{Contact, HomeRouter, NodeId, Time};
use opus_model::Position;

use super::{Child, TreeState};
use crate::{
    AvoidReason, Avoided, Capacity,
    local::Local,
    wire::{HINTS_MAX, OfferKind, ParentOffer},
};

/// One slot in eight is reserved, unless there are fewer than four. With eight slots per member,
/// reserving a quarter makes the tree 4 to 10 % more expensive.
const RESERVE_DIVISOR: u8 = 8;

impl TreeState {
    /// Gives a slot to `child`. With `reserved`, the slot is only held until that time.
    pub(crate) fn insert_child(&mut self, mut child: Child, reserved: Option<Time>) {
        child.reserved = reserved;
        let (id, now) = (child.contact.id, child.last_heartbeat);
        self.children.insert(id, child);
        self.apply_demotion(now, id);
    }

    /// Turns a reservation into an edge. Returns `false` if the reservation is gone.
    pub(crate) fn confirm_child(&mut self, now: Time, id: NodeId) -> bool {
        let Some(child) = self.children.get_mut(&id) else {
            return false;
        };
        child.reserved = None;
        child.last_heartbeat = now;
        true
    }

    pub(crate) fn remove_child(&mut self, id: NodeId) -> Option<Child> {
        self.children.remove(&id)
    }

    pub(crate) fn expire_reservations(&mut self, now: Time) {
        self.children
            .retain(|_, child| child.reserved.is_none_or(|until| until > now));
    }

    /// Accounts for a branch with `slack_us` that is about to attach below `child`.
    pub(crate) fn limit_child_slack(&mut self, child: NodeId, slack_us: i64) {
        if let Some(child) = self.children.get_mut(&child) {
            child.slack_us = child.slack_us.min(slack_us);
        }
    }

    pub(crate) fn avoid(&mut self, now: Time, peer: NodeId, why: AvoidReason) {
        self.delivery.avoided.add(now, peer, why);
    }

    /// Whether claims have recently proved false here. A *wary* member gives up no working edge for
    /// a claim, because every false one would interrupt its branch again. An honest parent can be
    /// too slow for a bulk stream, so only a forgery counts there.
    pub(crate) fn is_wary(&self, now: Time) -> bool {
        self.avoided(now)
            .any(|it| it.why == AvoidReason::Forged || !self.feed().is_bulk())
    }

    pub(crate) fn has_forged(&self, now: Time, peer: NodeId) -> bool {
        self.avoided(now)
            .any(|it| it.peer == peer && it.why == AvoidReason::Forged)
    }

    /// Whether `peer` is a parent of last resort.
    pub(crate) fn avoids(&self, now: Time, peer: NodeId) -> bool {
        self.avoided(now).any(|it| it.peer == peer)
    }

    pub(crate) fn avoided(&self, now: Time) -> impl Iterator<Item = Avoided> {
        self.delivery.avoided.iter(now)
    }

    /// Records the report in the `offer` of a starved grandchild.
    pub(crate) fn on_starved_offer(&mut self, now: Time, from: NodeId, offer: &ParentOffer) {
        if let Some((id, members)) = offer.failed.zip(offer.starved)
            && let Some(child) = self.live_child(id)
        {
            let is_only = members.saturating_add(1) >= child.sums.covered;
            self.delivery.avoided.report(now, from, id, is_only);
            self.apply_demotion(now, id);
        }
    }

    pub(super) fn demotes(&self, now: Time, id: NodeId) -> bool {
        // With all of its slots, this member can refer to other children, and has no extra one.
        let needs_slot = self.limits_senders() || self.limited_cap().is_some();
        let mut avoided = self.avoided(now);
        needs_slot && avoided.any(|it| it.peer == id && it.why == AvoidReason::Reported)
    }

    /// Overrides the claims of child `id` if it is demoted, so that any member can replace it.
    pub(super) fn apply_demotion(&mut self, now: Time, id: NodeId) {
        let is_demoted = self.demotes(now, id);
        let Some(child) = self.children.get_mut(&id).filter(|_| is_demoted) else {
            return;
        };
        child.slots.cap = Some(0);
        child.slots.free = 0;
    }

    /// The child or reservation `id`.
    pub(crate) fn child(&self, id: NodeId) -> Option<&Child> {
        self.children.get(&id)
    }

    /// The child `id`, if it has been accepted.
    pub(crate) fn live_child(&self, id: NodeId) -> Option<&Child> {
        self.child(id).filter(|child| child.is_live())
    }

    /// The accepted children, in ascending order.
    pub(crate) fn live_children(&self) -> impl Iterator<Item = (NodeId, &Child)> {
        self.children
            .iter()
            .filter(|(_, child)| child.is_live())
            .map(|(&id, child)| (id, child))
    }

    /// Whether there are neither children nor reservations.
    pub(crate) fn is_childless(&self) -> bool {
        self.children.is_empty()
    }

    /// Whether children occupy a part of the reserve.
    pub(crate) fn is_crowded(&self) -> bool {
        self.regular_children() > usize::from(self.limits.cap - self.reserve())
    }

    /// Number of free slots, with or without the reserve.
    pub(crate) fn free_slots(&self, with_reserve: bool) -> u8 {
        let withheld = if with_reserve { 0 } else { self.reserve() };
        let taken = u8::try_from(self.children.len()).unwrap_or(u8::MAX);
        (self.limits.cap - withheld).saturating_sub(taken)
    }

    /// Whether this member or a descendant has a free slot.
    pub(crate) fn branch_has_slot(&self) -> bool {
        self.free_slots(true) > 0
            || self
                .live_children()
                .any(|(_, child)| child.slots.free_in_branch)
    }

    /// Whether the sender of `offer` gets a slot. `is_promised`: another violator is waiting for
    /// the last free slot.
    pub(crate) fn admits(
        &self,
        now: Time,
        from: NodeId,
        offer: &ParentOffer,
        is_promised: bool,
    ) -> bool {
        let is_stranded = offer.stranded.is_some();
        match self.children.get(&from) {
            // An evicted child asks its own parent only to learn of siblings with a free slot.
            Some(child) => !(child.evicted || (offer.moving && child.is_live())),
            None if self.is_guest(from) && offer.kind == OfferKind::Orphan => true,
            // Its claims would displace a child, which would at once displace it again.
            None if self.demotes(now, from) && !is_stranded => {
                self.has_slot_for(offer, is_promised)
            }
            None if self.is_sender() => {
                self.has_slot_for(offer, is_promised) || self.replacement(now, offer).is_some()
            }
            None => self.has_slot_for(offer, is_promised) || self.is_displaced_by(offer),
        }
    }

    /// The children to suggest to the refused member `refused`: first by free slots, then by
    /// distance.
    pub(crate) fn referrals(&self, refused: NodeId, position: Option<Position>) -> Vec<Contact> {
        let scarce = self.are_slots_scarce();
        let mut children: Vec<_> = self
            .live_children()
            .filter(|&(id, child)| id != refused && !child.is_dead_end())
            .map(|(_, child)| {
                let both = position.zip(child.position);
                let estimate_us = both.map_or(child.rtt_us, |(a, b)| a.estimate_us(b));
                let is_full = (child.slots.free == 0, scarce && !child.slots.free_in_branch);
                let is_hard_to_reach =
                    child.contact.hint.router() == Some(HomeRouter::ChangesPorts);
                (is_hard_to_reach, is_full, estimate_us, &child.contact)
            })
            .collect();
        children.sort_unstable();
        let best = children.into_iter().take(HINTS_MAX);
        best.map(|(.., contact)| contact.clone()).collect()
    }

    /// Free slots as reported to other members. A member that is cut off from the root reports 0.
    pub(super) fn advertised_slots(&self, local: &Local) -> u8 {
        if self.is_rooted(local) {
            self.free_slots(false)
        } else {
            0
        }
    }

    pub(super) fn has_slot_for(&self, offer: &ParentOffer, is_promised: bool) -> bool {
        let kind = offer.kind;
        if offer.lends && kind == OfferKind::Orphan && !self.is_sender() {
            return self.has_slot_for_helper();
        }
        let withheld = kind == OfferKind::Violator && is_promised;
        self.free_slots(kind != OfferKind::Cheaper) > u8::from(withheld)
            || (kind == OfferKind::Violator && self.free_slots_with_extra() > withheld.into())
    }

    /// Some members are within their bound only as children of the root, so no exchange of children
    /// helps if they outnumber its slots.
    pub(super) fn gives_extra_slots_to_violators(&self) -> bool {
        self.limits.shares_extra_slots && !self.is_sender() && self.limited_cap().is_none()
    }

    /// Free slots for violators, as far as the uplink feeds them; 0 unless they get extra ones.
    fn free_slots_with_extra(&self) -> usize {
        if !self.gives_extra_slots_to_violators() {
            return 0;
        }

        let slots = Capacity::with_extra_slots(self.limits.cap).min(self.limits.keep);
        usize::from(slots).saturating_sub(self.children.len())
    }

    fn has_slot_for_helper(&self) -> bool {
        self.regular_children() < Capacity::with_extra_slots(self.limits.cap).into()
    }

    pub(crate) fn set_guests(&mut self, guests: Vec<NodeId>) {
        self.limits.guests = guests.into_iter().take(u8::MAX.into()).collect();
    }

    pub(crate) fn has_guests(&self) -> bool {
        !self.limits.guests.is_empty()
    }

    pub(super) fn is_guest(&self, id: NodeId) -> bool {
        self.limits.guests.contains(&id) && !self.is_sender()
    }

    /// Number of children and reservations, without guests.
    fn regular_children(&self) -> usize {
        self.children
            .keys()
            .filter(|&&id| !self.is_guest(id))
            .count()
    }

    fn reserve(&self) -> u8 {
        if self.limits.cap < 4 {
            0
        } else {
            self.limits.cap.div_ceil(RESERVE_DIVISOR)
        }
    }
}
