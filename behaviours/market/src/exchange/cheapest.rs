//! The cheapest cells for a pair, kept until a price or a delay changes.
//!
//! In a calm market a pair looks each round for what it could gain, and a cell asks it again and
//! again for how much it would leave: all that needs no more than the two cheapest cells. In a
//! crowd prices change with each answer; mostly that of a cell which is neither.

use std::cell;

use crate::{
    Cell, Money,
    exchange::{
        view::{View, Views},
        wire::PRICES,
    },
};

/// The two cheapest cells, and what a slot costs there, delay and price together. Of equal ones the
/// first.
type Two = [(Money, Cell); 2];

const NOTHING: Two = [(Money(i64::MAX), Cell(u64::MAX)); 2];

/// The cheapest cells at present, and those that have been so for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cheapest {
    /// At the asks that trades go by.
    now: Two,
    /// At [`View::steady`] ones, of cells that displace nobody.
    steady: Two,
}

/// The last [`Cheapest`] of a pair, and for which [`Views::changes`] it holds.
#[derive(Debug, Default)]
pub(crate) struct Memo(cell::Cell<Option<(u64, Cheapest)>>);

impl Memo {
    /// What is known, or else what `costs` and `views` say.
    pub(crate) fn get(&self, costs: &[(Cell, Money)], views: &Views) -> Cheapest {
        let known = self.0.get().and_then(|(of, mut cheapest)| {
            let mut changed = views.changed_since(of)?;
            let follows = changed.all(|cell| cheapest.follow(cell, costs, views));
            follows.then_some(cheapest)
        });
        let cheapest = known.unwrap_or_else(|| Cheapest::new(costs, views));
        self.0.set(Some((views.changes(), cheapest)));
        cheapest
    }

    /// The costs are others from now on.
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
        for (cell, cost, view) in views.along(costs) {
            for (two, ask) in cheapest.both(view) {
                meet(two, (cost + ask, cell));
            }
        }
        cheapest
    }

    /// Both prices of a cell, beside the cheapest of their kind.
    fn both(&mut self, view: &View) -> [(&mut Two, Money); 2] {
        [
            (&mut self.now, view.quote.asks.last()),
            (&mut self.steady, view.steady()),
        ]
    }

    /// A cell asks something else. `false`: it was one of the cheapest, and others may be now.
    fn follow(&mut self, cell: Cell, costs: &[(Cell, Money)], views: &Views) -> bool {
        let cost = costs.binary_search_by_key(&cell, |&(cell, _)| cell);
        let (Ok(at), Some(view)) = (cost, views.get(cell)) else {
            return true;
        };
        let cost = costs[at].1;
        self.both(view).into_iter().all(|(two, ask)| {
            let price = cost + ask;
            let known = two.iter_mut().find(|(_, known)| *known == cell);
            match known {
                Some(known) if price > known.0 => return false,
                Some(known) => {
                    known.0 = price;
                    two.sort_unstable();
                }
                None => meet(two, (price, cell)),
            }
            true
        })
    }

    /// The least that a slot costs, at the asks that trades go by.
    pub(crate) const fn least(&self) -> Money {
        self.now[0].0
    }

    /// The least that it costs in another cell than `cell`.
    pub(crate) fn beside(&self, cell: Cell) -> Money {
        beside(self.now, cell)
    }

    /// The least that it has cost there for a while, if nobody else is displaced.
    pub(crate) fn steadily_beside(&self, cell: Cell) -> Money {
        beside(self.steady, cell)
    }
}

/// The two cheapest at the asks of most hops, which only certificates use.
pub(crate) fn two(costs: &[(Cell, Money)], views: &Views) -> [(Money, Cell); 2] {
    let mut two = NOTHING;
    for (cell, cost, view) in views.along(costs) {
        meet(&mut two, (cost + view.quote.asks.0[PRICES - 1], cell));
    }
    two
}

/// A cell that is none of the two.
fn meet(two: &mut Two, new: (Money, Cell)) {
    if new < two[0] {
        *two = [new, two[0]];
    } else if new < two[1] {
        two[1] = new;
    }
}

fn beside([first, second]: Two, cell: Cell) -> Money {
    if first.1 == cell { second.0 } else { first.0 }
}

#[cfg(test)]
mod tests {
    use opus_core::{NodeId, Time};
    use proptest::prelude::*;

    use super::*;
    use crate::exchange::wire::{Price, Prices, Quote, RATES, Savings};

    fn hear(views: &mut Views, cell: u64, version: u64, ask: i64) {
        let quote = Quote {
            version,
            reserve: Money(1),
            asks: Prices([Money(ask); PRICES]),
            free: crate::exchange::wire::Slots(1),
            leaves: None,
            liked: Savings::default(),
        };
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
    fn what_is_known_yields_to_each_change_of_prices_and_delays() {
        let mut views = Views::new(9);
        for (cell, ask) in [(1, 30), (2, 20), (3, 10)] {
            hear(&mut views, cell, 1, ask);
        }
        let costs = [1, 2, 3].map(|cell| (Cell(cell), Money(5)));
        let memo = Memo::default();
        let least = |views: &Views| memo.get(&costs, views).least();
        assert_eq!(least(&views), Money(15));
        assert_eq!(memo.get(&costs, &views).beside(Cell(3)), Money(25));
        hear(&mut views, 1, 2, 3);
        assert_eq!(least(&views), Money(8));
        views.close(Cell(1));
        assert_eq!(least(&views), Money(15));
        views.forget(Time::from_secs(9), std::time::Duration::ZERO, |cell| {
            cell == Cell(2)
        });
        assert_eq!(least(&views), Money(25));
        memo.forget();
        assert_eq!(memo.get(&[], &views).least(), Money(i64::MAX));
    }

    proptest! {
        #[test]
        fn whoever_follows_each_change_knows_what_a_new_look_says(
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
                    _ => hear(&mut views, cell, version, ask),
                }
                // Now and then several changes are followed at once.
                if what != 3 {
                    prop_assert_eq!(memo.get(&costs, &views), Cheapest::new(&costs, &views));
                }
            }
        }
    }
}
