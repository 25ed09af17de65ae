//! The certificate of an epoch: a bound on the distance between the allotment and the optimum.
//!
//! At any prices, no allotment is worth more than the surplus of all bidders buying freely, plus
//! the revenue of all cells. Each cell therefore fixes prices for a whole epoch and publishes them.
//! At the end of the epoch, each agent computes its part of the bound from the same prices. A price
//! that did not arrive counts as the cell's reserve, which gives a looser but valid bound.
//!
//! Source: weak duality of the transportation problem.

use crate::{
    Cell, Money,
    exchange::{
        Event,
        command::Certificate,
        local::Timer,
        machine::Market,
        view::View,
        wire::{HOPS, RATES, Rates},
    },
};

/// The rounds of an epoch in which a cell fixes its certificate prices. The first price arrives in
/// time even with long delays. With short delays, the last one reflects the final allotment.
pub(crate) const FIXING_ROUNDS: [u64; RATES] = [0, 4, 7];

/// This cell's certificate prices.
#[derive(Debug)]
pub(crate) struct EpochPrices {
    pub(crate) epoch: u64,
    pub(crate) fixed: Rates,
    /// The highest unserved bid reported since the last price was fixed.
    pub(crate) unserved_bid: Money,
}

impl Default for EpochPrices {
    fn default() -> Self {
        Self {
            epoch: 0,
            fixed: [Money::NEVER; RATES],
            unserved_bid: Money::ZERO,
        }
    }
}

impl Market {
    /// Starts an epoch. Its first price is the last one of the previous epoch, which reaches all
    /// agents in time.
    pub(crate) fn begin_epoch(&mut self) {
        let last = self
            .rate
            .fixed
            .into_iter()
            .rfind(|&price| price <= Money::MOST);
        self.rate.epoch = self.local.epoch();
        self.rate.fixed = [Money::NEVER; RATES];
        self.rate.fixed[0] = last.unwrap_or(self.book.reserve).max(self.book.reserve);
        let end = self.local.epoch_end();
        self.local.timers.set(Timer::Epoch, end);
    }

    /// Fixes the next certificate price if it is due. The ideal price makes no holder leave and
    /// attracts no new bidder.
    pub(crate) fn name_rate(&mut self) {
        let at = self.local.round() % self.local.config.epoch_rounds.max(1);
        let due = FIXING_ROUNDS
            .iter()
            .rposition(|&named| named <= at)
            .unwrap_or(0);
        if self.rate.fixed[due] <= Money::MOST {
            return;
        }
        self.refresh_own_exits();
        // Use the lowest possible prices, since the published ask may still be falling.
        let asks = self.book.lowest_prices().0;
        // The first new price is the trading price. The next allows one more hop and may be tighter.
        let ask = asks[HOPS - 1 + usize::from(due > 1)];
        let unserved_bid = std::mem::take(&mut self.rate.unserved_bid);
        if ask <= Money::MOST {
            self.rate.fixed[due] = if due > 1 { ask.max(unserved_bid) } else { ask };
        }
    }

    pub(crate) fn on_epoch(&mut self) {
        let reserves = |cell: Cell| {
            let view = self.views.get(cell);
            view.map_or(Money::ZERO, |view| view.quote.reserve)
        };
        let mut bounds = [0; RATES];
        for (at, bound) in bounds.iter_mut().enumerate() {
            *bound = self.bound_at(at);
        }
        let buyers = self.buyers.values();
        let utility = buyers.map(|buyer| buyer.holding.utility(reserves)).sum();
        let prices = self.rate.fixed.map(|price| self.rate_or_reserve(price));
        let epoch = self.rate.epoch;
        self.local.event(Event::Certified(Certificate {
            epoch,
            prices,
            utility,
            bounds,
        }));
        self.begin_epoch();
        self.sweep();
    }

    fn rate_or_reserve(&self, price: Money) -> Money {
        if price > Money::MOST {
            self.book.reserve
        } else {
            price
        }
    }

    /// This agent's part of the bound, using the certificate price with index `at` of each cell.
    fn bound_at(&self, at: usize) -> i128 {
        let own = self.rate_or_reserve(self.rate.fixed[at]);
        let price = |(cell, view): (Cell, &View)| {
            let own = (cell == self.local.cell).then_some(own);
            (cell, own.unwrap_or_else(|| view.rate(self.rate.epoch, at)))
        };
        let prices: Vec<_> = self.views.iter().map(price).collect();
        let surplus = self.buyers.values().map(|buyer| {
            let least = least(buyer.holding.costs(), &prices);
            least.map_or(0, |least| buyer.holding.surplus(least))
        });
        let earned = i128::from((own - self.book.reserve).0) * i128::from(self.book.slots());
        surplus.sum::<i128>() + earned
    }
}

/// Returns the minimum of delay cost plus price. Both lists are sorted by cell, and a missing price
/// counts as zero.
fn least(costs: &[(Cell, Money)], prices: &[(Cell, Money)]) -> Option<Money> {
    let mut prices = prices.iter().peekable();
    let sums = costs.iter().map(|&(cell, cost)| {
        while prices.next_if(|(known, _)| *known < cell).is_some() {}
        let price = prices.next_if(|(known, _)| *known == cell);
        price.map_or(cost, |&(_, price)| cost + price)
    });
    sums.min()
}
