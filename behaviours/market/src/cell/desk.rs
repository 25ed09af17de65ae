//! The desk of a cell's agent: what its nodes have and want, and on which of them its tenants sit.
//!
//! The market trades slots of the cell as a whole; here they become slots of nodes. A tenant stays
//! where it is as long as it can, and further slots go where it has the fewest, so that one node's
//! death costs it little. In a wide cell they go where its users are (`near.rs`), and follow these.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use opus_core::NodeId;
use opus_model::Place;

use super::{
    near::{CROWD_MS, Map, Reach},
    wire::{Choice, Offer, TENANTS_MAX},
};
use crate::{Cell, Money, Pair, exchange::wire::Slots};

mod choice;
mod follow;

/// Slots of one node. Overflow: further ones are not sold.
const SLOTS_MAX: u32 = 4_096;
/// No slot is free of charge.
const LEAST: Money = Money(1);
/// Of the slots that are to be seated or unseated, this part at a time: what is left of evenness
/// must not cost a step for each slot.
const PART: u32 = 64;
/// Rounds for which the tenants of a cell must have been the same before any changes nodes: while
/// slots change hands they are worth more than a shorter way.
const CALM: u32 = 10;

/// The nodes of a cell as its agent knows them: at most as many as a cluster has seats.
#[derive(Debug, Default)]
pub(super) struct Desk {
    nodes: BTreeMap<NodeId, Desked>,
    /// In whose name each heard from an agent last, and of how many nodes that cell was.
    names: BTreeMap<NodeId, (Cell, u32)>,
    /// Of the market's book that all tenants sit by, [`crate::exchange::Market::book_changes`].
    /// `None`: nodes have changed since, or somebody found no room.
    settled: Option<u64>,
    /// No tenant has a better place, and nothing has changed since.
    at_rest: bool,
    /// Rounds in which nobody changes nodes yet.
    waits: u32,
    /// The map of the cell, and of which places.
    map: (Vec<Place>, Option<Arc<Map>>),
}

#[derive(Debug, Default)]
struct Desked {
    slots: u32,
    place: Place,
    reserve: Money,
    choice: Choice,
    demand: BTreeMap<u64, f64>,
    tenants: BTreeMap<Pair, u32>,
}

impl Desked {
    fn used(&self) -> u32 {
        self.tenants.values().sum()
    }

    fn free(&self) -> u32 {
        self.slots.saturating_sub(self.used())
    }

    fn has(&self, pair: Pair) -> u32 {
        self.tenants.get(&pair).copied().unwrap_or(0)
    }

    /// Whether another slot of `pair` finds a place.
    fn takes(&self, pair: Pair) -> bool {
        self.free() > 0
            && self.choice.lets(pair.app)
            && (self.tenants.len() < TENANTS_MAX || self.tenants.contains_key(&pair))
    }
}

/// What distance is to the tenants of a cell.
#[derive(Clone, Copy)]
pub(super) struct Distances<'a> {
    /// The cell itself: users of other regions are far from all its nodes.
    pub(super) home: Option<Cell>,
    /// What a millisecond costs a slot of an application, in any unit.
    pub(super) cost: &'a dyn Fn(u64) -> f32,
}

/// Whether so many of the nodes that a cell had keep its name.
pub(super) const fn is_enough(left: u32, size: u32) -> bool {
    left as u64 * 3 >= size as u64 * 2
}

/// What a cell has to sell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Supply {
    pub(super) slots: u32,
    pub(super) reserve: Money,
}

