//! The certificate of an epoch: a bound on the distance between the allotment and the optimum.
//!
//! At any prices, no allotment is worth more than the surplus of all bidders buying freely, plus
//! the revenue of all cells. Each cell therefore fixes prices for a whole epoch and publishes them.
//! At the end of the epoch, each agent computes its part of the bound from the same prices. A price
//! that did not arrive counts as the cell's reserve, which gives a looser but valid bound.
//!
//! Source: weak duality of the transportation problem.

use super::Seller;
use crate::{
    Cell, Money,
    exchange::{
        buyers::Buyers,
        command::Certificate,
        ctx::ExchangeCtx,
        local::{FIXING_ROUNDS, Timer},
        view::View,
        wire::{HOPS, RATES},
    },
};

impl Seller {
    /// Starts an epoch. Its first price is the last one of the previous epoch, which reaches all
    /// agents in time.
    pub(crate) fn begin_epoch(&mut self, ctx: &mut ExchangeCtx) {
        let last = self
            .epoch_prices
            .fixed
            .into_iter()
            .rfind(|&price| price <= Money::MOST);
        self.epoch_prices.epoch = ctx.local.epoch();
        self.epoch_prices.fixed = [Money::NEVER; RATES];
        self.epoch_prices.fixed[0] = last.unwrap_or(self.book.reserve).max(self.book.reserve);
        let end = ctx.local.epoch_end();
        ctx.local.timers.set(Timer::Epoch, end);
    }

    /// Fixes the next certificate price if it is due. The ideal price makes no holder leave and
    /// attracts no new bidder.
    pub(crate) fn fix_epoch_price(&mut self, ctx: &ExchangeCtx, buyers: &Buyers) {
        let at = ctx.local.round() % ctx.local.config.epoch_rounds.max(1);
        let due = FIXING_ROUNDS
            .iter()
            .rposition(|&named| named <= at)
            .unwrap_or(0);
        if self.epoch_prices.fixed[due] <= Money::MOST {
            return;
        }
        self.refresh_local_prices(ctx, buyers);
        // Use the lowest possible prices, since the published ask may still be falling.
        let asks = self.book.lowest_prices().0;
        // The first new price is the trading price. The next allows one more hop and may be
        // tighter.
        let ask = asks[HOPS - 1 + usize::from(due > 1)];
        let unserved_bid = std::mem::take(&mut self.epoch_prices.unserved_bid);
        if ask <= Money::MOST {
            self.epoch_prices.fixed[due] = if due > 1 { ask.max(unserved_bid) } else { ask };
        }
    }

    /// This agent's part of the certificate of the current epoch.
    pub(crate) fn certificate(&self, ctx: &ExchangeCtx, buyers: &Buyers) -> Certificate {
        Certificate {
            epoch: self.epoch_prices.epoch,
            prices: self
                .epoch_prices
                .fixed
                .map(|price| self.price_or_reserve(price)),
            utility: buyers.utility(ctx),
            bounds: std::array::from_fn(|at| self.bound_at(ctx, buyers, at)),
        }
    }

    /// This agent's part of the bound, using the certificate price with index `at` of each cell.
    fn bound_at(&self, ctx: &ExchangeCtx, buyers: &Buyers, at: usize) -> i128 {
        let own = self.price_or_reserve(self.epoch_prices.fixed[at]);
        let price = |(cell, view): (Cell, &View)| {
            let own = (cell == ctx.local.cell).then_some(own);
            (
                cell,
                own.unwrap_or_else(|| view.rate(self.epoch_prices.epoch, at)),
            )
        };
        let prices: Vec<_> = ctx.views.iter().map(price).collect();

        let earned = i128::from((own - self.book.reserve).0) * i128::from(self.book.slots());
        buyers.surplus(&prices) + earned
    }

    fn price_or_reserve(&self, price: Money) -> Money {
        if price > Money::MOST {
            self.book.reserve
        } else {
            price
        }
    }
}
