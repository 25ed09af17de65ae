//! What an agent knows of the cells: who speaks for them, and what their slots cost.

use std::{collections::VecDeque, time::Duration};

use opus_core::{FlatMap, NodeId, Time};

use crate::{
    Cell, Money,
    exchange::wire::{Price, Prices, Quote, RATES, Rates},
};

/// The cells that an agent has heard of.
#[derive(Debug)]
pub(crate) struct Views {
    max: usize,
    /// At most `max`. Overflow: a further cell is not traded with.
    cells: FlatMap<Cell, View>,
    /// Rises whenever a cell comes or goes, or asks something else.
    changes: u64,
    /// Which cells the last changes were of; at most [`CHANGED_MAX`].
    changed: VecDeque<Cell>,
}

/// Such a fall of a price counts at once, percent.
const SMALL_FALL: u32 = 12;

/// Who is behind by more changes looks at all cells anew.
const CHANGED_MAX: usize = 32;

/// No honest version is above, and whoever takes a cell over goes on from the last one.
const VERSION_MAX: u64 = 1 << 60;

/// One cell as this agent knows it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct View {
    pub(crate) agent: NodeId,
    pub(crate) quote: Quote,
    pub(crate) epoch: u64,
    /// The prices of that epoch's certificate.
    pub(crate) fixed: Rates,
    /// When anything was heard of it last.
    pub(crate) heard: Time,
    /// What it asked, displacing nobody, when this round began and the one before.
    before: [Money; 2],
    /// Slots that our bids without an answer ask for.
    pub(crate) bid_for: u32,
}

impl View {
    /// The most that was asked within one to two rounds for a slot that displaces nobody.
    ///
    /// *What has just become cheap is about to be bought.* If those who could move there offered
    /// their own slots for less at once, one cheap slot would make all cells cheap for a moment,
    /// and everybody bid in vain. (A fall by an eighth counts at once: nobody runs for so little,
    /// and the last trades would wait for each other.)
    pub(crate) fn steady(&self) -> Money {
        let now = self.quote.asks.0[0];
        let high = self.before.into_iter().fold(now, Money::max);
        if high - now <= high.percent(SMALL_FALL) {
            now
        } else {
            high
        }
    }

    /// Whether our bids ask already for all slots that are free there: *the pairs of one agent do
    /// not run for the same slot*.
    pub(crate) const fn is_bid_for(&self) -> bool {
        self.quote.free.0 > 0 && self.bid_for >= self.quote.free.0
    }

    /// The `at`th price of an epoch's certificate; the reserve if it was not heard. The last of one
    /// epoch is the first of the next.
    pub(crate) fn rate(&self, epoch: u64, at: usize) -> Money {
        let heard = if self.epoch == epoch {
            self.fixed[at]
        } else if self.epoch.checked_add(1) == Some(epoch) && at == 0 {
            self.fixed[RATES - 1]
        } else {
            Money::NEVER
        };
        if heard > Money::MOST {
            self.quote.reserve
        } else {
            heard
        }
    }
}

impl Views {
    pub(crate) const fn new(max: usize) -> Self {
        Self {
            max,
            cells: FlatMap::new(),
            changes: 0,
            changed: VecDeque::new(),
        }
    }

    /// A number that is another whenever a cell has come or gone, or asks something else.
    pub(crate) const fn changes(&self) -> u64 {
        self.changes
    }

    /// The cells that ask something else since [`Self::changes`] was `before`; `None`: too many, or
    /// some are gone.
    pub(crate) fn changed_since(&self, before: u64) -> Option<impl Iterator<Item = Cell>> {
        let count = usize::try_from(self.changes - before).ok()?;
        let first = self.changed.len().checked_sub(count)?;
        Some(self.changed.range(first..).copied())
    }

    fn change(&mut self, cell: Cell) {
        self.changes += 1;
        if self.changed.len() == CHANGED_MAX {
            self.changed.pop_front();
        }
        self.changed.push_back(cell);
    }

    /// A round begins: what was asked before the last one counts no more.
    pub(crate) fn begin_round(&mut self) {
        let mut changed = Vec::new();
        for (&cell, view) in self.cells.iter_mut() {
            let ask = view.quote.asks.0[0];
            if view.before != [ask; 2] {
                view.before = [ask, view.before[0]];
                changed.push(cell);
            }
        }
        for cell in changed {
            self.change(cell);
        }
    }

