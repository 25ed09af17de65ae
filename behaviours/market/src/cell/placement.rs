//! Placement: the agent's assignment of the cell's tenants to its nodes.
//!
//! The exchange trades the slots of a cell as one pool. This module maps them to nodes. A tenant
//! stays on its node as long as possible. New slots go to the node where the tenant has the fewest,
//! which limits the damage of a node failure. In a geographically wide cell, slots are placed near
//! their users and follow them (`distance.rs`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use opus_core::{NodeId, OverlayId};
use opus_model::OptionalPosition;

use super::{
    distance::{CROWD_MS, DelayMatrix, UserDelays, WIDE_ON_DEMAND_US, WIDE_US},
    wire::{AppFilter, MemberOffer, TENANTS_MAX},
};
use crate::{Bidder, Cell, Money, exchange::wire::Slots};

mod follow;
mod restricted;

/// Maximum slots per node. Overflow: further slots are not sold.
const SLOTS_MAX: u32 = 4_096;
/// Minimum reserve price.
const RESERVE_MIN: Money = Money(1);
/// Each step adds or removes 1/64 of the remaining slots. This keeps the spread even without one
/// step per slot.
const STEP_DIVISOR: u32 = 64;
/// Rounds without a change of tenants before slots follow their users. While slots are being
/// traded, their availability matters more than a shorter delay.
const STABLE_ROUNDS: u32 = 10;

/// The members of a cell and their tenants. Bounded by the maximum cluster size.
#[derive(Debug, Default)]
pub(super) struct Placement {
    nodes: BTreeMap<NodeId, MemberNode>,
    /// The cell ID that each member last received, and the size of that cell.
    cell_ids: BTreeMap<NodeId, (Cell, u32)>,
    /// The [`crate::exchange::Market::book_changes`] value that the placement reflects. `None` if
    /// members have changed since, or a tenant did not fit.
    settled: Option<u64>,
    /// Whether the last search found no better node for any slot, and the input is unchanged.
    converged: bool,
    /// Remaining rounds before slots may follow their users.
    wait_rounds: u32,
    /// For each on-demand tenant with a better node: its relative gain, summed over the rounds.
    regrets: BTreeMap<Bidder, f32>,
    /// Cached delay matrix, and the coordinates and the threshold that it was built from.
    map: (Vec<OptionalPosition>, u32, Option<Arc<DelayMatrix>>),
}

#[derive(Debug, Default)]
struct MemberNode {
    slots: u32,
    place: OptionalPosition,
    reserve: Money,
    choice: AppFilter,
    demand: BTreeMap<u64, f64>,
    tenants: BTreeMap<Bidder, u32>,
}

impl MemberNode {
    fn used(&self) -> u32 {
        self.tenants.values().sum()
    }

    fn free(&self) -> u32 {
        self.slots.saturating_sub(self.used())
    }

    fn has(&self, bidder: Bidder) -> u32 {
        self.tenants.get(&bidder).copied().unwrap_or(0)
    }

    /// A node that has tenants stays in the market, so that they need not move.
    fn sells_at(&self, price: Money) -> bool {
        self.reserve <= price || self.used() > 0
    }

    /// Returns whether the node can take another slot of `bidder`.
    fn has_room_for(&self, bidder: Bidder) -> bool {
        self.free() > 0
            && self.choice.allows(bidder.app)
            && (self.tenants.len() < TENANTS_MAX || self.tenants.contains_key(&bidder))
    }
}

/// The cost of distance for the tenants of a cell.
#[derive(Clone, Copy)]
pub(super) struct Distances<'a> {
    /// This cell. Users of other regions are equally far from all its nodes.
    pub(super) home: Option<Cell>,
    /// Returns an application's cost per slot and millisecond, in any unit.
    pub(super) cost: &'a dyn Fn(u64) -> f32,
    /// See [`super::AppTerms::is_on_demand`].
    pub(super) is_on_demand: &'a dyn Fn(OverlayId) -> bool,
}

/// Returns whether `left` of the cell's former `size` nodes are enough to keep its ID.
pub(super) const fn keeps_id(left: u32, size: u32) -> bool {
    left as u64 * 3 >= size as u64 * 2
}

/// The slots that a cell sells, and their reserve price.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Supply {
    pub(super) slots: u32,
    pub(super) reserve: Money,
}

