//! What one pair holds and what it would pay: its marginal table, its slots by cell, its exits.

use std::sync::Arc;

use opus_core::FlatMap;

use crate::{
    Cell, Money,
    exchange::{
        cheapest::{Cheapest, Memo},
        tell::Change,
        view::Views,
        wire::{LIKED_MAX, Prices},
    },
};

/// A pair at the agent that owns it.
///
/// `s` slots are worth the sum of the first `s` marginals, less delay cost and reserve of each.
#[derive(Debug)]
pub(crate) struct Holding {
    table: Table,
    /// What a slot loses by delay, by cell, rising. Other cells are out of reach.
    costs: Vec<(Cell, Money)>,
    /// Of `costs` and what cells ask.
    cheapest: Memo,
    /// What it costs to move a running slot, spread over the time that a move should last.
    pub(crate) toll: Money,
    held: FlatMap<Cell, Held>,
    /// Slots in all: those held, and those that were bought and are not handed over yet.
    slots: u32,
    /// So many slots one trade may take away. *Beside it only buys commit, which lower its loss.*
    pub(crate) dropping: u32,
    /// The present round.
    round: u64,
    /// In which round its slots in a cell changed last; of the last few rounds.
    touched: FlatMap<Cell, u64>,
    /// Slots in a cell that a region gave it, and in which round last. They count at once, and may
    /// never come: until the cell has told its count, or for some rounds.
    promised: FlatMap<(Cell, Cell), (u32, u64)>,
}

/// A promise that was not kept is told within so many rounds.
const PROMISE_ROUNDS: u64 = 6;

/// Slots in one cell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Held {
    slots: u32,
    /// Those of them that a trade under way may move or take.
    bound: u32,
    /// The exits that the cell was told last.
    told: Option<Prices>,
    /// Whether the cell has a new agent, which has not said so far that they are there.
    doubted: bool,
}

/// What slots are worth to a pair.
#[derive(Clone, Debug)]
pub(crate) struct Table {
    /// Each further slot, per second, falling, millionths.
    pub(crate) marginals: Arc<[i64]>,
    /// So many of the first are bid for with `raise` above their worth.
    pub(crate) floor: u32,
    pub(crate) raise: Money,
}

impl Holding {
    pub(crate) fn new(table: Table, costs: Vec<(Cell, Money)>) -> Self {
        Self {
            table,
            costs,
            cheapest: Memo::default(),
            toll: Money::ZERO,
            held: FlatMap::new(),
            slots: 0,
            dropping: 0,
            round: 0,
            touched: FlatMap::new(),
            promised: FlatMap::new(),
        }
    }

    /// Another table, for example since demand changed; what is held stays.
    pub(crate) fn revalue(&mut self, table: Table, costs: Vec<(Cell, Money)>) {
        self.table = table;
        self.costs = costs;
        self.cheapest.forget();
    }

    /// What the `nth` slot is worth, from 1.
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

    /// Slots beyond those that its table values.
    pub(crate) fn beyond(&self) -> u32 {
        let valued = u32::try_from(self.table.marginals.len()).unwrap_or(u32::MAX);
        self.slots.saturating_sub(valued)
    }

    /// Whether it has no slot and wants none, no terms that would be lost, and no cell may count
    /// otherwise since its slots there changed a moment ago.
    pub(crate) fn is_idle(&self) -> bool {
        let holds = self.slots > 0 || self.held.values().any(|held| held.slots > 0);
        let settled = self.dropping == 0 && self.touched.is_empty();
        !holds && settled && self.table.marginals.is_empty() && self.toll == Money::ZERO
    }

    pub(crate) fn costs(&self) -> &[(Cell, Money)] {
        &self.costs
    }

    /// What a slot in `cell` loses by delay; never worth it if out of reach.
    pub(crate) fn cost(&self, cell: Cell) -> Money {
        self.known_cost(cell).unwrap_or(Money::MOST)
    }

    /// The same; `None` if out of reach.
    pub(crate) fn known_cost(&self, cell: Cell) -> Option<Money> {
        let at = self.costs.binary_search_by_key(&cell, |&(cell, _)| cell);
        at.ok().map(|at| self.costs[at].1)
    }

    /// The cells that are cheapest for it.
    pub(crate) fn cheapest(&self, views: &Views) -> Cheapest {
        self.cheapest.get(&self.costs, views)
    }

    pub(crate) const fn slots(&self) -> u32 {
        self.slots
    }

