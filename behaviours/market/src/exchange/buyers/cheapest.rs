//! A cache of the cheapest cells for a bidder, valid until a price or delay changes.
//!
//! In a stable market, a bidder checks for possible gains each round and reports its release prices
//! repeatedly. Both need only the two cheapest cells. During a flash crowd each reply changes a
//! price, but rarely in one of these two cells.

use std::cell;

use crate::{
    Cell, Money,
    exchange::{
        view::{CellAsks, Views},
        wire::PRICES,
    },
};

/// The two cheapest cells with their cost per slot, delay included. Ties go to the lower cell.
type Two = [(Money, Cell); 2];

const NOTHING: Two = [(Money(i64::MAX), Cell(u64::MAX)); 2];

/// The cheapest cells at current prices and at steady prices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cheapest {
    /// At the asks that trades use.
    now: Two,
    /// At the [`CellAsks::steady`] asks, which involve no further move.
    steady: Two,
}

/// A bidder's last [`Cheapest`] and the [`Views::changes`] value that it reflects.
#[derive(Debug, Default)]
pub(crate) struct Memo(cell::Cell<Option<(u64, Cheapest)>>);

impl Memo {
    /// Returns the cached result, updated from `costs` and `views` if necessary.
    pub(crate) fn get(&self, costs: &[(Cell, Money)], views: &Views) -> Cheapest {
        let cached = self.0.get();
        if let Some((_, cheapest)) = cached.filter(|(of, _)| *of == views.changes()) {
            return cheapest;
        }
        let known = cached.and_then(|(of, mut cheapest)| {
            let mut changed = views.changed_since(of)?;
            let follows = changed.all(|asks| cheapest.follow(asks, costs));
            follows.then_some(cheapest)
        });
        let cheapest = known.unwrap_or_else(|| Cheapest::new(costs, views));
        self.0.set(Some((views.changes(), cheapest)));
        cheapest
    }

    /// Clears the cache after the delay costs changed.
    pub(crate) fn forget(&self) {
        self.0.set(None);
    }
}

impl Cheapest {
    fn new(costs: &[(Cell, Money)], views: &Views) -> Self {
        let mut cheapest = Self {
            now: NOTHING,
            steady: NOTHING,
        };
        for (asks, cost) in views.asks_along(costs) {
            for (two, ask) in cheapest.both(asks) {
                insert(two, (cost + ask, asks.cell));
            }
        }
        cheapest
    }

    /// Pairs each of the two rankings with the cell's price for that ranking.
    const fn both(&mut self, asks: CellAsks) -> [(&mut Two, Money); 2] {
        [(&mut self.now, asks.now), (&mut self.steady, asks.steady)]
    }

    /// Applies a price change of a cell. Returns `false` if one of the cheapest cells became more
    /// expensive, which requires a full scan.
    fn follow(&mut self, asks: CellAsks, costs: &[(Cell, Money)]) -> bool {
        let cell = asks.cell;
        // No delay cost is negative, so the ask alone rules out most cells.
        let is_out = |(two, ask): &(&mut Two, Money)| {
            *ask > two[1].0 && two.iter().all(|(_, known)| *known != cell)
        };
        if self.both(asks).iter().all(is_out) {
            return true;
        }
        let Ok(at) = costs.binary_search_by_key(&cell, |&(cell, _)| cell) else {
            return true;
        };
        let cost = costs[at].1;
        self.both(asks).into_iter().all(|(two, ask)| {
            let price = cost + ask;
            let known = two.iter_mut().find(|(_, known)| *known == cell);
            match known {
                Some(known) if price > known.0 => return false,
                Some(known) => {
                    known.0 = price;
                    two.sort_unstable();
                }
                None => insert(two, (price, cell)),
            }
            true
        })
    }

    /// The lowest cost of a slot at the asks that trades use.
    pub(crate) const fn lowest(&self) -> Money {
        self.now[0].0
    }

