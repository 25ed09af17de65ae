//! Capacity: a member whose owner limits it feeds fewer children, possibly none.
//!
//! *Eviction.* A member with more children than its capacity evicts those that can feed the fewest
//! others. An evicted child searches like an orphan, but keeps its parent until another one has
//! accepted it, so it misses no frame. Children that find no parent stay, up to [`Capacity::keep`].
//!
//! *Displacement.* Members without capacity could fill all slots, and keep out those that have
//! some. So a full parent accepts an orphan with much more capacity than one of its children, and
//! evicts that child, which then finds room below the orphan. Each displacement moves capacity
//! towards the root, so displacements end.
//!
//! *Room.* Children report whether their branch has a free slot. A refusal names those branches
//! first, so that a search finds even the last slot of a tree.

use opus_core::{NodeId, Time};

use crate::{
    Capacity, Event, Exploration,
    local::Local,
    member::{Child, Member},
    wire::{Offer, OfferKind, Parting, Pressure, Rate},
};

/// Restrictions of one member.
#[derive(Debug)]
pub(crate) struct Limits {
    /// Most children without restrictions.
    cap_max: u8,
    /// See [`Capacity::keep`].
    keep: u8,
    /// See [`Capacity::leaf`].
    pub(crate) leaf: bool,
    /// See [`Capacity::exploration`].
    pub(crate) exploration: Exploration,
    /// The time at which the number of children rose above `keep`.
    surplus_since: Option<Time>,
    /// The rate that the root announces.
    pub(crate) rate: Option<Rate>,
    /// The last [`Member::room_report`] that was sent to the parent.
    pub(crate) reported: (Option<u8>, bool),
}

impl Limits {
    /// No restrictions for a member that joined with `cap_max`.
    pub(crate) const fn new(cap_max: u8) -> Self {
        Self {
            cap_max,
            keep: u8::MAX,
            leaf: false,
            exploration: Exploration::Full,
            surplus_since: None,
            rate: None,
            reported: (None, false),
        }
    }
}

impl Child {
    /// Whether this child can offer a searching member neither a slot nor another candidate.
    pub(crate) fn is_dead_end(&self) -> bool {
        self.cap == Some(0) && !self.room
    }
}

impl Member {
    pub(crate) fn set_capacity(&mut self, local: &mut Local, capacity: Capacity) {
        self.cap = capacity.cap.min(self.limits.cap_max);
        self.limits.keep = capacity.keep.max(self.cap);
        self.limits.leaf = capacity.leaf;
        self.limits.exploration = capacity.exploration;
        if self.is_frugal() {
            self.haste = 0;
        }
        // With more capacity, an orphan may displace a member.
        if self.parent.is_none() && self.cap > 0 {
            self.search_anew(local);
        }
    }

    /// At the root: sets the rate that heartbeats carry.
    pub(crate) fn announce_rate(&mut self, local: &mut Local, rate: Option<Rate>) {
        if self.is_root(local) && is_urgent(std::mem::replace(&mut self.limits.rate, rate), rate) {
            self.beat_children(local);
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

    /// Acts on changes of the capacity and the edges. Called at the end of each mutation.
    pub(crate) fn enforce_capacity(&mut self, local: &mut Local) {
        self.mesh_restrict(local);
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
        if self.limits.reported != self.room_report(local) {
            self.send_up(local);
        }
    }

    /// Drops the children beyond [`Capacity::keep`] once their time to move is over.
    pub(crate) fn drop_surplus(&mut self, local: &mut Local) {
        let since = self.limits.surplus_since;
        if since.is_none_or(|since| local.now.since(since) < local.config.evict) {
            return;
        }
        let keep = usize::from(self.limits.keep);
        let count = self.live_children().count().saturating_sub(keep);
        let heir = self.parent.as_ref().map(|parent| parent.contact.clone());
        for id in self.surplus().into_iter().take(count) {
            self.children.remove(&id);
            self.part(local, id, Parting::NoEdge, heir.clone());
        }
    }

    /// Whether the sender of `offer` gets a slot.
    pub(crate) fn admits(&self, now: Time, from: NodeId, offer: &Offer) -> bool {
        match self.children.get(&from) {
            // An evicted child asks its own parent only to learn of siblings with room.
            Some(child) => !(child.evicted || (offer.moving && child.is_live())),
            None => self.has_room(now, from, offer) || self.is_displaced_by(offer),
        }
    }

    /// Most children, if the owner's limits or policy reduce that number.
    pub(crate) fn limited_cap(&self) -> Option<u8> {
        (self.cap < self.limits.cap_max).then_some(self.cap)
    }

    /// Whether this member saves messages.
    pub(crate) fn is_frugal(&self) -> bool {
        self.limits.exploration != Exploration::Full
    }

    /// Whether `id` is known to have no child slot. Probing or dialling it would be wasted.
    pub(crate) fn is_closed(&self, id: NodeId) -> bool {
        let seen = self.view.get(id).and_then(|peer| peer.standing);
        let of_child = self.children.get(&id).map(|child| child.cap);
        of_child.or(seen.map(|seen| seen.cap)) == Some(Some(0))
    }

    /// Whether this member or a descendant has a free slot.
    pub(crate) fn branch_has_room(&self) -> bool {
        self.slots(true) > 0 || self.live_children().any(|(_, child)| child.room)
    }

    /// Whether slots may be scarce in this overlay, because some member has limits.
    pub(crate) fn is_tight(&self) -> bool {
        self.limits.rate.is_some() || self.limited_cap().is_some()
    }

    /// The reduced capacity and whether the branch has room, for the parent. Trees without limits
    /// report neither.
    pub(crate) fn room_report(&self, local: &Local) -> (Option<u8>, bool) {
        let room = self.is_tight() && self.rooted(local) && self.branch_has_room();
        (self.limited_cap(), room)
    }

    /// Whether an orphan may take the slot of a child with less capacity.
    fn is_displaced_by(&self, offer: &Offer) -> bool {
        let (children, cap) = (self.children.len(), usize::from(self.cap));
        // One extra child at a time, unless the evicted children have nowhere to go.
        let is_stuck = !self.children.values().any(|child| child.room);
        let has_slot = children <= cap || (is_stuck && children <= self.limits.cap_max.into());
        let offered = offer.cap.unwrap_or(self.limits.cap_max);
        let is_weaker = |child: &Child| {
            !child.evicted && !child.lends && child.cap.is_some_and(|cap| displaces(offered, cap))
        };
        offer.kind == OfferKind::Orphan
            && !offer.full
            && has_slot
            && children >= cap
            && self.live_children().any(|(_, child)| is_weaker(child))
    }

    /// The children beyond the capacity, the most dispensable first.
    fn surplus(&self) -> Vec<NodeId> {
        let count = self.live_children().count().saturating_sub(self.cap.into());
        if count == 0 {
            return Vec::new();
        }
        // Without limits of its own, a member keeps the extra children that it gave to helpers.
        let limited = self.limited_cap().is_some();
        let movable = self.live_children();
        let movable = movable.filter(|(_, child)| limited || child.cap.is_some());
        let mut movable: Vec<(NodeId, &Child)> = movable.collect();
        movable.sort_by_key(|(_, child)| {
            let cap = child.cap.unwrap_or(u8::MAX);
            (
                child.lends && cap > 0,
                cap,
                !child.evicted,
                child.sums.covered,
            )
        });
        movable.into_iter().take(count).map(|(id, _)| id).collect()
    }
}

/// Whether a member of capacity `offered` displaces a child of capacity `present`. Small
/// differences come from rounding, and are not worth a move.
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