    /// More slots of a cell, or fewer, are asked for by bids without an answer.
    pub(crate) fn bid_for(&mut self, cell: Cell, change: i32) {
        if let Some(view) = self.cells.get_mut(&cell) {
            view.bid_for = view.bid_for.saturating_add_signed(change);
        }
    }

    pub(crate) fn get(&self, cell: Cell) -> Option<&View> {
        self.cells.get(&cell)
    }

    pub(crate) fn asks(&self, cell: Cell) -> Prices {
        self.get(cell).map_or(Prices::NEVER, |view| view.quote.asks)
    }

    pub(crate) fn agent(&self, cell: Cell) -> Option<NodeId> {
        self.get(cell).map(|view| view.agent)
    }

    /// A price that went from mouth to mouth: it may be older than what is known. Gives the agent
    /// that spoke for the cell so far, if another does now.
    pub(crate) fn on_price(&mut self, now: Time, price: &Price) -> Option<NodeId> {
        if price.quote.version > VERSION_MAX {
            return None;
        }
        let price = &Price {
            quote: lawful(price.quote),
            ..*price
        };
        let heard = View {
            agent: price.agent,
            quote: price.quote,
            epoch: price.epoch,
            fixed: price.fixed,
            heard: now,
            before: [price.quote.asks.0[0]; 2],
            bid_for: 0,
        };
        let Some(view) = self.cells.get_mut(&price.cell) else {
            if self.cells.len() < self.max {
                self.cells.insert(price.cell, heard);
                self.change(price.cell);
            }
            return None;
        };
        view.heard = now;
        if price.epoch > view.epoch {
            view.epoch = price.epoch;
            view.fixed = price.fixed;
        } else if price.epoch == view.epoch {
            // A price is named once: what is known stands.
            for (known, heard) in view.fixed.iter_mut().zip(price.fixed) {
                *known = heard.min(*known);
            }
        }
        if price.quote.version <= view.quote.version {
            return None;
        }
        let asks = std::mem::replace(&mut view.quote, price.quote).asks;
        let old = std::mem::replace(&mut view.agent, price.agent);
        if asks != price.quote.asks {
            self.change(price.cell);
        }
        (old != price.agent).then_some(old)
    }

    /// We speak for `cell` from now on. Gives the version of the last price that was heard of it.
    pub(crate) fn take_over(&mut self, cell: Cell, agent: NodeId) -> u64 {
        self.cells.get_mut(&cell).map_or(0, |view| {
            view.agent = agent;
            view.quote.version
        })
    }

    pub(crate) fn on_heard(&mut self, now: Time, cell: Cell) {
        if let Some(view) = self.cells.get_mut(&cell) {
            view.heard = now;
        }
    }

    /// Cells that nothing was heard of for longer than `lasts` are not known any more, unless they
    /// are `needed`.
    pub(crate) fn forget(&mut self, now: Time, lasts: Duration, needed: impl Fn(Cell) -> bool) {
        let before = self.cells.len();
        self.cells
            .retain(|&cell, view| now - view.heard <= lasts || needed(cell));
        if self.cells.len() != before {
            self.changes += 1;
            self.changed.clear();
        }
    }

    /// Nothing is for sale there until a newer price is heard.
    pub(crate) fn close(&mut self, cell: Cell) {
        if let Some(view) = self.cells.get_mut(&cell) {
            view.quote.asks = Prices::NEVER;
            self.change(cell);
        }
    }

    /// *A price yields only to a newer version*: answers are fresh, what is passed on is not.
    pub(crate) fn on_quote(&mut self, cell: Cell, quote: Quote) {
        let quote = lawful(quote);
        if let Some(view) = self.cells.get_mut(&cell)
            && quote.version > view.quote.version
            && quote.version <= VERSION_MAX
        {
            let asks = std::mem::replace(&mut view.quote, quote).asks;
            if asks != quote.asks {
                self.change(cell);
            }
        }
    }