impl Desk {
    /// Whether a node has told what it has.
    pub(super) fn knows(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// What a node has and wants. Its tenants count only when it is heard for the first time: from
    /// then on we say who they are.
    pub(super) fn on_offer(&mut self, node: NodeId, offer: &Offer) {
        let known = self.nodes.contains_key(&node);
        if let Some(cell) = offer.cell.filter(|_| !known) {
            self.names.insert(node, cell);
        }
        let desked = self.nodes.entry(node).or_default();
        let demand = offer.demand.0.iter();
        let demand = demand.map(|it| (it.app, it.slots.into())).collect();
        let slots = offer.slots.0.min(SLOTS_MAX);
        if !known || (desked.slots, &desked.choice) != (slots, &offer.choice) {
            (self.settled, self.at_rest) = (None, false);
        }
        desked.choice.clone_from(&offer.choice);
        self.at_rest &= (desked.slots, &desked.demand) == (slots, &demand);
        (desked.slots, desked.demand) = (slots, demand);
        // Coordinates never rest.
        if desked.place.has_moved(offer.place) {
            desked.place = offer.place;
            self.at_rest = false;
        }
        desked.reserve = offer.reserve;
        if !known {
            let mut free = desked.slots;
            for &(pair, Slots(slots)) in &offer.tenants.0 {
                let slots = slots.min(free);
                free -= slots;
                if slots > 0 {
                    desked.tenants.insert(pair, slots);
                }
            }
        }
    }

    /// A node is gone. Gives what its tenants lost, and what its users wanted.
    pub(super) fn remove(&mut self, node: NodeId) -> (BTreeMap<Pair, u32>, BTreeMap<u64, f64>) {
        self.names.remove(&node);
        self.settled = None;
        let gone = self.nodes.remove(&node).unwrap_or_default();
        (gone.tenants, gone.demand)
    }

    /// Who has told what it has, rising.
    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.keys().copied()
    }

    /// What the cell is called in the market. *A name stays with two thirds of the nodes that it
    /// was of*, so no two cells ever have one, however a cluster parts. Of several, since cells
    /// have merged, it is our `own`, or else that of most nodes. `None`: it has no name.
    pub(super) fn name(&self, own: Option<Cell>) -> Option<Cell> {
        let mut votes: BTreeMap<Cell, (u32, u32)> = BTreeMap::new();
        for &(cell, size) in self.names.values() {
            let (count, most) = votes.entry(cell).or_default();
            *count += 1;
            *most = size.max(*most);
        }
        let votes = votes.into_iter();
        let named = votes.filter(|(_, (count, size))| is_enough(*count, *size));
        let named = named.max_by_key(|&(cell, (count, _))| (Some(cell) == own, count, cell));
        named.map(|(cell, _)| cell)
    }

    /// The cell is another one from here on: no number of nodes is enough for the old name.
    pub(super) fn forget_name(&mut self) {
        for (_, size) in self.names.values_mut() {
            *size = u32::MAX;
        }
    }

    /// A node has come into `cell`. *Who changes cells takes its users along, and the slots that
    /// these have there*: they are those of our region from here on.
    pub(super) fn adopt(&mut self, node: NodeId, cell: Cell) {
        let size = u32::try_from(self.nodes.len()).unwrap_or(u32::MAX);
        let Some(desked) = self.nodes.get_mut(&node) else {
            return;
        };
        let former = self.names.insert(node, (cell, size));
        let Some((former, _)) = former.filter(|&(former, _)| former != cell) else {
            return;
        };
        self.settled = None;
        for (pair, slots) in std::mem::take(&mut desked.tenants) {
            let ours = pair.home() == former;
            let pair = if ours { pair.moved(cell) } else { pair };
            *desked.tenants.entry(pair).or_default() += slots;
        }
    }

    /// All that are here have heard this name from now on.
    pub(super) fn call(&mut self, cell: Cell) -> u32 {
        for node in self.nodes().collect::<Vec<_>>() {
            self.adopt(node, cell);
        }
        u32::try_from(self.nodes.len()).unwrap_or(u32::MAX)
    }

    /// What the cell sells at `ask`: slots of nodes whose operators want more than the others stay
    /// out until they are worth it.
    pub(super) fn supply(&self, ask: Money) -> Supply {
        let mut offers: Vec<_> = self.nodes.values().filter(|node| node.slots > 0).collect();
        offers.sort_by_key(|node| node.reserve);
        let all: u32 = offers.iter().map(|node| node.slots).sum();
        let mut below = 0;
        let middle = offers.iter().find(|node| {
            below += node.slots;
            below * 2 >= all
        });
        // Or who has no use for a slot would keep it: it is worth nothing, and costs nothing.
        let reserve = middle.map_or(LEAST, |node| node.reserve.max(LEAST));
        let sells = offers.iter();
        let sells = sells.filter(|node| node.reserve <= reserve.max(ask) || node.used() > 0);
        let slots = sells.map(|node| node.slots).sum();
        Supply { slots, reserve }
    }

