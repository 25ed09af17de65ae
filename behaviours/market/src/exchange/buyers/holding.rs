//! The holdings of one bidder: its marginal values, its slots by cell, and its release prices.

use std::sync::Arc;

use opus_core::{FlatMap, cache::prefetch};

use crate::{
    Cell, Money,
    exchange::{
        buyers::cheapest::{Cheapest, Memo},
        ctx::TRANSFER_ROUNDS,
        view::Views,
        wire::{HopPrices, LIKED_MAX, SlotRange},
    },
};

/// The slots and values of a local bidder.
///
/// The utility of `s` slots is the sum of the first `s` marginal values, minus the delay cost and
/// reserve of each slot.
#[derive(Debug)]
pub(crate) struct Holding {
    table: MarginalValues,
    /// The delay cost of a slot, sorted by cell. Unlisted cells are out of reach.
    costs: Vec<(Cell, Money)>,
    /// Cache derived from `costs` and the asks of the cells.
    cheapest: Memo,
    /// The cost of moving a running slot, spread over the expected lifetime of the move.
    pub(crate) move_cost: Money,
    held: FlatMap<Cell, CellHolding>,
    /// Total slots, including purchases that are not handed over yet.
    slots: u32,
    /// Slots that one pending trade may take away. Only purchases commit concurrently, and they
    /// lower the loss. Concurrent drops would meet floors more often in a crisis, but could gain
    /// less than was verified.
    pub(crate) dropping: u32,
    /// The current round.
    round: u64,
    /// Transfers to this bidder that the cell has not confirmed, by cell and round. They count
    /// immediately but may never arrive. An entry lasts until the cell reports the same count, or
    /// for [`PROMISE_ROUNDS`].
    promised: FlatMap<(Cell, u64), u32>,
}

/// A transfer is sent within a round of its promise, and is then applied or abandoned.
const PROMISE_ROUNDS: u64 = 1 + TRANSFER_ROUNDS as u64;

/// Slots in one cell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct CellHolding {
    slots: u32,
    /// Slots that a pending trade may move or take.
    bound: u32,
    /// The release prices last sent to the cell.
    sent: Option<HopPrices>,
    /// Whether the cell has a new agent or may have failed, and has not confirmed the slots since.
    unconfirmed: bool,
}

/// The value of each further slot to a bidder.
#[derive(Clone, Debug)]
pub(crate) struct MarginalValues {
    /// Millionths per second, in descending order.
    pub(crate) marginals: Arc<[i64]>,
    /// Number of leading slots whose bids are increased by `raise`.
    pub(crate) floor: u32,
    pub(crate) raise: Money,
}

impl Holding {
    pub(crate) fn new(table: MarginalValues, costs: Vec<(Cell, Money)>) -> Self {
        Self {
            table,
            costs,
            cheapest: Memo::default(),
            move_cost: Money::ZERO,
            held: FlatMap::new(),
            slots: 0,
            dropping: 0,
            round: 0,
            promised: FlatMap::new(),
        }
    }

    /// Replaces the values and delay costs but keeps the slots.
    pub(crate) fn revalue(&mut self, table: MarginalValues, costs: Vec<(Cell, Money)>) {
        self.table = table;
        self.costs = costs;
        self.cheapest.forget();
    }

    /// The value of the `nth` slot, counted from 1.
    pub(crate) fn marginal(&self, nth: u32) -> Money {
        let Some(at) = (nth as usize).checked_sub(1) else {
            return Money::NEVER;
        };
        let Some(&worth) = self.table.marginals.get(at) else {
            return Money::ZERO;
        };
        if nth <= self.table.floor {
            Money(worth) + self.table.raise
        } else {
            Money(worth)
        }
    }

    /// Number of slots that have no marginal value.
    pub(crate) fn unvalued_slots(&self) -> u32 {
        let valued = u32::try_from(self.table.marginals.len()).unwrap_or(u32::MAX);
        self.confirmed_slots().saturating_sub(valued)
    }

    /// Returns whether the bidder can be removed: it has no slots, demand or move cost.
    pub(crate) fn is_idle(&self) -> bool {
        let holds = self.slots > 0 || self.held.values().any(|held| held.slots > 0);
        let settled = self.dropping == 0 && self.promised.is_empty();
        !holds && settled && self.table.marginals.is_empty() && self.move_cost == Money::ZERO
    }

    pub(crate) fn costs(&self) -> &[(Cell, Money)] {
        &self.costs
    }