    /// A round begins; changes before `quiet` are forgotten.
    pub(crate) fn begin_round(&mut self, round: u64, quiet: u64) {
        self.round = round;
        self.touched.retain(|_, &mut touched| touched > quiet);
        self.promised
            .retain(|_, &mut (_, at)| round <= at + PROMISE_ROUNDS);
    }

    /// Whether its slots in `cell` changed lately.
    pub(crate) fn is_fresh(&self, cell: Cell) -> bool {
        self.touched.contains_key(&cell)
    }

    /// Cells with slots, rising, and how many.
    pub(crate) fn held(&self) -> impl DoubleEndedIterator<Item = (Cell, u32)> {
        self.held.iter().map(|(&cell, held)| (cell, held.slots))
    }

    pub(crate) fn held_in(&self, cell: Cell) -> u32 {
        self.held.get(&cell).map_or(0, |held| held.slots)
    }

    /// Slots in `cell` that no trade under way concerns, and that are there for sure.
    pub(crate) fn free_in(&self, cell: Cell) -> u32 {
        let held = self.held.get(&cell).filter(|held| !held.doubted);
        held.map_or(0, |held| held.slots - held.bound)
    }

    /// Cells where `free_in` is above 0, rising.
    pub(crate) fn open(&self) -> impl Iterator<Item = Cell> {
        let open = self.held.iter();
        let open = open.filter(|(_, held)| !held.doubted && held.slots > held.bound);
        open.map(|(&cell, _)| cell)
    }

    pub(crate) fn bound_in(&self, cell: Cell) -> u32 {
        self.held.get(&cell).map_or(0, |held| held.bound)
    }

    /// What it holds in `cell` may not be there: *who trades on what he has not spreads the error*.
    pub(crate) fn doubt(&mut self, cell: Cell, doubted: bool) {
        if let Some(held) = self.held.get_mut(&cell) {
            held.doubted = doubted;
        }
    }

    /// Keeps slots for a trade, at most those that are free.
    pub(crate) fn bind(&mut self, cell: Cell, slots: u32) {
        let held = self.held.get_or_insert_with(cell, Held::default);
        assert!(
            held.bound + slots <= held.slots,
            "only free slots are bound"
        );
        held.bound += slots;
    }

    pub(crate) fn unbind(&mut self, cell: Cell, slots: u32) {
        if let Some(held) = self.held.get_mut(&cell) {
            held.bound = held.bound.saturating_sub(slots);
        }
    }

    /// Bought, not handed over yet: it counts for what further ones are worth.
    pub(crate) fn buy(&mut self, slots: u32) {
        // Cells say how many there are: together they may lie beyond all numbers.
        self.slots = self.slots.saturating_add(slots);
    }

    /// What was bought is handed over.
    pub(crate) fn arrive(&mut self, cell: Cell, slots: u32) {
        self.touched.insert(cell, self.round);
        if slots > 0 {
            self.held.get_or_insert_with(cell, Held::default).slots += slots;
        }
    }

    /// The same for slots that the region `by` gives away, before their cell has confirmed it.
    pub(crate) fn arrive_by_promise(&mut self, (cell, by): (Cell, Cell), slots: u32) {
        self.arrive(cell, slots);
        let promised = self.promised.get_or_insert_with((cell, by), || (0, 0));
        *promised = (promised.0.saturating_add(slots), self.round);
    }

    /// So many slots of the region `by` never come to a cell. Gives how many it had promised.
    pub(crate) fn break_promise(&mut self, of: (Cell, Cell), slots: u32) -> u32 {
        let promised = self.promised.get_mut(&of);
        promised.map_or(0, |(promised, _)| {
            let broken = slots.min(*promised);
            *promised -= broken;
            broken
        })
    }

    /// The cell has told how many slots there are: no promise counts any more.
    pub(crate) fn end_promises(&mut self, cell: Cell) {
        self.promised.retain(|&(at, _), _| at != cell);
    }

    /// Slots that were bought never came.
    pub(crate) fn miss(&mut self, slots: u32) {
        self.slots = self.slots.saturating_sub(slots);
    }

    /// The cell is gone, and all slots there with it.
    pub(crate) fn lose(&mut self, cell: Cell) -> u32 {
        self.end_promises(cell);
        let lost = self.held.remove(&cell).map_or(0, |held| held.slots);
        self.miss(lost);
        lost
    }

    /// Slots leave for good.
    pub(crate) fn drop_from(&mut self, cell: Cell, slots: u32) {
        self.leave(cell, slots);
        self.miss(slots);
    }