    /// Each cell that `costs` names and that is known, with its cost there. Both rise by cell.
    pub(crate) fn along<'a>(
        &'a self,
        costs: &'a [(Cell, Money)],
    ) -> impl Iterator<Item = (Cell, Money, &'a View)> {
        let mut views = self.cells.iter().peekable();
        costs.iter().filter_map(move |&(cell, cost)| {
            while views.next_if(|(known, _)| **known < cell).is_some() {}
            let (_, view) = views.next_if(|(known, _)| **known == cell)?;
            Some((cell, cost, view))
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Cell, &View)> {
        self.cells.iter().map(|(&cell, view)| (cell, view))
    }
}

/// *Nobody pays who comes*: else all would run to a cell that says so, and nowhere else.
fn lawful(quote: Quote) -> Quote {
    let reserve = quote.reserve.max(Money::ZERO);
    Quote {
        reserve,
        asks: Prices(quote.asks.0.map(|ask| ask.max(reserve))),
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
            quote: quote(version, ask),
        }
    }

    fn quote(version: u64, ask: i64) -> Quote {
        Quote {
            version,
            reserve: Money(1),
            asks: Prices([Money(ask); crate::exchange::wire::PRICES]),
            free: crate::exchange::wire::Slots(1),
            leaves: None,
            liked: crate::exchange::wire::Savings::default(),
        }
    }

    #[test]
    fn old_gossip_does_not_overwrite_a_fresh_answer() {
        let mut views = Views::new(4);
        views.on_price(Time(1), &price(7, 10, 100));
        views.on_quote(Cell(7), quote(12, 300));
        views.on_price(Time(3), &price(7, 11, 200));
        assert_eq!(views.asks(Cell(7)).last(), Money(300));
        views.on_price(Time(4), &price(7, 13, 400));
        assert_eq!(views.asks(Cell(7)).last(), Money(400));
    }

    #[test]
    fn no_slot_costs_less_than_its_reserve_and_that_is_not_below_nothing() {
        let mut views = Views::new(1);
        views.on_price(Time(1), &price(7, 1, -100));
        assert_eq!(views.asks(Cell(7)).last(), Money(1));
        let reserve = Money(-9);
        let cheap = quote(2, -100);
        views.on_quote(Cell(7), Quote { reserve, ..cheap });
        assert_eq!(views.asks(Cell(7)).last(), Money::ZERO);
        assert_eq!(views.get(Cell(7)).unwrap().quote.reserve, Money::ZERO);
    }

    #[test]
    fn a_price_of_the_last_epoch_there_is_harms_nobody() {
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
    fn who_takes_a_cell_over_is_its_agent_whatever_was_heard_of_it() {
        let mut views = Views::new(4);
        views.on_price(Time(1), &price(7, 10, 100));
        let me = NodeId::from_index(2);
        assert_eq!(views.take_over(Cell(7), me), 10);
        assert_eq!(views.take_over(Cell(8), me), 0);
        assert_eq!(views.agent(Cell(7)), Some(me));
    }

    #[test]
    fn cells_that_are_gone_make_room_for_others() {
        let mut views = Views::new(2);
        views.on_price(Time::from_secs(1), &price(1, 1, 100));
        views.on_price(Time::from_secs(50), &price(2, 1, 100));
        let lasts = Duration::from_secs(20);
        views.forget(Time::from_secs(60), lasts, |cell| cell == Cell(1));
        views.on_price(Time::from_secs(60), &price(3, 1, 100));
        assert!(
            views.get(Cell(3)).is_none(),
            "somebody was asked for a slot"
        );
        views.forget(Time::from_secs(60), lasts, |_| false);
        views.on_price(Time::from_secs(60), &price(3, 1, 100));
        assert!(views.get(Cell(1)).is_none() && views.get(Cell(2)).is_some());
        assert!(views.get(Cell(3)).is_some());
    }

    #[test]
    fn only_cells_that_both_lists_name_are_met() {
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
    fn what_has_just_become_cheap_is_not_counted_on_for_a_round() {
        let mut views = Views::new(1);
        views.on_price(Time(1), &price(7, 1, 100));
        views.on_price(Time(2), &price(7, 2, 10));
        let steady = |views: &Views| views.get(Cell(7)).unwrap().steady();
        assert_eq!(steady(&views), Money(100));
        views.begin_round();
        assert_eq!(
            steady(&views),
            Money(100),
            "it may have fallen a moment ago"
        );
        views.begin_round();
        assert_eq!(steady(&views), Money(10));
        views.on_price(Time(3), &price(7, 3, 50));
        assert_eq!(steady(&views), Money(50), "what rises counts at once");
    }
}