    /// The delay cost of a slot in `cell`; prohibitive if the cell is out of reach.
    pub(crate) fn cost(&self, cell: Cell) -> Money {
        self.known_cost(cell).unwrap_or(Money::MOST)
    }

    /// The delay cost of a slot in `cell`, or `None` if the cell is out of reach.
    pub(crate) fn known_cost(&self, cell: Cell) -> Option<Money> {
        let at = self.costs.binary_search_by_key(&cell, |&(cell, _)| cell);
        at.ok().map(|at| self.costs[at].1)
    }

    /// Starts loading the lists that release prices depend on.
    pub(crate) fn prefetch(&self) {
        self.held.prefetch();
        prefetch(self.costs.as_slice());
        self.table.marginals.first().inspect(|it| prefetch(*it));
    }

    /// The cheapest cells for this bidder.
    pub(crate) fn cheapest(&self, views: &Views) -> Cheapest {
        self.cheapest.get(&self.costs, views)
    }

    pub(crate) const fn slots(&self) -> u32 {
        self.slots
    }

    /// The slots that certainly exist. A bidder values its losses by them, or it would give up real
    /// slots for ones that turn out to be gone.
    fn confirmed_slots(&self) -> u32 {
        let unconfirmed = self.held.values().filter(|held| held.unconfirmed);
        unconfirmed.fold(self.slots, |left, held| left.saturating_sub(held.slots))
    }

    /// The number of slots that may leave their cell while the floor keeps running.
    ///
    /// A moved slot stops when its notice ends, but starts only when the notice of the tenant that
    /// it displaces has ended. The slots of a floor therefore move only to free slots, or to make
    /// room for another floor.
    pub(crate) fn movable(&self) -> u32 {
        if self.table.floor == 0 {
            return u32::MAX;
        }
        let bound: u32 = self.held.values().map(|held| held.bound).sum();
        self.confirmed_slots()
            .saturating_sub(self.table.floor.saturating_add(bound))
    }

    /// Starts a round and forgets old promises.
    pub(crate) fn begin_round(&mut self, round: u64) {
        self.round = round;
        self.promised
            .retain(|&(_, at), _| round <= at + PROMISE_ROUNDS);
    }

    /// The slots held in each cell, sorted by cell.
    pub(crate) fn held(&self) -> impl DoubleEndedIterator<Item = (Cell, u32)> {
        self.held.iter().map(|(&cell, held)| (cell, held.slots))
    }

    pub(crate) fn held_in(&self, cell: Cell) -> u32 {
        self.held.get(&cell).map_or(0, |held| held.slots)
    }

    /// Confirmed slots in `cell` that no pending trade has reserved.
    pub(crate) fn free_in(&self, cell: Cell) -> u32 {
        let held = self.held.get(&cell).filter(|held| !held.unconfirmed);
        held.map_or(0, |held| held.slots - held.bound)
    }

    /// The cells where [`Self::free_in`] is positive, in ascending order.
    pub(crate) fn open(&self) -> impl Iterator<Item = Cell> {
        let open = self.held.iter();
        let open = open.filter(|(_, held)| !held.unconfirmed && held.slots > held.bound);
        open.map(|(&cell, _)| cell)
    }

    /// Marks the slots in `cell` as unconfirmed or confirmed. Unconfirmed slots are not traded,
    /// because trading slots that do not exist spreads the error.
    pub(crate) fn set_unconfirmed(&mut self, cell: Cell, unconfirmed: bool) {
        if let Some(held) = self.held.get_mut(&cell) {
            held.unconfirmed = unconfirmed;
        }
    }

    /// Reserves free slots for a trade.
    pub(crate) fn bind(&mut self, cell: Cell, slots: u32) {
        let held = self.held.get_or_insert_with(cell, CellHolding::default);
        assert!(
            held.bound + slots <= held.slots,
            "only free slots can be reserved"
        );
        held.bound += slots;
    }

    pub(crate) fn unbind(&mut self, cell: Cell, slots: u32) {
        if let Some(held) = self.held.get_mut(&cell) {
            held.bound = held.bound.saturating_sub(slots);
        }
    }

    /// Counts bought slots before their handover, so that further slots are valued correctly.
    pub(crate) fn buy(&mut self, slots: u32) {
        // The counts come from peers and could overflow.
        self.slots = self.slots.saturating_add(slots);
    }

