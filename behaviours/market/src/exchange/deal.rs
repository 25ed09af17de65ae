//! The buyer's side of a trade: a bidder buys slots or moves them to a cheaper cell. Its agent
//! coordinates the trade.
//!
//! A buyer takes no lock. Its agent values the slots again when the vote arrives, and may take
//! fewer. Each trade therefore gains at least the verified amount in any commit order.

use std::{cmp::Reverse, collections::BTreeMap};

use opus_core::pack::Few;

use crate::{
    Cell, Money, Pair,
    exchange::{
        Config,
        backoff::Backoff,
        calls::{self, Caller, Timeout},
        command::{Event, Moved},
        holding::Holding,
        machine::Market,
        sale::worthwhile,
        view::Views,
        wire::{Bid, Body, Origin, Prices, SLOTS_MAX, Slots, Vote, Why},
    },
};

/// A local bidder with its holdings and pending bids.
#[derive(Debug)]
pub(crate) struct Buyer {
    pub(crate) holding: Holding,
    /// Pending bids by request number: at most `Config::bids_open_max`, plus one move.
    purchases: BTreeMap<u64, Purchase>,
    /// Recent refusals, by source cell (for a move) and target cell.
    refused: BTreeMap<(Option<Cell>, Cell), Refused>,
    /// Bids in this round so far.
    tries: u32,
    round: u64,
    backoff: Backoff,
}

/// Refusals at one price after which the backoff starts to double. By then the trades in progress
/// have settled.
const REFUSALS_BEFORE_DOUBLING: u32 = 3;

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
struct Purchase {
    cell: Cell,
    /// For a move: the source cell.
    from: Option<Cell>,
    /// Slots requested, or after the commit, slots bought.
    slots: u32,
    /// For a move: the value of each slot in the target cell.
    worth: Money,
    /// For a purchase: the expected gain per slot at the time of the bid.
    expected_gain: Money,
    /// The release prices sent with the commit; `None` before the commit.
    release_prices: Option<Prices>,
}

impl Purchase {
    const fn is_committed(&self) -> bool {
        self.release_prices.is_some()
    }
}

impl Buyer {
    pub(crate) fn new(holding: Holding) -> Self {
        Self {
            holding,
            purchases: BTreeMap::new(),
            refused: BTreeMap::new(),
            tries: 0,
            round: 0,
            backoff: Backoff::default(),
        }
    }

    /// Returns whether the bidder has no slots, no demand and no pending bids.
    pub(crate) fn is_idle(&self) -> bool {
        self.purchases.is_empty() && self.holding.is_idle()
    }

    /// Returns whether a committed trade is about to change the holdings in `cell`.
    pub(crate) fn trades_in(&self, cell: Cell) -> bool {
        let mut purchases = self
            .purchases
            .values()
            .filter(|purchase| purchase.is_committed());
        purchases.any(|purchase| purchase.cell == cell || purchase.from == Some(cell))
    }

    /// The cells where committed trades will add slots, or return them on failure.
    pub(crate) fn coming(&self) -> impl Iterator<Item = Cell> {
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

    fn on_refused(&mut self, route: (Option<Cell>, Cell), price: Money, config: &Config) {
        let times = self.refused.get(&route).map_or(0, |refused| refused.times);
        let doubled = times.saturating_sub(REFUSALS_BEFORE_DOUBLING).min(16);
        let rest = (config.rest_rounds << doubled).min(config.rest_rounds_max);
        let refused = Refused {
            price,
            until: self.round + rest,
            times: times + 1,
        };
        self.refused.insert(route, refused);
    }

    /// Unanswered bids for additional slots.
    fn bids(&self) -> impl Iterator<Item = &Purchase> {
        let open = |purchase: &&Purchase| purchase.from.is_none() && !purchase.is_committed();
        self.purchases.values().filter(open)
    }

    /// Starts a round and forgets refusals whose price has moved. Refused moves wait for their full
    /// backoff: most of them need a swap, which prices do not reveal.
    pub(crate) fn begin_round(&mut self, round: u64, config: &Config, views: &Views) {
        self.tries = 0;
        self.backoff.begin_round(round);
        self.round = round;
        self.refused.retain(|&(from, cell), refused| {
            if from.is_some() {
                return round < refused.until + config.rest_rounds_max;
            }
            let moved = views.asks(cell).last() - refused.price;
            let moved = Money(moved.0.abs());
            moved <= refused.price.percent(2).max(config.gain_min)
        });
    }

    /// Returns the cheapest available cell, its price, and the second-best price. Prices include
    /// delay costs.
    fn best(&self, views: &Views) -> Option<(Cell, Money, Money)> {
        let (mut best, mut second) = (None, Money::NEVER);
        for (cell, cost, view) in views.along(self.holding.costs()) {
            let price = cost + view.quote.asks.last();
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
    fn best_move(&self, views: &Views, least: Money) -> Option<(Cell, Cell)> {
        let holding = &self.holding;
        let cheapest = holding.cheapest(views);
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
                    || self.is_backing_off(Some(from), to)
                {
                    continue;
                }
                let nearer = holding.cost(from) - holding.move_cost - cost;
                let swapped = || view.quote.liked.most(from).map(|saved| nearer + saved);
                let pays = |gain: Money| gain > least;
                if pays(idle - price) || swapped().is_some_and(pays) {
                    (best, most) = (Some((from, to)), gain);
                }
            }
        }
        best
    }
}

impl Market {
    /// Starts all profitable trades for `pair` that this round still allows.
    pub(crate) fn turn(&mut self, pair: Pair) {
        if self.local.since_round() >= self.local.config.window || !self.may_buy() {
            return;
        }
        while self.buy(pair) {}
        self.relocate(pair);
    }

