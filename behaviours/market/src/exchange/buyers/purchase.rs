//! The buyer's side of a trade: a bidder buys slots or moves them to a cheaper cell. Its agent
//! coordinates the trade.
//!
//! A buyer takes no lock. Its agent values the slots again when the vote arrives, and may take
//! fewer. Each trade therefore gains at least the verified amount in any commit order.

use std::cmp::Reverse;

use opus_core::pack::Few;

use super::{Buyers, buyer::Purchase};
use crate::{
    Bidder, Cell, Money,
    exchange::{
        calls::{self, Caller, Timeout},
        command::{Event, Moved},
        config,
        ctx::ExchangeCtx,
        wire::{Bid, Origin, Payload, SLOTS_MAX, Slots, Vote, VoteReason, worthwhile},
    },
};

impl Buyers {
    /// Starts all profitable trades for `bidder` that this round still allows.
    pub(crate) fn trade_for(&mut self, ctx: &mut ExchangeCtx, may_buy: bool, bidder: Bidder) {
        if ctx.local.since_round() >= config::TRADING_WINDOW || !may_buy {
            return;
        }
        while self.buy(ctx, bidder) {}
        self.relocate(ctx, bidder);
    }

    /// Bids for more slots in the cheapest cell. Returns `false` if no bid is worthwhile.
    fn buy(&mut self, ctx: &mut ExchangeCtx, bidder: Bidder) -> bool {
        let config = &ctx.local.config;
        let (gain, batch) = (config.gain_min, config.bidding.batch.min(SLOTS_MAX));
        let Some(buyer) = self.by_bidder.get(&bidder) else {
            return false;
        };
        let pending = buyer.bids().count();
        if pending >= config.bidding.bids_open_max || buyer.tries >= config::BIDS_MAX {
            return false;
        }
        let coming: u32 = buyer.bids().map(|purchase| purchase.slots).sum();
        let next = buyer.holding.slots() + coming + 1;
        let least = buyer.holding.cheapest(&ctx.views).lowest();
        if buyer.holding.marginal(next) - least <= gain {
            return false;
        }
        let worth = buyer.holding.marginal(next);
        let Some((cell, price, second)) = buyer.best(&ctx.views, worth >= Money::FLOORS) else {
            return false;
        };
        let expected_gain = worth - price;
        // Bids for a floor ignore the backoff.
        if expected_gain <= gain
            || (worth < Money::FLOORS && buyer.backoff.suppresses(expected_gain))
        {
            return false;
        }
        let Some(view) = ctx.views.get(cell) else {
            return false;
        };
        let cost = buyer.holding.cost(cell);
        let ask = price - cost;
        let values = (next..).map(|nth| buyer.holding.marginal(nth) - cost);
        let least = ask.max(view.quote.reserve) + gain;
        // Larger demand uses larger bids, or a flash crowd would need many turns.
        let most = config.bidding.bids_open_max.saturating_mul(SLOTS_MAX);
        let mut values: Vec<_> = values.take_while(|&v| v > least).take(most).collect();
        let part = values.len() / config.bidding.bids_open_max.max(1);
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
        self.bid(ctx, bidder, purchase, values, stop, None)
    }