    /// Slots leave one cell; the pair has as many in another.
    pub(crate) fn leave(&mut self, cell: Cell, slots: u32) {
        if slots == 0 {
            return;
        }
        self.touched.insert(cell, self.round);
        let held = self.held.get_or_insert_with(cell, Held::default);
        assert!(slots <= held.slots, "only held slots leave");
        held.slots -= slots;
        held.bound = held.bound.min(held.slots);
        if held.slots == 0 {
            self.held.remove(&cell);
        }
    }

    /// What the loss of the `nth` slot from the last costs, if it is one in `cell`; from 0.
    pub(crate) fn loss(&self, cell: Cell, nth: u32) -> Money {
        self.marginal(self.slots.saturating_sub(nth)) - self.cost(cell)
    }

    /// For how much it would leave a slot in `cell`; never if trades concern all of them.
    pub(crate) fn exits(&self, cell: Cell, views: &Views) -> Prices {
        if self.free_in(cell) == 0 {
            return Prices::NEVER;
        }
        self.exits_if_held(cell, views)
    }

    /// By giving a slot up, or by moving at what others ask. `exit^h` reads only asks of one hop
    /// less.
    pub(crate) fn exits_if_held(&self, cell: Cell, views: &Views) -> Prices {
        // Beyond what another trade may take: that one will be over soon.
        let lost = self.loss(cell, self.dropping) + self.toll;
        let here = self.cost(cell) - self.toll;
        let cheapest = self.cheapest(views);
        // The last is for certificates, which need the truth of the moment.
        let elsewhere = [cheapest.steadily_beside(cell), cheapest.beside(cell)];
        let [once, twice] = elsewhere.map(|price| (price - here).min(lost));
        Prices([lost, once, twice])
    }

    /// The cell has heard these with something else, so only what changes from here on is news.
    pub(crate) fn has_told(&mut self, cell: Cell, exits: Prices) {
        if let Some(held) = self.held.get_mut(&cell) {
            held.told = Some(exits);
        }
    }

    /// The cell is to hear of the exits again, whatever they are: if it lives it answers.
    pub(crate) fn tell_again(&mut self, cell: Cell) {
        if let Some(held) = self.held.get_mut(&cell) {
            held.told = None;
        }
    }

    /// The exits that their cells should hear of, by cell; from then on they count as told.
    pub(crate) fn news(&mut self, views: &Views, least: Change) -> Vec<(Cell, Prices)> {
        let cells: Vec<_> = self.held.keys().copied().collect();
        let exits = cells
            .into_iter()
            .map(|cell| (cell, self.exits(cell, views)));
        let mut exits: Vec<_> = exits.collect();
        exits.retain(|&(cell, exits)| {
            let held = self.held.get_mut(&cell);
            held.is_some_and(|held| {
                let news = held.told.is_none_or(|told| least.is_news(told, exits));
                if news {
                    held.told = Some(exits);
                }
                news
            })
        });
        exits
    }

    /// The cells nearer than `cell`, nearest first, with what a slot gains there by less delay.
    pub(crate) fn liked(&self, cell: Cell) -> Vec<(Cell, Money)> {
        let here = self.cost(cell);
        let nearer = self.costs.iter().filter(|&&(_, cost)| cost < here);
        let mut liked: Vec<_> = nearer.map(|&(other, cost)| (other, here - cost)).collect();
        liked.sort_by_key(|&(other, saved)| (std::cmp::Reverse(saved), other));
        liked.truncate(LIKED_MAX);
        liked
    }

    /// What the pair could gain if a slot cost `least` wherever it is best for it: an upper bound
    /// of its utility, together with what cells earn. The floor is bought at any price.
    pub(crate) fn surplus(&self, least: Money) -> i128 {
        let marginals = self.table.marginals.iter().enumerate();
        let bought =
            marginals.take_while(|&(at, &worth)| at < self.table.floor as usize || worth > least.0);
        bought
            .map(|(_, &worth)| i128::from(worth) - i128::from(least.0))
            .sum()
    }

    /// What the slots at hand are worth per second, less delay and what `reserve` says of idle
    /// ones; without the raise of the floor.
    pub(crate) fn utility(&self, reserve: impl Fn(Cell) -> Money) -> i128 {
        let slots: usize = self.held.values().map(|held| held.slots as usize).sum();
        let sold = self.table.marginals.iter().take(slots);
        let worth: i128 = sold.map(|&worth| i128::from(worth)).sum();
        let spent = self.held().map(|(cell, slots)| {
            i128::from(slots) * i128::from((self.cost(cell) + reserve(cell)).0)
        });
        worth - spent.sum::<i128>()
    }
}

#[cfg(test)]
mod tests;