    /// Bids for more slots in the cheapest cell. Returns `false` if no bid is worthwhile.
    fn buy(&mut self, pair: Pair) -> bool {
        let config = &self.local.config;
        let (gain, batch) = (config.gain_min, config.batch.min(SLOTS_MAX));
        let Some(buyer) = self.buyers.get(&pair) else {
            return false;
        };
        let pending = buyer.bids().count();
        if pending >= config.bids_open_max || buyer.tries >= config.bids_max {
            return false;
        }
        let coming: u32 = buyer.bids().map(|purchase| purchase.slots).sum();
        let next = buyer.holding.slots() + coming + 1;
        let least = buyer.holding.cheapest(&self.views).lowest();
        if buyer.holding.marginal(next) - least <= gain {
            return false;
        }
        let Some((cell, price, second)) = buyer.best(&self.views) else {
            return false;
        };
        let worth = buyer.holding.marginal(next);
        let expected_gain = worth - price;
        // Bids for a floor ignore the backoff.
        if expected_gain <= gain
            || (worth < Money::FLOORS && buyer.backoff.suppresses(expected_gain))
        {
            return false;
        }
        let Some(view) = self.views.get(cell) else {
            return false;
        };
        let cost = buyer.holding.cost(cell);
        let ask = price - cost;
        let values = (next..).map(|nth| buyer.holding.marginal(nth) - cost);
        let least = ask.max(view.quote.reserve) + gain;
        // Larger demand uses larger bids, or a flash crowd would need many turns.
        let most = config.bids_open_max.saturating_mul(SLOTS_MAX);
        let mut values: Vec<_> = values.take_while(|&v| v > least).take(most).collect();
        let part = values.len() / config.bids_open_max.max(1);
        values.truncate(part.clamp(batch, SLOTS_MAX));
        let Some(&best) = values.first() else {
            return false;
        };
        let stop = (second - cost + second.percent(2).max(gain)).max(half_way(ask, best));
        let purchase = Purchase {
            cell,
            from: None,
            slots: u32::try_from(values.len()).unwrap_or(0),
            worth: Money::ZERO,
            expected_gain,
            release_prices: None,
        };
        self.bid(pair, purchase, values, stop, None)
    }

    /// Moves slots to a cell with a lower sum of delay cost and price.
    fn relocate(&mut self, pair: Pair) {
        let config = &self.local.config;
        let (gain, batch) = (config.gain_min, config.batch.min(SLOTS_MAX));
        let Some(buyer) = self.buyers.get(&pair) else {
            return;
        };
        let moving = |purchase: &Purchase| purchase.from.is_some() && !purchase.is_committed();
        let moves = buyer.purchases.values().any(moving);
        if moves || buyer.tries >= config.bids_max {
            return;
        }
        let Some((from, to)) = buyer.best_move(&self.views, gain) else {
            return;
        };
        let Some(view) = self.views.get(from) else {
            return;
        };
        let holding = &buyer.holding;
        let reserve = view.quote.reserve;
        // The freed slot is worth its reserve, unless another holder moves into it.
        let worth = holding.cost(from) + reserve - holding.cost(to) - holding.move_cost;
        let slots = holding.free_in(from).min(u32::try_from(batch).unwrap_or(0));
        let origin = Some(Origin {
            cell: from,
            reserve,
        });
        let purchase = Purchase {
            cell: to,
            from: Some(from),
            slots,
            worth,
            expected_gain: Money::ZERO,
            release_prices: None,
        };
        let values = vec![worth; slots as usize];
        if self.bid(pair, purchase, values, Money::NEVER, origin)
            && let Some(buyer) = self.buyers.get_mut(&pair)
        {
            buyer.holding.bind(from, slots);
        }
    }

