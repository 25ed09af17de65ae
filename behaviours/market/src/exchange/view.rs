//! An agent's view of all cells: their agents and prices.

use std::{collections::VecDeque, time::Duration};

use opus_core::{
    NodeId, Time,
    cache::{prefetch, prefetch_queue},
};

use crate::{
    Cell, Money,
    exchange::wire::{HopPrices, Price, Quote, RATES, Rates},
};

/// The cells that this agent knows.
#[derive(Debug)]
pub(crate) struct Views {
    max: usize,
    /// The asks of each cell, sorted by cell. Searches and scans read only this compact list. At
    /// most `max`. Overflow: a further cell is not traded with.
    cells: Vec<CellAsks>,
    /// The view of each entry of `cells`.
    entries: Vec<View>,
    /// Incremented whenever a cell is added or removed, or changes its ask.
    changes: u64,
    /// The results of the most recent changes; at most [`CHANGED_MAX`].
    changed: VecDeque<CellAsks>,
}

/// The two asks by which bidders rank a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CellAsks {
    pub(crate) cell: Cell,
    /// The ask that trades use.
    pub(crate) now: Money,
    /// The [`View::steady`] ask.
    pub(crate) steady: Money,
}

impl CellAsks {
    pub(crate) fn of(cell: Cell, view: &View) -> Self {
        Self {
            cell,
            now: view.quote.asks.last(),
            steady: view.steady(),
        }
    }
}

/// A price drop up to this percentage counts as steady immediately.
const SMALL_FALL: u32 = 12;

/// A cache that lags by more changes rescans all cells.
const CHANGED_MAX: usize = 32;

/// Upper bound of honest versions. A new agent continues from the last version, so it must not
/// overflow.
const VERSION_MAX: u64 = 1 << 60;

/// One cell as this agent knows it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct View {
    pub(crate) agent: NodeId,
    pub(crate) quote: Quote,
    pub(crate) epoch: u64,
    /// The certificate prices of `epoch`.
    pub(crate) fixed: Rates,
    /// Time of the last message or price from the cell.
    pub(crate) last_seen: Time,
    /// The ask without further moves at the start of this round and of the previous round.
    before: [Money; 2],
    /// Slots requested by this agent's unanswered bids.
    pub(crate) bid_for: u32,
    /// The newest version of the cell's book that the local holdings reflect.
    book_version: u64,
}

impl View {
    /// The highest ask without further moves during the last one to two rounds.
    ///
    /// A slot that just became cheap is about to be sold. If holders lowered their release prices
    /// immediately, one cheap slot would briefly make all cells look cheap and trigger useless
    /// bids. A drop of up to an eighth counts immediately: it causes no rush, and otherwise the
    /// last trades would wait for each other.
    pub(crate) fn steady(&self) -> Money {
        let now = self.quote.asks.0[0];
        let high = self.before.into_iter().fold(now, Money::max);
        if high - now <= high.percent(SMALL_FALL) {
            now
        } else {
            high
        }
    }

    /// Returns whether pending bids already cover all free slots. This keeps the bidders of one
    /// agent from competing for the same slot.
    pub(crate) const fn is_bid_for(&self) -> bool {
        self.quote.free.0 > 0 && self.bid_for >= self.quote.free.0
    }

    /// The certificate price with index `at` of `epoch`, or the reserve if it is unknown. The last
    /// price of one epoch is the first of the next.
    pub(crate) fn rate(&self, epoch: u64, at: usize) -> Money {
        let last_seen = if self.epoch == epoch {
            self.fixed[at]
        } else if self.epoch.checked_add(1) == Some(epoch) && at == 0 {
            self.fixed[RATES - 1]
        } else {
            Money::NEVER
        };
        if last_seen > Money::MOST {
            self.quote.reserve
        } else {
            last_seen
        }
    }
}

impl Views {
    pub(crate) const fn new(max: usize) -> Self {
        Self {
            max,
            cells: Vec::new(),
            entries: Vec::new(),
            changes: 0,
            changed: VecDeque::new(),
        }
    }

    /// A counter that changes whenever a cell is added or removed, or changes its ask.
    pub(crate) const fn changes(&self) -> u64 {
        self.changes
    }

