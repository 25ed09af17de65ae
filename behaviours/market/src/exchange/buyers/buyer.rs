//! One local bidder: its pending bids, and its choice of the next purchase or move.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    backoff::BidBackoff,
    holding::{Holding, MarginalValues},
};
use crate::{
    Cell, Money,
    exchange::{
        config::{self, Config},
        view::Views,
        wire::HopPrices,
    },
};

/// Refusals at one price after which the backoff starts to double. By then the trades in progress
/// have settled.
const REFUSALS_BEFORE_DOUBLING: u32 = 3;

/// Reduces an ordinary ask to the delay cost of a few milliseconds. With the full ask, floors that
/// are bought under overload cost up to 0.13% of the optimum instead of 0.02%.
const FLOOR_ASK_DIVISOR: i64 = 1_000;

/// A local bidder with its holdings and pending bids.
#[derive(Debug)]
pub(super) struct Buyer {
    pub(super) holding: Holding,
    /// Pending bids by request number: at most `BiddingConfig::bids_open_max`, plus one move.
    pub(super) purchases: BTreeMap<u64, Purchase>,
    /// Recent refusals, by source cell (for a move) and target cell.
    refused: BTreeMap<(Option<Cell>, Cell), Refused>,
    /// Bids in this round so far.
    pub(super) tries: u32,
    round: u64,
    pub(super) backoff: BidBackoff,
}

/// A refusal: the price at that time, and the round of the next attempt.
#[derive(Clone, Copy, Debug)]
struct Refused {
    price: Money,
    until: u64,
    /// Number of refusals at this price.
    times: u32,
}

/// A pending bid.
#[derive(Clone, Copy, Debug)]
pub(super) struct Purchase {
    pub(super) cell: Cell,
    /// For a move: the source cell.
    pub(super) from: Option<Cell>,
    /// Slots requested, or after the commit, slots bought.
    pub(super) slots: u32,
    /// For a move: the value of each slot in the target cell.
    pub(super) worth: Money,
    /// For a purchase: the expected gain per slot at the time of the bid.
    pub(super) expected_gain: Money,
    /// The release prices sent with the commit; `None` before the commit.
    pub(super) release_prices: Option<HopPrices>,
}

impl Purchase {
    pub(super) const fn is_committed(&self) -> bool {
        self.release_prices.is_some()
    }
}

impl Buyer {
    pub(super) fn new(holding: Holding) -> Self {
        Self {
            holding,
            purchases: BTreeMap::new(),
            refused: BTreeMap::new(),
            tries: 0,
            round: 0,
            backoff: BidBackoff::default(),
        }
    }

    /// Creates a bidder that has slots but no marginal values yet, in `round`.
    pub(super) fn unvalued(round: u64) -> Self {
        let table = MarginalValues {
            marginals: Arc::new([]),
            floor: 0,
            raise: Money::ZERO,
        };
        let mut holding = Holding::new(table, Vec::new());
        holding.begin_round(round);
        Self::new(holding)
    }

    /// Returns whether the bidder has no slots, no demand and no pending bids.
    pub(super) fn is_idle(&self) -> bool {
        self.purchases.is_empty() && self.holding.is_idle()
    }

    /// Returns whether a committed trade is about to change the holdings in `cell`.
    pub(super) fn trades_in(&self, cell: Cell) -> bool {
        let mut purchases = self
            .purchases
            .values()
            .filter(|purchase| purchase.is_committed());
        purchases.any(|purchase| purchase.cell == cell || purchase.from == Some(cell))
    }

    /// The cells where committed trades will add slots, or return them on failure.
    pub(super) fn coming(&self) -> impl Iterator<Item = Cell> {
        let purchases = self
            .purchases
            .values()
            .filter(|purchase| purchase.is_committed());
        purchases.flat_map(|purchase| [Some(purchase.cell), purchase.from].into_iter().flatten())
    }

    /// Returns whether this route is in backoff.
    fn is_backing_off(&self, from: Option<Cell>, to: Cell) -> bool {
        let refused = self.refused.get(&(from, to));
        refused.is_some_and(|refused| self.round < refused.until)
    }