impl Placement {
    /// Returns whether `node` has sent an offer.
    pub(super) fn knows(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// Records a member's supply and demand. Its tenants are only taken from its first offer; after
    /// that the agent assigns them.
    pub(super) fn on_offer(&mut self, node: NodeId, offer: &MemberOffer) {
        let known = self.nodes.contains_key(&node);
        if let Some(cell) = offer.cell.filter(|_| !known) {
            self.cell_ids.insert(node, cell);
        }
        let member = self.nodes.entry(node).or_default();
        let demand = offer.demand.0.iter();
        let demand = demand.map(|it| (it.app, it.slots.into())).collect();
        let slots = offer.slots.0.min(SLOTS_MAX);
        if !known || (member.slots, &member.choice) != (slots, &offer.choice) {
            (self.settled, self.converged) = (None, false);
        }
        member.choice.clone_from(&offer.choice);
        self.converged &= (member.slots, &member.demand) == (slots, &demand);
        (member.slots, member.demand) = (slots, demand);
        // Ignore the constant small drift of coordinates.
        if member.place.has_moved(offer.place) {
            member.place = offer.place;
            self.converged = false;
        }
        member.reserve = offer.reserve;
        if !known {
            let mut free = member.slots;
            for &(bidder, Slots(slots)) in &offer.tenants.0 {
                let slots = slots.min(free);
                free -= slots;
                if slots > 0 {
                    member.tenants.insert(bidder, slots);
                }
            }
        }
    }

    /// Removes a member. Returns the slots that its tenants lose, and its demand.
    pub(super) fn remove(&mut self, node: NodeId) -> (BTreeMap<Bidder, u32>, BTreeMap<u64, f64>) {
        self.cell_ids.remove(&node);
        self.settled = None;
        let gone = self.nodes.remove(&node).unwrap_or_default();
        (gone.tenants, gone.demand)
    }

    /// The members that have sent an offer, in ascending order.
    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.keys().copied()
    }

    /// Returns the cell ID that the members inherit, if any.
    ///
    /// An ID stays with two thirds of the nodes that had it, so two cells never share one after a
    /// split. After a merge, `own` takes precedence, then the ID with the most nodes.
    pub(super) fn inherited_id(&self, own: Option<Cell>) -> Option<Cell> {
        let mut votes: BTreeMap<Cell, (u32, u32)> = BTreeMap::new();
        for &(cell, size) in self.cell_ids.values() {
            let (count, best) = votes.entry(cell).or_default();
            *count += 1;
            *best = size.max(*best);
        }
        let votes = votes.into_iter();
        let named = votes.filter(|(_, (count, size))| keeps_id(*count, *size));
        let named = named.max_by_key(|&(cell, (count, _))| (Some(cell) == own, count, cell));
        named.map(|(cell, _)| cell)
    }

    /// Invalidates the old cell ID, so that no number of members can inherit it.
    pub(super) fn invalidate_id(&mut self) {
        for (_, size) in self.cell_ids.values_mut() {
            *size = u32::MAX;
        }
    }

    /// Assigns a member to `cell`. Its users move with it, so the slots that its former region
    /// holds on this node pass to the new region.
    pub(super) fn adopt(&mut self, node: NodeId, cell: Cell) {
        let size = u32::try_from(self.nodes.len()).unwrap_or(u32::MAX);
        let Some(member) = self.nodes.get_mut(&node) else {
            return;
        };
        let former = self.cell_ids.insert(node, (cell, size));
        let Some((former, _)) = former.filter(|&(former, _)| former != cell) else {
            return;
        };
        self.settled = None;
        for (bidder, slots) in std::mem::take(&mut member.tenants) {
            let of_app = bidder.home() == former;
            let bidder = if of_app { bidder.moved(cell) } else { bidder };
            *member.tenants.entry(bidder).or_default() += slots;
        }
    }

    /// Assigns all members to `cell` and returns their number.
    pub(super) fn adopt_all(&mut self, cell: Cell) -> u32 {
        for node in self.nodes().collect::<Vec<_>>() {
            self.adopt(node, cell);
        }
        u32::try_from(self.nodes.len()).unwrap_or(u32::MAX)
    }

    /// Returns the supply at price `ask`. Nodes with a reserve above the median join only when the
    /// price reaches their reserve.
    pub(super) fn supply(&self, ask: Money) -> Supply {
        let reserve = self.reserve();
        let nodes = self.nodes.values();
        let sells = nodes.filter(|node| node.sells_at(reserve.max(ask)));
        let slots = sells.map(|node| node.slots).sum();
        Supply { slots, reserve }
    }

    /// The median of the nodes' reserve prices. Each node counts once, so that one with many slots
    /// cannot price the whole cell out of the market.
    fn reserve(&self) -> Money {
        let offers = self.nodes.values().filter(|node| node.slots > 0);
        let mut reserves: Vec<_> = offers.map(|node| node.reserve).collect();
        reserves.sort_unstable();
        let middle = reserves.get(reserves.len().saturating_sub(1) / 2);
        // With a reserve of zero, a tenant would never release a worthless slot.
        middle.map_or(RESERVE_MIN, |&reserve| reserve.max(RESERVE_MIN))
    }