    /// The changes, oldest first, since [`Self::changes`] returned `before`. `None` if there are
    /// too many or a cell was removed.
    pub(crate) fn changed_since(&self, before: u64) -> Option<impl Iterator<Item = CellAsks>> {
        let count = usize::try_from(self.changes - before).ok()?;
        let first = self.changed.len().checked_sub(count)?;
        Some(self.changed.range(first..).copied())
    }

    /// Starts loading the lists that searches and scans read.
    pub(crate) fn prefetch(&self) {
        prefetch(self.cells.as_slice());
        prefetch_queue(&self.changed);
    }

    /// Records that the asks of the cell with index `at` may have changed.
    fn change(&mut self, at: usize) {
        self.cells[at] = CellAsks::of(self.cells[at].cell, &self.entries[at]);
        self.changes += 1;
        if self.changed.len() == CHANGED_MAX {
            self.changed.pop_front();
        }
        self.changed.push_back(self.cells[at]);
    }

    /// Returns the index of `cell`, or its insertion point.
    fn position(&self, cell: Cell) -> Result<usize, usize> {
        self.cells.binary_search_by_key(&cell, |asks| asks.cell)
    }

    fn get_mut(&mut self, cell: Cell) -> Option<&mut View> {
        let at = self.position(cell).ok()?;
        self.entries.get_mut(at)
    }

    /// Starts a round and drops the oldest ask from each cell's history.
    pub(crate) fn begin_round(&mut self) {
        for at in 0..self.entries.len() {
            let view = &mut self.entries[at];
            let ask = view.quote.asks.0[0];
            if view.before != [ask; 2] {
                view.before = [ask, view.before[0]];
                self.change(at);
            }
        }
    }

    /// Adjusts the number of slots that unanswered bids request from `cell`.
    pub(crate) fn bid_for(&mut self, cell: Cell, change: i32) {
        if let Some(view) = self.get_mut(cell) {
            view.bid_for = view.bid_for.saturating_add_signed(change);
        }
    }

    pub(crate) fn get(&self, cell: Cell) -> Option<&View> {
        self.entries.get(self.position(cell).ok()?)
    }

    pub(crate) fn asks(&self, cell: Cell) -> HopPrices {
        self.get(cell)
            .map_or(HopPrices::NEVER, |view| view.quote.asks)
    }

    pub(crate) fn agent(&self, cell: Cell) -> Option<NodeId> {
        self.get(cell).map(|view| view.agent)
    }

    /// Applies a relayed price, which may be older than the known one. Returns the previous agent
    /// if the cell's agent has changed.
    pub(crate) fn on_price(&mut self, now: Time, price: &Price) -> Option<NodeId> {
        if price.quote.version > VERSION_MAX {
            return None;
        }
        let price = &Price {
            quote: clamped(price.quote),
            ..*price
        };
        let last_seen = View {
            agent: price.agent,
            quote: price.quote,
            epoch: price.epoch,
            fixed: price.fixed,
            last_seen: now,
            before: [price.quote.asks.0[0]; 2],
            bid_for: 0,
            book_version: 0,
        };
        let at = match self.position(price.cell) {
            Ok(at) => at,
            Err(at) => {
                if self.cells.len() < self.max {
                    if self.entries.len() == self.entries.capacity() {
                        self.entries.reserve_exact(1 + self.entries.len() / 4);
                    }
                    self.cells.insert(at, CellAsks::of(price.cell, &last_seen));
                    self.entries.insert(at, last_seen);
                    self.change(at);
                }
                return None;
            }
        };
        let view = &mut self.entries[at];
        view.last_seen = now;
        if price.epoch > view.epoch {
            view.epoch = price.epoch;
            view.fixed = price.fixed;
        } else if price.epoch == view.epoch {
            // Each certificate price is fixed once, so a known one stays.
            for (known, last_seen) in view.fixed.iter_mut().zip(price.fixed) {
                *known = last_seen.min(*known);
            }
        }
        if price.quote.version <= view.quote.version {
            return None;
        }
        let asks = std::mem::replace(&mut view.quote, price.quote).asks;
        let old = std::mem::replace(&mut view.agent, price.agent);
        if old != price.agent {
            view.book_version = 0;
        }
        if asks != price.quote.asks {
            self.change(at);
        }
        (old != price.agent).then_some(old)
    }