    /// Records the handover of bought slots.
    pub(crate) fn arrive(&mut self, cell: Cell, slots: u32) {
        if slots > 0 {
            self.held
                .get_or_insert_with(cell, CellHolding::default)
                .slots += slots;
        }
    }

    /// Like [`Self::arrive`], for a transfer that the cell has not confirmed yet.
    pub(crate) fn arrive_by_promise(&mut self, cell: Cell, slots: u32) {
        self.arrive(cell, slots);
        let promised = self.promised.get_or_insert_with((cell, self.round), || 0);
        *promised = promised.saturating_add(slots);
    }

    /// The slots in `cell` once its report is adopted. Slots that were promised may exceed `range`.
    pub(crate) fn corrected(&self, cell: Cell, range: SlotRange) -> u32 {
        let promised = self.promised.iter().filter(|((at, _), _)| *at == cell);
        let max = promised.fold(range.max.0, |max, (_, &slots)| max.saturating_add(slots));
        self.held_in(cell).max(range.min.0).min(max)
    }

    /// Adopts the count that `cell` reports.
    pub(crate) fn adopt(&mut self, cell: Cell, range: SlotRange) {
        let (held, count) = (self.held_in(cell), self.corrected(cell, range));

        if count > held {
            self.buy(count - held);
            self.arrive(cell, count - held);
        } else {
            self.drop_from(cell, held - count);
        }
        if count == range.min.0 && range.min == range.max {
            self.end_promises(cell);
        }
        self.set_unconfirmed(cell, false);
    }

    fn end_promises(&mut self, cell: Cell) {
        self.promised.retain(|&(at, _), _| at != cell);
    }

    /// Removes bought slots that never arrived.
    pub(crate) fn miss(&mut self, slots: u32) {
        self.slots = self.slots.saturating_sub(slots);
    }

    /// Removes all slots in a failed cell and returns their number.
    pub(crate) fn lose(&mut self, cell: Cell) -> u32 {
        self.end_promises(cell);
        let lost = self.held.remove(&cell).map_or(0, |held| held.slots);
        self.miss(lost);
        lost
    }

    /// Gives up slots in `cell`.
    pub(crate) fn drop_from(&mut self, cell: Cell, slots: u32) {
        self.leave(cell, slots);
        self.miss(slots);
    }

    /// Removes slots from `cell` as part of a move; the total is unchanged.
    pub(crate) fn leave(&mut self, cell: Cell, slots: u32) {
        if slots == 0 {
            return;
        }
        let held = self.held.get_or_insert_with(cell, CellHolding::default);
        assert!(slots <= held.slots, "only held slots can leave");
        held.slots -= slots;
        held.bound = held.bound.min(held.slots);
        if held.slots == 0 {
            self.held.remove(&cell);
        }
    }

    /// The loss from giving up the `nth` slot from the end, counted from 0, if it is in `cell`.
    pub(crate) fn loss(&self, cell: Cell, nth: u32) -> Money {
        self.marginal(self.confirmed_slots().saturating_sub(nth)) - self.cost(cell)
    }

    /// The release prices for a slot in `cell`; [`HopPrices::NEVER`] if no slot is free to trade.
    pub(crate) fn release_prices(&self, cell: Cell, views: &Views) -> HopPrices {
        if self.free_in(cell) == 0 {
            return HopPrices::NEVER;
        }
        self.release_prices_if_held(cell, views)
    }

    /// The cost of giving up a slot or moving it at the asks of other cells. The price for `h` hops
    /// uses only asks for `h - 1` hops.
    pub(crate) fn release_prices_if_held(&self, cell: Cell, views: &Views) -> HopPrices {
        // Skip the slots that a pending trade may take, since that trade ends soon.
        let cost = self.cost(cell);
        let lost = self.loss(cell, self.dropping) + self.move_cost;
        let here = cost - self.move_cost;
        let cheapest = self.cheapest(views);
        // The last price is for certificates, which need current asks.
        let elsewhere = [cheapest.steady_outside(cell), cheapest.outside(cell)];
        let mut moved = elsewhere.map(|price| price - here);
        if self.movable() == 0 {
            moved = moved.map(|price| price.max(Money::FLOORS));
        }
        let [once, twice] = moved.map(|price| price.min(lost));
        HopPrices([lost, once, twice])
    }

    /// Records release prices that reached the cell in another message.
    pub(crate) fn mark_sent(&mut self, cell: Cell, release_prices: HopPrices) {
        if let Some(held) = self.held.get_mut(&cell) {
            held.sent = Some(release_prices);
        }
    }