    /// Slots that nobody has.
    pub(super) fn free(&self) -> u32 {
        self.nodes.values().map(Desked::free).sum()
    }

    /// Slots that each application could use in this cell.
    pub(super) fn demand(&self) -> BTreeMap<u64, f64> {
        let mut sums = BTreeMap::new();
        for node in self.nodes.values() {
            for (&app, slots) in &node.demand {
                *sums.entry(app).or_default() += slots;
            }
        }
        sums
    }

    /// Whose the slots are, over all nodes.
    pub(super) fn book(&self) -> BTreeMap<Pair, u32> {
        let mut book = BTreeMap::new();
        for node in self.nodes.values() {
            for (&pair, slots) in &node.tenants {
                *book.entry(pair).or_default() += slots;
            }
        }
        book
    }

    /// The tenants of a node, as it is told.
    pub(super) fn tenants(&self, node: NodeId) -> Vec<(Pair, Slots)> {
        let tenants = self.nodes.get(&node).map(|node| node.tenants.iter());
        let tenants = tenants.into_iter().flatten();
        tenants
            .map(|(&pair, &slots)| (pair, Slots(slots)))
            .collect()
    }

    /// Whether all tenants sit as the book of this number has them.
    pub(super) fn is_settled(&self, changes: u64) -> bool {
        self.settled == Some(changes)
    }

    /// All tenants sit as this book has them; `None`: they may not.
    pub(super) const fn settle(&mut self, changes: Option<u64>) {
        self.settled = changes;
    }

    /// Seats the tenants as the market's `book` has them. Gives the nodes whose tenants changed.
    /// What finds no room waits for the next time.
    pub(super) fn seat(
        &mut self,
        book: &BTreeMap<Pair, u32>,
        distances: Distances<'_>,
    ) -> BTreeSet<NodeId> {
        let mut changed = BTreeSet::new();
        self.clear_refused(&mut changed);
        let seated = self.book();
        let map = if seated == *book { None } else { self.map() };
        for (&pair, &slots) in &seated {
            let stays = book.get(&pair).copied().unwrap_or(0);
            let mut left = slots.saturating_sub(stays);
            while left > 0 {
                let reach = self.reach(map.as_deref(), distances, pair, stays);
                left -= self.unseat(pair, left, reach.as_ref(), &mut changed);
            }
        }
        self.clear_full(&mut changed);
        let seated = if changed.is_empty() {
            seated
        } else {
            self.book()
        };
        for (&pair, &slots) in book {
            let mut left = slots.saturating_sub(seated.get(&pair).copied().unwrap_or(0));
            while left > 0 {
                let reach = self.reach(map.as_deref(), distances, pair, slots);
                let some = self.seat_some(pair, left, reach.as_ref(), &mut changed);
                if some == 0 && !self.make_room(pair, &mut changed) {
                    break;
                }
                left -= some;
            }
        }
        if !changed.is_empty() {
            (self.at_rest, self.waits) = (false, CALM);
        }
        changed
    }

    /// Of whom `book` says that they have more slots than there was room for, and how many more.
    pub(super) fn unseated(&self, book: &BTreeMap<Pair, u32>) -> Vec<(Pair, u32)> {
        let seated = self.book();
        let lacks = book.iter().map(|(&pair, &slots)| {
            let seats = seated.get(&pair).copied().unwrap_or(0);
            (pair, slots.saturating_sub(seats))
        });
        lacks.filter(|&(_, slots)| slots > 0).collect()
    }

    /// `None`: its nodes are near each other.
    fn map(&mut self) -> Option<Arc<Map>> {
        let places = self.nodes.values().map(|node| node.place);
        if !places.clone().eq(self.map.0.iter().copied()) {
            let places: Vec<Place> = places.collect();
            let map = Map::new(&places).map(Arc::new);
            self.map = (places, map);
        }
        self.map.1.clone()
    }