    /// Makes `agent` the agent of `cell` and returns the version of its last known price.
    pub(crate) fn take_over(&mut self, cell: Cell, agent: NodeId) -> u64 {
        self.get_mut(cell).map_or(0, |view| {
            view.agent = agent;
            view.quote.version
        })
    }

    pub(crate) fn mark_seen(&mut self, now: Time, cell: Cell) {
        if let Some(view) = self.get_mut(cell) {
            view.last_seen = now;
        }
    }

    /// Records that the local holdings reflect this version of the book of `cell`. Returns whether
    /// it is newer than all earlier ones.
    pub(crate) fn advance_book(&mut self, cell: Cell, version: u64) -> bool {
        self.get_mut(cell).is_some_and(|view| {
            let is_newer = version > view.book_version;
            view.book_version = view.book_version.max(version);
            is_newer
        })
    }

    /// Removes cells that have been silent for longer than `lasts`, unless they are `needed`.
    pub(crate) fn forget(&mut self, now: Time, lasts: Duration, needed: impl Fn(Cell) -> bool) {
        let before = self.cells.len();
        let stays = |(cell, view): (Cell, &View)| now - view.last_seen <= lasts || needed(cell);
        let stays: Vec<bool> = self.iter().map(stays).collect();
        let (mut cells, mut views) = (stays.iter(), stays.iter());
        self.cells.retain(|_| cells.next() == Some(&true));
        self.entries.retain(|_| views.next() == Some(&true));
        if self.cells.len() != before {
            self.entries.shrink_to(2 * self.entries.len());
            self.changes += 1;
            self.changed.clear();
        }
    }

    /// Marks a cell as not for sale until a newer price arrives.
    pub(crate) fn close(&mut self, cell: Cell) {
        if let Ok(at) = self.position(cell) {
            self.entries[at].quote.asks = HopPrices::NEVER;
            self.change(at);
        }
    }

    /// Applies a quote if its version is newer. Direct replies are more recent than relayed prices.
    pub(crate) fn on_quote(&mut self, cell: Cell, quote: Quote) {
        let quote = clamped(quote);
        if let Ok(at) = self.position(cell)
            && quote.version > self.entries[at].quote.version
            && quote.version <= VERSION_MAX
        {
            let asks = std::mem::replace(&mut self.entries[at].quote, quote).asks;
            if asks != quote.asks {
                self.change(at);
            }
        }
    }