    /// Moves slots to a cell with a lower sum of delay cost and price.
    fn relocate(&mut self, ctx: &mut ExchangeCtx, bidder: Bidder) {
        let config = &ctx.local.config;
        let (gain, batch) = (config.gain_min, config.bidding.batch.min(SLOTS_MAX));
        let Some(buyer) = self.by_bidder.get(&bidder) else {
            return;
        };
        let moving = |purchase: &Purchase| purchase.from.is_some() && !purchase.is_committed();
        let moves = buyer.purchases.values().any(moving);
        if moves || buyer.tries >= config::BIDS_MAX {
            return;
        }
        let Some((from, to)) = buyer.best_move(&ctx.views, gain) else {
            return;
        };
        let Some(view) = ctx.views.get(from) else {
            return;
        };
        let holding = &buyer.holding;
        let reserve = view.quote.reserve;
        // The freed slot is worth its reserve, unless another holder moves into it.
        let worth = holding.cost(from) + reserve - holding.cost(to) - holding.move_cost;
        let mut slots = holding.free_in(from).min(u32::try_from(batch).unwrap_or(0));
        // Without an origin, no holder offers a swap.
        let mut origin = None;
        if holding.movable() > 0 {
            slots = slots.min(holding.movable());
            origin = Some(Origin {
                cell: from,
                reserve,
            });
        }
        let purchase = Purchase {
            cell: to,
            from: Some(from),
            slots,
            worth,
            expected_gain: Money::ZERO,
            release_prices: None,
        };
        let values = vec![worth; slots as usize];
        if self.bid(ctx, bidder, purchase, values, Money::NEVER, origin)
            && let Some(buyer) = self.by_bidder.get_mut(&bidder)
        {
            buyer.holding.bind(from, slots);
        }
    }

    fn bid(
        &mut self,
        ctx: &mut ExchangeCtx,
        bidder: Bidder,
        purchase: Purchase,
        values: Vec<Money>,
        stop: Money,
        origin: Option<Origin>,
    ) -> bool {
        // A move without an origin is for free slots; see `Bid::is_for_free_slots`.
        let hops = u8::from(purchase.from.is_none() || origin.is_some());
        let bid = Bid {
            trade: calls::trade(ctx.local.cell, ctx.calls.next()),
            bidder,
            values: Few(values),
            stop,
            hops,
            path: Few(vec![bidder]),
            origin,
        };
        let body = Payload::Bid(Box::new(bid));
        let Some(serial) = ctx.call(purchase.cell, body, Caller::Purchase, Timeout::Purchase)
        else {
            return false;
        };
        self.by_request.insert(serial, bidder);
        if let Some(buyer) = self.by_bidder.get_mut(&bidder) {
            buyer.tries += 1;
            buyer.purchases.insert(serial, purchase);
        }
        true
    }

    /// Handles the cell's vote on a bid. `None` means that it timed out.
    pub(crate) fn on_purchase_vote(
        &mut self,
        ctx: &mut ExchangeCtx,
        may_buy: bool,
        serial: u64,
        vote: Option<&Vote>,
    ) {
        let gain = ctx.local.config.gain_min;
        let Some(&bidder) = self.by_request.get(&serial) else {
            return;
        };
        let Some(buyer) = self.by_bidder.get_mut(&bidder) else {
            return;
        };
        let Some(purchase) = buyer.purchases.get_mut(&serial) else {
            return;
        };
        let costs = vote.map_or_default(|vote| vote.costs.0.as_slice());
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
            let price = ctx.views.asks(purchase.cell).last();
            let route = (purchase.from, purchase.cell);
            if vote.is_some_and(|vote| vote.why == VoteReason::Unserved) {
                let cell = purchase.cell;
                ctx.local.event(Event::Unserved { bidder, cell });
                // The receiver of this event sets the pause, so the backoff must not grow.
                buyer.forget_refusals(route);
            }
            // A busy holder may be available again shortly, and a silent cell is closed until it
            // returns. Neither needs a backoff.
            let is_refused = match vote {
                Some(vote) => vote.why != VoteReason::Busy,
                None => !ctx.is_silent(route.1),
            };
            if is_refused {
                buyer.on_refused(route, price);
                buyer.backoff.on_refused(expected_gain);
            }
            self.drop_purchase(serial);
            ctx.abort_call(serial);
            return self.trade_for(ctx, may_buy, bidder);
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
        let trade = calls::trade(ctx.local.cell, serial);
        ctx.local.event(Event::Traded { trade, gain: gains });
        let release_prices = self.release_prices_of(ctx, bidder, cell);
        if let Some(buyer) = self.by_bidder.get_mut(&bidder)
            && let Some(purchase) = buyer.purchases.get_mut(&serial)
        {
            purchase.release_prices = Some(release_prices);
            buyer.backoff.on_bought();
        }
        ctx.commit_call(serial, taken, release_prices);
        self.trade_for(ctx, may_buy, bidder);
    }