    /// How far the users of `pair` are from each node, if that matters.
    fn reach(
        &self,
        map: Option<&Map>,
        distances: Distances<'_>,
        pair: Pair,
        slots: u32,
    ) -> Option<Reach> {
        let map = map?;
        if distances.home != Some(pair.home()) || (distances.cost)(pair.app.0) <= 0.0 {
            return None;
        }
        let nodes = self.nodes.values();
        #[expect(clippy::cast_possible_truncation, reason = "it was told as such")]
        let wanted = |node: &Desked| node.demand.get(&pair.app.0).map_or(0.0, |&it| it as f32);
        let wanted: Vec<f32> = nodes.clone().map(wanted).collect();
        let seats: Vec<u32> = nodes.map(|node| node.has(pair)).collect();
        map.reach(&wanted, &seats, slots)
    }

    /// Takes some of `slots` from `pair` where it has the most, or where its users are farthest; it
    /// has as many.
    fn unseat(
        &mut self,
        pair: Pair,
        slots: u32,
        reach: Option<&Reach>,
        changed: &mut BTreeSet<NodeId>,
    ) -> u32 {
        // Whom nobody would miss goes first.
        let far = |at: usize| match reach.map(|reach| reach.served_ms[at].as_ref()) {
            Some(Some(ways)) => ways[at],
            Some(None) => f32::MAX,
            None => 0.0,
        };
        let with = self.nodes.iter_mut().enumerate();
        let with = with.filter(|(_, (_, node))| node.has(pair) > 0);
        let most = with
            .map(|(at, (id, node))| (far(at) + crowd_ms(node.has(pair)), id, node))
            .max_by(|(one, ..), (other, ..)| one.total_cmp(other));
        let Some((_, &id, node)) = most else {
            return slots;
        };
        changed.insert(id);
        let some = (slots / PART).max(1).min(node.has(pair));
        node.drop_some(pair, some);
        some
    }

    /// Nodes that offer fewer slots than before lose tenants, who are seated elsewhere.
    fn clear_full(&mut self, changed: &mut BTreeSet<NodeId>) {
        for (&id, node) in &mut self.nodes {
            while node.used() > node.slots {
                let over = node.used() - node.slots;
                let last = node.tenants.last_key_value();
                let Some((&pair, &slots)) = last else { break };
                node.drop_some(pair, slots.min(over));
                changed.insert(id);
            }
        }
    }

    /// Gives some of `slots` to `pair`: where it has the fewest, or its users are nearest, and of
    /// these where most is free. 0: there is no room.
    fn seat_some(
        &mut self,
        pair: Pair,
        slots: u32,
        reach: Option<&Reach>,
        changed: &mut BTreeSet<NodeId>,
    ) -> u32 {
        let far = |at: usize| {
            reach
                .and_then(|reach| reach.left_ms.get(at))
                .unwrap_or(&0.0)
        };
        let free = self.nodes.iter_mut().enumerate();
        let free = free.filter(|(_, (_, node))| node.takes(pair));
        let best = free
            .map(|(at, (id, node))| (far(at) + crowd_ms(node.has(pair)), id, node))
            .min_by(|(one, _, a), (other, _, b)| {
                one.total_cmp(other).then(b.free().cmp(&a.free()))
            });
        let Some((_, &id, node)) = best else {
            return 0;
        };
        let some = (slots / PART).max(1).min(node.free());
        *node.tenants.entry(pair).or_default() += some;
        changed.insert(id);
        some
    }
}

/// What it weighs that a node has so many slots of an application already.
fn crowd_ms(has: u32) -> f32 {
    #[expect(clippy::cast_precision_loss, reason = "slots of a node")]
    let has = has as f32;
    CROWD_MS * has
}