    /// Number of unassigned slots.
    pub(super) fn free(&self) -> u32 {
        self.nodes.values().map(MemberNode::free).sum()
    }

    /// The demand of each application in this cell, in slots.
    pub(super) fn demand(&self) -> BTreeMap<u64, f64> {
        let mut sums = BTreeMap::new();
        for node in self.nodes.values() {
            for (&app, slots) in &node.demand {
                *sums.entry(app).or_default() += slots;
            }
        }
        sums
    }

    /// The slots of each tenant, summed over all nodes.
    pub(super) fn book(&self) -> BTreeMap<Bidder, u32> {
        let mut book = BTreeMap::new();
        for node in self.nodes.values() {
            for (&bidder, slots) in &node.tenants {
                *book.entry(bidder).or_default() += slots;
            }
        }
        book
    }

    /// The tenants of a node, in wire format.
    pub(super) fn tenants(&self, node: NodeId) -> Vec<(Bidder, Slots)> {
        let tenants = self.nodes.get(&node).map(|node| node.tenants.iter());
        let tenants = tenants.into_iter().flatten();
        tenants
            .map(|(&bidder, &slots)| (bidder, Slots(slots)))
            .collect()
    }

    /// Returns whether the placement reflects this version of the book.
    pub(super) fn is_settled(&self, changes: u64) -> bool {
        self.settled == Some(changes)
    }

    /// Records the version of the book that the placement reflects; `None` marks it as outdated.
    pub(super) const fn settle(&mut self, changes: Option<u64>) {
        self.settled = changes;
    }

    /// Places the tenants according to `book` and returns the nodes whose tenants changed. Slots
    /// that do not fit are left for the next call.
    pub(super) fn place(
        &mut self,
        book: &BTreeMap<Bidder, u32>,
        distances: Distances<'_>,
    ) -> BTreeSet<NodeId> {
        let mut changed = BTreeSet::new();
        self.evict_rejected(&mut changed);
        let placed = self.book();
        let map = if placed == *book {
            None
        } else {
            self.map(book, distances)
        };
        for (&bidder, &slots) in &placed {
            let stays = book.get(&bidder).copied().unwrap_or(0);
            let mut left = slots.saturating_sub(stays);
            while left > 0 {
                let user_delays = self.user_delays(map.as_deref(), distances, bidder, stays);
                left -= self.remove_slots(bidder, left, user_delays.as_ref(), &mut changed);
            }
        }
        self.evict_excess(&mut changed);
        let placed = if changed.is_empty() {
            placed
        } else {
            self.book()
        };
        for (&bidder, &slots) in book {
            let mut left = slots.saturating_sub(placed.get(&bidder).copied().unwrap_or(0));
            while left > 0 {
                let user_delays = self.user_delays(map.as_deref(), distances, bidder, slots);
                let some = self.add_slots(bidder, left, user_delays.as_ref(), &mut changed);
                if some == 0 && !self.make_room(bidder, &mut changed) {
                    break;
                }
                left -= some;
            }
        }
        if !changed.is_empty() {
            (self.converged, self.wait_rounds) = (false, STABLE_ROUNDS);
        }
        changed
    }

    /// Returns the slots in `book` that are not placed on any node.
    pub(super) fn unplaced(&self, book: &BTreeMap<Bidder, u32>) -> Vec<(Bidder, u32)> {
        let placed = self.book();
        let lacks = book.iter().map(|(&bidder, &slots)| {
            let assigned = placed.get(&bidder).copied().unwrap_or(0);
            (bidder, slots.saturating_sub(assigned))
        });
        lacks.filter(|&(_, slots)| slots > 0).collect()
    }

    /// Returns the delay matrix, or `None` if all nodes are close to each other.
    fn map(
        &mut self,
        book: &BTreeMap<Bidder, u32>,
        distances: Distances<'_>,
    ) -> Option<Arc<DelayMatrix>> {
        let has_on_demand = book.keys().any(|it| (distances.is_on_demand)(it.app));
        let wide_us = if has_on_demand {
            WIDE_ON_DEMAND_US
        } else {
            WIDE_US
        };
        let places = self.nodes.values().map(|node| node.place);
        if wide_us != self.map.1 || !places.clone().eq(self.map.0.iter().copied()) {
            let places: Vec<OptionalPosition> = places.collect();
            let map = DelayMatrix::new(&places, wide_us).map(Arc::new);
            self.map = (places, wide_us, map);
        }
        self.map.2.clone()
    }