    /// Returns each known cell in `costs` with its cost and view. `costs` must be sorted by cell.
    pub(crate) fn along<'a>(
        &'a self,
        costs: &'a [(Cell, Money)],
    ) -> impl Iterator<Item = (Cell, Money, &'a View)> {
        let known = self.indices_along(costs);
        known.map(|(at, cost)| (self.cells[at].cell, cost, &self.entries[at]))
    }

    /// Like [`Self::along`], with only the asks of each cell.
    pub(crate) fn asks_along<'a>(
        &'a self,
        costs: &'a [(Cell, Money)],
    ) -> impl Iterator<Item = (CellAsks, Money)> {
        let known = self.indices_along(costs);
        known.map(|(at, cost)| (self.cells[at], cost))
    }

    fn indices_along<'a>(
        &'a self,
        costs: &'a [(Cell, Money)],
    ) -> impl Iterator<Item = (usize, Money)> {
        let mut at = 0;
        costs.iter().filter_map(move |&(cell, cost)| {
            while self.cells.get(at)?.cell < cell {
                at += 1;
            }
            (self.cells[at].cell == cell).then_some((at, cost))
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Cell, &View)> {
        self.cells.iter().map(|asks| asks.cell).zip(&self.entries)
    }
}

/// Clamps the reserve to zero and the asks to the reserve. A negative price would attract all
/// bidders.
fn clamped(quote: Quote) -> Quote {
    let reserve = quote.reserve.max(Money::ZERO);
    Quote {
        reserve,
        asks: HopPrices(quote.asks.0.map(|ask| ask.max(reserve))),
        ..quote
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn price(cell: u64, version: u64, ask: i64) -> Price {
        Price {
            cell: Cell(cell),
            agent: NodeId::from_index(1),
            epoch: version / 10,
            fixed: [Money(ask); RATES],
            quote: Quote::flat(version, ask),
        }
    }

    #[test]
    fn relayed_price_does_not_overwrite_newer_quote() {
        let mut views = Views::new(4);
        views.on_price(Time(1), &price(7, 10, 100));
        views.on_quote(Cell(7), Quote::flat(12, 300));
        views.on_price(Time(3), &price(7, 11, 200));
        assert_eq!(views.asks(Cell(7)).last(), Money(300));
        views.on_price(Time(4), &price(7, 13, 400));
        assert_eq!(views.asks(Cell(7)).last(), Money(400));
    }

    #[test]
    fn clamps_asks_to_a_non_negative_reserve() {
        let mut views = Views::new(1);
        views.on_price(Time(1), &price(7, 1, -100));
        assert_eq!(views.asks(Cell(7)).last(), Money(1));
        let reserve = Money(-9);
        let cheap = Quote::flat(2, -100);
        views.on_quote(Cell(7), Quote { reserve, ..cheap });
        assert_eq!(views.asks(Cell(7)).last(), Money::ZERO);
        assert_eq!(views.get(Cell(7)).unwrap().quote.reserve, Money::ZERO);
    }

    #[test]
    fn maximum_epoch_does_not_overflow() {
        let mut views = Views::new(1);
        let last = Price {
            epoch: u64::MAX,
            ..price(7, 1, 100)
        };
        views.on_price(Time(1), &last);
        let view = views.get(Cell(7)).unwrap();
        assert_eq!(view.rate(0, 0), Money(1), "the reserve");
    }

    #[test]
    fn takeover_replaces_the_known_agent() {
        let mut views = Views::new(4);
        views.on_price(Time(1), &price(7, 10, 100));
        let me = NodeId::from_index(2);
        assert_eq!(views.take_over(Cell(7), me), 10);
        assert_eq!(views.take_over(Cell(8), me), 0);
        assert_eq!(views.agent(Cell(7)), Some(me));
    }

    #[test]
    fn silent_cells_make_room_for_new_ones() {
        let mut views = Views::new(2);
        views.on_price(Time::from_secs(1), &price(1, 1, 100));
        views.on_price(Time::from_secs(50), &price(2, 1, 100));
        let lasts = Duration::from_secs(20);
        views.forget(Time::from_secs(60), lasts, |cell| cell == Cell(1));
        views.on_price(Time::from_secs(60), &price(3, 1, 100));
        assert!(
            views.get(Cell(3)).is_none(),
            "the cell has a pending request"
        );
        views.forget(Time::from_secs(60), lasts, |_| false);
        views.on_price(Time::from_secs(60), &price(3, 1, 100));
        assert!(views.get(Cell(1)).is_none() && views.get(Cell(2)).is_some());
        assert!(views.get(Cell(3)).is_some());
    }

    #[test]
    fn along_yields_only_known_cells_with_a_cost() {
        let mut views = Views::new(2);
        for cell in [2, 5, 9] {
            views.on_price(Time(1), &price(cell, 1, 100));
        }
        let costs: Vec<_> = (1..7).map(|cell| (Cell(cell), Money(10))).collect();
        let met: Vec<_> = views.along(&costs).map(|(cell, ..)| cell).collect();
        assert_eq!(met, [Cell(2), Cell(5)]);
        assert!(views.get(Cell(9)).is_none(), "the third is over the limit");
    }

    #[test]
    fn steady_price_ignores_recent_drop() {
        let mut views = Views::new(1);
        views.on_price(Time(1), &price(7, 1, 100));
        views.on_price(Time(2), &price(7, 2, 10));
        let steady = |views: &Views| views.get(Cell(7)).unwrap().steady();
        assert_eq!(steady(&views), Money(100));
        views.begin_round();
        assert_eq!(steady(&views), Money(100), "the drop may be recent");
        views.begin_round();
        assert_eq!(steady(&views), Money(10));
        views.on_price(Time(3), &price(7, 3, 50));
        assert_eq!(steady(&views), Money(50), "an increase counts immediately");
    }
}