    /// Forces the release prices to be sent again. The reply shows that the cell is alive.
    pub(crate) fn mark_unsent(&mut self, cell: Cell) {
        if let Some(held) = self.held.get_mut(&cell) {
            held.sent = None;
        }
    }

    /// Like [`Self::mark_unsent`], for all cells that `which` selects.
    pub(crate) fn mark_unsent_where(&mut self, which: impl Fn(Cell) -> bool) {
        for (_, held) in self.held.iter_mut().filter(|(cell, _)| which(**cell)) {
            held.sent = None;
        }
    }

    /// Returns the release prices that changed significantly, by cell, and marks them as sent.
    pub(crate) fn take_price_changes(
        &mut self,
        views: &Views,
        threshold: PriceThreshold,
    ) -> Vec<(Cell, HopPrices)> {
        let mut changes = Vec::new();
        for (&cell, held) in &self.held {
            let prices = self.release_prices(cell, views);
            if held
                .sent
                .is_none_or(|sent| threshold.is_exceeded(sent, prices))
            {
                changes.push((cell, prices));
            }
        }
        for &(cell, prices) in &changes {
            self.mark_sent(cell, prices);
        }
        changes
    }

    /// The cells closer than `cell`, nearest first, with the delay cost saved per slot.
    pub(crate) fn liked(&self, cell: Cell) -> Vec<(Cell, Money)> {
        if self.movable() == 0 {
            return Vec::new();
        }
        let here = self.cost(cell);
        let nearer = self.costs.iter().filter(|&&(_, cost)| cost < here);
        let mut liked: Vec<(Cell, Money)> = Vec::new();
        for &(other, cost) in nearer {
            // The cells come in ascending order, so the lower one wins a tie.
            let at = liked.partition_point(|&(_, saved)| saved >= here - cost);
            if at < LIKED_MAX {
                liked.truncate(LIKED_MAX - 1);
                liked.insert(at, (other, here - cost));
            }
        }
        liked
    }

    /// The bidder's surplus if every slot cost `price`, delay included. Together with the revenue
    /// of the cells, it bounds the utility. The floor is bought at any price.
    pub(crate) fn surplus(&self, price: Money) -> i128 {
        let marginals = self.table.marginals.iter().enumerate();
        let bought =
            marginals.take_while(|&(at, &worth)| at < self.table.floor as usize || worth > price.0);
        bought
            .map(|(_, &worth)| i128::from(worth) - i128::from(price.0))
            .sum()
    }

    /// The value per second of the held slots, minus delay costs and each cell's `reserve`.
    /// Excludes the raise of the floor, and the slots `conceded` in each cell.
    pub(crate) fn utility(
        &self,
        reserve: impl Fn(Cell) -> Money,
        conceded: impl Fn(Cell) -> u32,
    ) -> i128 {
        let kept = self.held.iter().map(|(&cell, held)| {
            // Only reserved slots can be conceded, which saves the search for all others.
            let gone = if held.bound > 0 { conceded(cell) } else { 0 };
            (cell, held.slots.saturating_sub(gone))
        });
        let kept: Vec<(Cell, u32)> = kept.collect();
        let slots: usize = kept.iter().map(|&(_, slots)| slots as usize).sum();
        let sold = self.table.marginals.iter().take(slots);
        let worth: i128 = sold.map(|&worth| i128::from(worth)).sum();
        let spent = kept.iter().map(|&(cell, slots)| {
            i128::from(slots) * i128::from((self.cost(cell) + reserve(cell)).0)
        });
        worth - spent.sum::<i128>()
    }
}

/// The minimum price change that justifies a message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PriceThreshold {
    pub(super) money: Money,
    /// Number of leading prices to compare.
    pub(super) prices: usize,
}

impl PriceThreshold {
    #[cfg(test)]
    pub(crate) const fn any() -> Self {
        Self {
            money: Money::ZERO,
            prices: crate::exchange::wire::PRICES,
        }
    }

    /// Returns whether `new` differs enough from `old`.
    pub(crate) fn is_exceeded(&self, old: HopPrices, new: HopPrices) -> bool {
        (0..self.prices).any(|hop| {
            let (old, new) = (old.0[hop], new.0[hop]);
            Money((new - old).0.abs()) > self.money
        })
    }
}

#[cfg(test)]
mod tests;