impl Desked {
    fn drop_some(&mut self, pair: Pair, some: u32) {
        if let Some(slots) = self.tenants.get_mut(&pair) {
            *slots = slots.saturating_sub(some);
            if *slots == 0 {
                self.tenants.remove(&pair);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{OverlayId, pack::Few};

    use super::{super::wire::Demand, *};
    use crate::Region;

    pub(super) fn pair(app: u64) -> Pair {
        Pair {
            region: Region::default(),
            app: OverlayId(app),
        }
    }

    /// Nodes with so many slots each, and a name that they heard in a cell of `size`.
    fn desk(slots: &[u32], size: u32) -> Desk {
        let mut desk = Desk::default();
        for (&slots, index) in slots.iter().zip(0..) {
            let offer = Offer {
                cell: Some((Cell(7), size)),
                slots: Slots(slots),
                place: Place::default(),
                reserve: Money(i64::from(index) * 10),
                choice: Choice::default(),
                demand: Few(vec![Demand { app: 1, slots: 1.5 }]),
                tenants: Few::default(),
            };
            desk.on_offer(NodeId::from_index(index), &offer);
        }
        desk
    }

    /// Everybody is at home, and minds distance.
    pub(super) const HERE: Distances<'_> = Distances {
        home: Some(Cell(0)),
        cost: &|_| 1.0,
    };

    pub(super) fn seated(desk: &Desk) -> Vec<u32> {
        desk.nodes.values().map(Desked::used).collect()
    }

    #[test]
    fn a_tenant_is_spread_and_stays_where_it_is() {
        let mut desk = desk(&[4, 4, 4], 3);
        desk.seat(&BTreeMap::from([(pair(1), 6)]), HERE);
        assert_eq!(seated(&desk), [2, 2, 2]);
        let changed = desk.seat(&BTreeMap::from([(pair(1), 6), (pair(2), 1)]), HERE);
        assert_eq!(changed.len(), 1);
        desk.seat(&BTreeMap::from([(pair(1), 3), (pair(2), 1)]), HERE);
        assert_eq!(desk.book(), BTreeMap::from([(pair(1), 3), (pair(2), 1)]));
        let lost: u32 = desk.remove(NodeId::from_index(0)).0.values().sum();
        assert_eq!(desk.book().values().sum::<u32>(), 4 - lost);
    }

    #[test]
    fn a_node_that_offers_fewer_slots_has_its_tenants_moved() {
        let mut desk = desk(&[4, 4], 2);
        let book = BTreeMap::from([(pair(1), 6)]);
        desk.seat(&book, HERE);
        let less = Offer {
            slots: Slots(2),
            ..Offer::default()
        };
        desk.on_offer(NodeId::from_index(0), &less);
        desk.seat(&book, HERE);
        assert_eq!(seated(&desk), [2, 4]);
    }

    #[test]
    fn a_name_stays_with_two_thirds() {
        assert_eq!(desk(&[1, 1], 3).name(None), Some(Cell(7)));
        assert_eq!(desk(&[1, 1, 1], 5).name(None), None);
        assert_eq!(Desk::default().name(None), None);
    }

    #[test]
    fn who_finds_no_seat_is_named() {
        let mut desk = desk(&[2, 2], 2);
        let book = BTreeMap::from([(pair(1), 3), (pair(2), 3)]);
        desk.seat(&book, HERE);
        assert_eq!(desk.unseated(&book), [(pair(2), 2)]);
    }

    #[test]
    fn who_changes_cells_takes_its_users_and_their_slots_along() {
        let mut desk = desk(&[1, 1], 2);
        let elsewhere = pair(2).moved(Cell(9));
        let offer = Offer {
            cell: Some((Cell(5), 20)),
            slots: Slots(4),
            tenants: Few(vec![
                (pair(1).moved(Cell(5)), Slots(2)),
                (pair(1).moved(Cell(7)), Slots(1)),
                (elsewhere, Slots(1)),
            ]),
            ..Offer::default()
        };
        desk.on_offer(NodeId::from_index(2), &offer);
        desk.adopt(NodeId::from_index(2), Cell(7));
        let ours = pair(1).moved(Cell(7));
        assert_eq!(desk.book(), BTreeMap::from([(ours, 3), (elsewhere, 1)]));
        desk.forget_name();
        assert_eq!(desk.name(None), None);
        desk.call(Cell(8));
        let ours = pair(1).moved(Cell(8));
        assert_eq!(desk.book(), BTreeMap::from([(ours, 3), (elsewhere, 1)]));
    }

    #[test]
    fn operators_who_want_more_than_most_sell_when_it_is_paid() {
        let desk = desk(&[4, 4, 4], 3);
        let cheap = desk.supply(Money(0));
        assert_eq!((cheap.slots, cheap.reserve), (8, Money(10)));
        assert_eq!(desk.supply(Money(20)).slots, 12);
        assert_eq!(desk.demand(), BTreeMap::from([(1, 4.5)]));
    }
}