    fn bid(
        &mut self,
        pair: Pair,
        purchase: Purchase,
        values: Vec<Money>,
        stop: Money,
        origin: Option<Origin>,
    ) -> bool {
        let bid = Bid {
            trade: calls::trade(self.local.cell, self.calls.next()),
            pair,
            values: Few(values),
            stop,
            hops: 1,
            path: Few(vec![pair]),
            origin,
        };
        let body = Body::Bid(Box::new(bid));
        let Some(serial) = self.call(purchase.cell, body, Caller::Purchase, Timeout::Purchase)
        else {
            return false;
        };
        self.traders.insert(serial, pair);
        if let Some(buyer) = self.buyers.get_mut(&pair) {
            buyer.tries += 1;
            buyer.purchases.insert(serial, purchase);
        }
        true
    }

    /// Handles the cell's vote on a bid. `None` means that it timed out.
    pub(crate) fn on_deal_vote(&mut self, serial: u64, vote: Option<&Vote>) {
        let gain = self.local.config.gain_min;
        let Some(&pair) = self.traders.get(&serial) else {
            return;
        };
        let Some(buyer) = self.buyers.get_mut(&pair) else {
            return;
        };
        let Some(purchase) = buyer.purchases.get_mut(&serial) else {
            return;
        };
        let costs = vote.map(|vote| vote.costs.0.as_slice()).unwrap_or_default();
        let holding = &mut buyer.holding;
        // The source cell may have fallen silent in the meantime, which loses its slots.
        let most = purchase.from.map_or(purchase.slots, |from| {
            purchase.slots.min(holding.held_in(from))
        });
        let costs = &costs[..costs.len().min(most as usize)];
        let values: Vec<_> = match purchase.from {
            Some(_) => vec![purchase.worth; costs.len()],
            None => (1..=u32::try_from(costs.len()).unwrap_or(0))
                .map(|nth| holding.marginal(holding.slots() + nth) - holding.cost(purchase.cell))
                .collect(),
        };
        let count = worthwhile(&values, costs.iter().copied(), gain);
        let expected_gain = purchase.expected_gain;
        let taken = u32::try_from(count).unwrap_or(0);
        if taken == 0 {
            let price = self.views.asks(purchase.cell).last();
            let route = (purchase.from, purchase.cell);
            if vote.is_some_and(|vote| vote.why == Why::Unserved) {
                let cell = purchase.cell;
                self.local.event(Event::Unserved { pair, cell });
            }
            // A busy holder may be available again shortly, so there is no backoff.
            if vote.is_none_or(|vote| vote.why != Why::Busy) {
                buyer.on_refused(route, price, &self.local.config);
                buyer.backoff.on_refused(expected_gain);
            }
            self.drop_deal(serial);
            self.abort_call(serial);
            return self.turn(pair);
        }
        let gains = values.iter().zip(costs).take(count);
        let gains = gains.fold(Money::ZERO, |sum, (&value, &cost)| sum + value - cost);
        if let Some(from) = purchase.from {
            // Slots in transit count in neither cell, so no other trade can take them.
            holding.unbind(from, purchase.slots);
            holding.leave(from, taken);
        } else {
            holding.buy(taken);
        }
        purchase.slots = taken;
        let cell = purchase.cell;
        let trade = calls::trade(self.local.cell, serial);
        self.local.event(Event::Traded { trade, gain: gains });
        let release_prices = self.exits_of(pair, cell);
        if let Some(buyer) = self.buyers.get_mut(&pair)
            && let Some(purchase) = buyer.purchases.get_mut(&serial)
        {
            purchase.release_prices = Some(release_prices);
            buyer.backoff.on_bought();
        }
        self.commit_call(serial, taken, release_prices);
        self.turn(pair);
    }