    pub(super) fn on_refused(&mut self, route: (Option<Cell>, Cell), price: Money) {
        let times = self.refused.get(&route).map_or(0, |refused| refused.times);
        let rest = config::REST_ROUNDS.nth(times.saturating_sub(REFUSALS_BEFORE_DOUBLING));
        let refused = Refused {
            price,
            until: self.round + u64::from(rest),
            times: times + 1,
        };
        self.refused.insert(route, refused);
    }

    pub(super) fn forget_refusals(&mut self, route: (Option<Cell>, Cell)) {
        self.refused.remove(&route);
    }

    /// Unanswered bids for additional slots.
    pub(super) fn bids(&self) -> impl Iterator<Item = &Purchase> {
        let open = |purchase: &&Purchase| purchase.from.is_none() && !purchase.is_committed();
        self.purchases.values().filter(open)
    }

    /// Starts a round and forgets refusals whose price has moved. Refused moves wait for their full
    /// backoff: most of them need a swap, which prices do not reveal.
    pub(super) fn begin_round(&mut self, round: u64, config: &Config, views: &Views) {
        self.tries = 0;
        self.backoff.begin_round(round);
        self.round = round;
        self.refused.retain(|&(from, cell), refused| {
            if from.is_some() {
                return round < refused.until + u64::from(config::REST_ROUNDS.max);
            }
            let moved = views.asks(cell).last() - refused.price;
            let moved = Money(moved.0.abs());
            moved <= refused.price.percent(2).max(config.gain_min)
        });
    }

    /// Returns the cheapest available cell, its price, and the second-best price. Prices include
    /// delay costs.
    ///
    /// A slot of the floor stays where it is bought, while prices soon change. `for_floor`
    /// therefore lets an ask below that of other floors only decide between equally near cells.
    pub(super) fn best(&self, views: &Views, for_floor: bool) -> Option<(Cell, Money, Money)> {
        let (mut best, mut second) = (None, Money::NEVER);
        for (cell, cost, view) in views.along(self.holding.costs()) {
            let mut ask = view.quote.asks.last();
            if for_floor && ask < Money::FLOORS {
                ask = Money(ask.0 / FLOOR_ASK_DIVISOR);
            }
            let price = cost + ask;
            let taken = || view.is_bid_for() || self.bids().any(|purchase| purchase.cell == cell);
            match best {
                Some((_, least)) if price >= least => {
                    if price < second && !self.is_backing_off(None, cell) && !taken() {
                        second = price;
                    }
                }
                _ if self.is_backing_off(None, cell) || taken() => {}
                _ => {
                    second = best.map_or(second, |(_, least)| least);
                    best = Some((cell, price));
                }
            }
        }
        best.map(|(cell, price)| (cell, price, second))
    }

    /// Returns the source and target of the best move of one slot, if it gains more than twice
    /// `least` at current prices.
    ///
    /// The target must be able to accept: either the move pays with the freed slot valued at its
    /// reserve, or a holder in the target prefers the source.
    pub(super) fn best_move(&self, views: &Views, least: Money) -> Option<(Cell, Cell)> {
        let holding = &self.holding;
        let cheapest = holding.cheapest(views);
        let needs_free = holding.movable() == 0;
        let (mut best, mut most) = (None, least + least);
        for from in holding.open() {
            let Some(view) = views.get(from) else {
                continue;
            };
            let here = holding.cost(from) + view.quote.asks.last() - holding.move_cost;
            if here - cheapest.outside(from) <= most {
                continue;
            }
            let idle = holding.cost(from) + view.quote.reserve - holding.move_cost;
            for (to, cost, view) in views.along(holding.costs()) {
                let price = cost + view.quote.asks.last();
                let gain = here - price;
                if gain <= most
                    || to == from
                    || view.is_bid_for()
                    || (needs_free && view.quote.free.0 == 0)
                    || self.is_backing_off(Some(from), to)
                {
                    continue;
                }
                let nearer = holding.cost(from) - holding.move_cost - cost;
                let swapped = || view.quote.liked.max_in(from).map(|saved| nearer + saved);
                let pays = |gain: Money| gain > least;
                if pays(idle - price) || (!needs_free && swapped().is_some_and(pays)) {
                    (best, most) = (Some((from, to)), gain);
                }
            }
        }
        best
    }
}