    /// Completes a purchase. For a move, `swapped` lists the bidders that take the freed slots.
    pub(crate) fn on_purchase_done(
        &mut self,
        ctx: &mut ExchangeCtx,
        may_buy: bool,
        serial: u64,
        swapped: &[(Bidder, Slots)],
    ) {
        let Some((bidder, purchase)) = self.end_purchase(serial) else {
            return;
        };
        let Some(buyer) = self.by_bidder.get_mut(&bidder) else {
            return;
        };
        let trade = calls::trade(ctx.local.cell, serial);
        buyer.holding.arrive(purchase.cell, purchase.slots);
        if let Some(release_prices) = purchase.release_prices {
            buyer.holding.mark_sent(purchase.cell, release_prices);
        }
        ctx.local.event(Event::Moved(Moved {
            trade,
            bidder,
            from: purchase.from,
            to: Some(purchase.cell),
            slots: purchase.slots,
        }));
        self.trade_for(ctx, may_buy, bidder);
        let Some(from) = purchase.from else {
            return;
        };
        let mut left = purchase.slots;
        for &(to, Slots(slots)) in swapped {
            let slots = slots.min(left);
            left -= slots;
            ctx.transfer(from, bidder, Some(to), slots);
        }
        ctx.transfer(from, bidder, None, left);
    }

    /// Reverts a committed purchase whose cell fell silent before the handover.
    pub(crate) fn on_purchase_lost(&mut self, serial: u64) {
        let Some((bidder, purchase)) = self.end_purchase(serial) else {
            return;
        };
        if let Some(buyer) = self.by_bidder.get_mut(&bidder) {
            match purchase.from {
                Some(from) => buyer.holding.arrive(from, purchase.slots),
                None => buyer.holding.miss(purchase.slots),
            }
        }
    }

    /// Aborts uncommitted moves out of `cell`.
    pub(crate) fn abort_moves_from(&mut self, ctx: &mut ExchangeCtx, bidder: Bidder, cell: Cell) {
        let purchases = self.by_bidder.get(&bidder).into_iter();
        let purchases = purchases.flat_map(|buyer| &buyer.purchases);
        let moves = purchases
            .filter(|(_, purchase)| purchase.from == Some(cell) && !purchase.is_committed());
        let moves: Vec<_> = moves.map(|(&serial, _)| serial).collect();
        for serial in moves {
            self.drop_purchase(serial);
            ctx.abort_call(serial);
        }
    }

    /// Removes a failed bid.
    fn drop_purchase(&mut self, serial: u64) {
        if let Some((bidder, purchase)) = self.end_purchase(serial)
            && let (Some(from), Some(buyer)) = (purchase.from, self.by_bidder.get_mut(&bidder))
        {
            buyer.holding.unbind(from, purchase.slots);
        }
    }

    fn end_purchase(&mut self, serial: u64) -> Option<(Bidder, Purchase)> {
        let bidder = self.by_request.remove(&serial)?;
        let purchase = self.by_bidder.get_mut(&bidder)?.purchases.remove(&serial)?;
        Some((bidder, purchase))
    }

    /// Releases slots that are worth less than their cell's reserve.
    pub(crate) fn release(&mut self, ctx: &mut ExchangeCtx, bidder: Bidder) {
        let Some(buyer) = self.by_bidder.get_mut(&bidder) else {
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
            let Some(view) = ctx.views.get(cell) else {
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
            let trade = calls::trade(ctx.local.cell, ctx.calls.next());
            ctx.local.event(Event::Traded { trade, gain });
            ctx.local.event(Event::Moved(Moved {
                trade,
                bidder,
                from: Some(cell),
                to: None,
                slots,
            }));
            ctx.transfer(cell, bidder, None, slots);
        }
    }
}

fn half_way(from: Money, to: Money) -> Money {
    Money(from.0.saturating_add((to - from).0 / 2))
}