    /// Completes a purchase. For a move, `swapped` lists the bidders that take the freed slots.
    pub(crate) fn on_deal_done(&mut self, serial: u64, swapped: &[(Pair, Slots)]) {
        let Some((pair, purchase)) = self.end_deal(serial) else {
            return;
        };
        let Some(buyer) = self.buyers.get_mut(&pair) else {
            return;
        };
        let trade = calls::trade(self.local.cell, serial);
        buyer.holding.arrive(purchase.cell, purchase.slots);
        if let Some(release_prices) = purchase.release_prices {
            buyer.holding.mark_sent(purchase.cell, release_prices);
        }
        self.local.event(Event::Moved(Moved {
            trade,
            pair,
            from: purchase.from,
            to: Some(purchase.cell),
            slots: purchase.slots,
        }));
        self.turn(pair);
        let Some(from) = purchase.from else {
            return;
        };
        let mut left = purchase.slots;
        for &(to, Slots(slots)) in swapped {
            let slots = slots.min(left);
            left -= slots;
            self.give(from, pair, Some(to), slots);
        }
        self.give(from, pair, None, left);
    }

    /// Reverts a committed purchase whose cell fell silent before the handover.
    pub(crate) fn on_deal_lost(&mut self, serial: u64) {
        let Some((pair, purchase)) = self.end_deal(serial) else {
            return;
        };
        if let Some(buyer) = self.buyers.get_mut(&pair) {
            match purchase.from {
                Some(from) => buyer.holding.arrive(from, purchase.slots),
                None => buyer.holding.miss(purchase.slots),
            }
        }
    }

    /// Aborts uncommitted moves out of `cell`.
    pub(crate) fn stay(&mut self, pair: Pair, cell: Cell) {
        let purchases = self.buyers.get(&pair).into_iter();
        let purchases = purchases.flat_map(|buyer| &buyer.purchases);
        let moves = purchases
            .filter(|(_, purchase)| purchase.from == Some(cell) && !purchase.is_committed());
        let moves: Vec<_> = moves.map(|(&serial, _)| serial).collect();
        for serial in moves {
            self.drop_deal(serial);
            self.abort_call(serial);
        }
    }

    /// Removes a failed bid.
    fn drop_deal(&mut self, serial: u64) {
        if let Some((pair, purchase)) = self.end_deal(serial)
            && let (Some(from), Some(buyer)) = (purchase.from, self.buyers.get_mut(&pair))
        {
            buyer.holding.unbind(from, purchase.slots);
        }
    }

    fn end_deal(&mut self, serial: u64) -> Option<(Pair, Purchase)> {
        let pair = self.traders.remove(&serial)?;
        let purchase = self.buyers.get_mut(&pair)?.purchases.remove(&serial)?;
        Some((pair, purchase))
    }

    pub(crate) fn exits_of(&self, pair: Pair, cell: Cell) -> Prices {
        let Some(buyer) = self.buyers.get(&pair) else {
            return Prices::NEVER;
        };
        buyer.holding.release_prices_if_held(cell, &self.views)
    }

    /// Releases slots that are worth less than their cell's reserve.
    pub(crate) fn release(&mut self, pair: Pair) {
        let Some(buyer) = self.buyers.get_mut(&pair) else {
            return;
        };
        let holding = &mut buyer.holding;
        if holding.dropping > 0 {
            return;
        }
        let mut cells: Vec<_> = holding.held().map(|(cell, _)| cell).collect();
        cells.sort_by_key(|&cell| (Reverse(holding.cost(cell)), cell));
        let mut given = Vec::new();
        for cell in cells {
            let Some(view) = self.views.get(cell) else {
                continue;
            };
            // Slots beyond the marginal values are all equal. Their number comes from peers, so
            // release them in one step.
            let (mut slots, mut gain) = (
                holding.unvalued_slots().min(holding.free_in(cell)),
                Money::ZERO,
            );
            let loss = holding.loss(cell, 0);
            if loss < view.quote.reserve {
                let each = view.quote.reserve - loss;
                gain = Money(each.0.saturating_mul(slots.into()));
                holding.drop_from(cell, slots);
            } else {
                slots = 0;
            }
            while holding.free_in(cell) > 0 && holding.loss(cell, 0) < view.quote.reserve {
                gain = gain + view.quote.reserve - holding.loss(cell, 0);
                holding.drop_from(cell, 1);
                slots += 1;
            }
            if slots > 0 {
                given.push((cell, slots, gain));
            }
        }
        for (cell, slots, gain) in given {
            let trade = calls::trade(self.local.cell, self.calls.next());
            self.local.event(Event::Traded { trade, gain });
            self.local.event(Event::Moved(Moved {
                trade,
                pair,
                from: Some(cell),
                to: None,
                slots,
            }));
            self.give(cell, pair, None, slots);
        }
    }
}

fn half_way(from: Money, to: Money) -> Money {
    Money(from.0.saturating_add((to - from).0 / 2))
}