    /// The lowest cost of a slot outside `cell`.
    pub(crate) fn outside(&self, cell: Cell) -> Money {
        lowest_outside(self.now, cell)
    }

    /// The lowest steady cost of a slot outside `cell`, without a further move.
    pub(crate) fn steady_outside(&self, cell: Cell) -> Money {
        lowest_outside(self.steady, cell)
    }
}

/// The two cheapest cells at the asks with the most hops, which only certificates use.
pub(crate) fn two(costs: &[(Cell, Money)], views: &Views) -> [(Money, Cell); 2] {
    let mut two = NOTHING;
    for (cell, cost, view) in views.along(costs) {
        insert(&mut two, (cost + view.quote.asks.0[PRICES - 1], cell));
    }
    two
}

/// Inserts a cell that is not in `two` yet.
fn insert(two: &mut Two, new: (Money, Cell)) {
    if new < two[0] {
        *two = [new, two[0]];
    } else if new < two[1] {
        two[1] = new;
    }
}

fn lowest_outside([first, second]: Two, cell: Cell) -> Money {
    if first.1 == cell { second.0 } else { first.0 }
}

#[cfg(test)]
mod tests {
    use opus_core::{NodeId, Time};
    use proptest::prelude::*;

    use super::*;
    use crate::exchange::wire::{Price, Quote, RATES};

    fn receive(views: &mut Views, cell: u64, version: u64, ask: i64) {
        let quote = Quote::flat(version, ask);
        let price = Price {
            cell: Cell(cell),
            agent: NodeId::from_index(1),
            epoch: 1,
            fixed: [Money(1); RATES],
            quote,
        };
        views.on_price(Time(version), &price);
    }

    #[test]
    fn cache_follows_price_and_delay_changes() {
        let mut views = Views::new(9);
        for (cell, ask) in [(1, 30), (2, 20), (3, 10)] {
            receive(&mut views, cell, 1, ask);
        }
        let costs = [1, 2, 3].map(|cell| (Cell(cell), Money(5)));
        let memo = Memo::default();
        let least = |views: &Views| memo.get(&costs, views).lowest();
        assert_eq!(least(&views), Money(15));
        assert_eq!(memo.get(&costs, &views).outside(Cell(3)), Money(25));
        receive(&mut views, 1, 2, 3);
        assert_eq!(least(&views), Money(8));
        views.close(Cell(1));
        assert_eq!(least(&views), Money(15));
        views.forget(Time::from_secs(9), std::time::Duration::ZERO, |cell| {
            cell == Cell(2)
        });
        assert_eq!(least(&views), Money(25));
        memo.forget();
        assert_eq!(memo.get(&[], &views).lowest(), Money(i64::MAX));
    }

    proptest! {
        #[test]
        fn incremental_updates_match_a_full_scan(
            changes in prop::collection::vec((0..6_u64, 0..5_i64, 0..12_u8), 1..80)
        ) {
            let mut views = Views::new(9);
            let costs = [0, 1, 2, 3, 5].map(|cell| (Cell(cell), Money(i64::from(cell == 2))));
            let memo = Memo::default();
            for (version, (cell, ask, what)) in (1..).zip(changes) {
                match what {
                    0 => views.close(Cell(cell)),
                    1 => views.begin_round(),
                    2 => {
                        let lasts = std::time::Duration::ZERO;
                        views.forget(Time(version), lasts, |of| of != Cell(cell));
                    }
                    _ => receive(&mut views, cell, version, ask),
                }
                let asks = views.asks_along(&costs).map(|(asks, _)| asks);
                let plain = views.along(&costs).map(|(cell, _, view)| CellAsks::of(cell, view));
                prop_assert!(asks.eq(plain));
                // Sometimes let several changes accumulate.
                if what != 3 {
                    prop_assert_eq!(memo.get(&costs, &views), Cheapest::new(&costs, &views));
                }
            }
        }
    }
}