    /// Returns the delays between the users of `bidder` and each node, if distance matters.
    fn user_delays(
        &self,
        map: Option<&DelayMatrix>,
        distances: Distances<'_>,
        bidder: Bidder,
        slots: u32,
    ) -> Option<UserDelays> {
        let map = map?;
        if distances.home != Some(bidder.home()) || (distances.cost)(bidder.app.0) <= 0.0 {
            return None;
        }
        let nodes = self.nodes.values();
        #[expect(
            clippy::cast_possible_truncation,
            reason = "the demand was received as f32"
        )]
        let wanted =
            |node: &MemberNode| node.demand.get(&bidder.app.0).map_or(0.0, |&it| it as f32);
        let wanted: Vec<f32> = nodes.clone().map(wanted).collect();
        let assigned: Vec<u32> = nodes.map(|node| node.has(bidder)).collect();
        map.assign_users(&wanted, &assigned, slots)
    }

    /// Removes up to `slots` slots of `bidder` from the node where it has the most, or that is
    /// farthest from its users. Returns the number removed. `bidder` must have at least `slots`
    /// slots.
    fn remove_slots(
        &mut self,
        bidder: Bidder,
        slots: u32,
        user_delays: Option<&UserDelays>,
        changed: &mut BTreeSet<NodeId>,
    ) -> u32 {
        // Slots that serve no users go first.
        let delay_ms =
            |at: usize| match user_delays.map(|user_delays| user_delays.served_ms[at].as_ref()) {
                Some(Some(delays)) => delays[at],
                Some(None) => f32::MAX,
                None => 0.0,
            };
        let with = self.nodes.iter_mut().enumerate();
        let with = with.filter(|(_, (_, node))| node.has(bidder) > 0);
        let best = with
            .map(|(at, (id, node))| (delay_ms(at) + crowd_ms(node.has(bidder)), id, node))
            .max_by(|(one, ..), (other, ..)| one.total_cmp(other));
        let Some((_, &id, node)) = best else {
            return slots;
        };
        changed.insert(id);
        let some = (slots / STEP_DIVISOR).max(1).min(node.has(bidder));
        node.drop_some(bidder, some);
        some
    }

    /// Evicts tenants from nodes that reduced their supply, so that they are placed elsewhere.
    fn evict_excess(&mut self, changed: &mut BTreeSet<NodeId>) {
        for (&id, node) in &mut self.nodes {
            while node.used() > node.slots {
                let over = node.used() - node.slots;
                let last = node.tenants.last_key_value();
                let Some((&bidder, &slots)) = last else { break };
                node.drop_some(bidder, slots.min(over));
                changed.insert(id);
            }
        }
    }

    /// Adds up to `slots` slots of `bidder` to the node where it has the fewest, or that is closest
    /// to its users. Ties go to the node with the most free slots, and expensive nodes come last.
    /// Returns the number added; 0 if no node has room.
    fn add_slots(
        &mut self,
        bidder: Bidder,
        slots: u32,
        user_delays: Option<&UserDelays>,
        changed: &mut BTreeSet<NodeId>,
    ) -> u32 {
        let delay_ms = |at: usize| {
            user_delays
                .and_then(|user_delays| user_delays.left_ms.get(at))
                .unwrap_or(&0.0)
        };
        let reserve = self.reserve();
        let free = self.nodes.iter_mut().enumerate();
        let free = free.filter(|(_, (_, node))| node.has_room_for(bidder));
        let best = free
            .map(|(at, (id, node))| (delay_ms(at) + crowd_ms(node.has(bidder)), id, node))
            .min_by(|(one, _, a), (other, _, b)| {
                let cheap_first = b.sells_at(reserve).cmp(&a.sells_at(reserve));
                cheap_first
                    .then(one.total_cmp(other))
                    .then(b.free().cmp(&a.free()))
            });
        let Some((_, &id, node)) = best else {
            return 0;
        };
        let some = (slots / STEP_DIVISOR).max(1).min(node.free());
        *node.tenants.entry(bidder).or_default() += some;
        changed.insert(id);
        some
    }
}

/// Penalty, in milliseconds, for a node that already has `has` slots of the tenant.
fn crowd_ms(has: u32) -> f32 {
    #[expect(
        clippy::cast_precision_loss,
        reason = "slot counts of a node are small"
    )]
    let has = has as f32;
    CROWD_MS * has
}

impl MemberNode {
    fn drop_some(&mut self, bidder: Bidder, some: u32) {
        if let Some(slots) = self.tenants.get_mut(&bidder) {
            *slots = slots.saturating_sub(some);
            if *slots == 0 {
                self.tenants.remove(&bidder);
            }
        }
    }
}

#[cfg(test)]
mod tests;
