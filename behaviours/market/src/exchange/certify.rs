//! The certificate of an epoch: how far from the best allotment this one can be at most.
//!
//! Whatever prices are taken, no allotment is worth more than what all pairs would gain if they
//! bought freely at these prices, and all cells earned. So each cell names one price for a whole
//! epoch, everybody hears it, and at the epoch's end each agent adds up its part from one table.
//! A price that was not heard counts as the cell's reserve: the bound is looser then, and holds.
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

/// In which round of an epoch its prices are named. Who hears prices late knows the first in time;
/// where they are heard at once, the last is of the allotment as it is in the end.
pub(crate) const NAMED: [u64; RATES] = [0, 4, 7];

/// What a cell tells for the certificate.
#[derive(Debug)]
pub(crate) struct Rate {
    pub(crate) epoch: u64,
    pub(crate) fixed: Rates,
    /// The most that somebody would pay who has no slot, as told since the last price was named.
    pub(crate) wish: Money,
}

impl Default for Rate {
    fn default() -> Self {
        Self {
            epoch: 0,
            fixed: [Money::NEVER; RATES],
            wish: Money::ZERO,
        }
    }
}

impl Market {
    /// The last price of the epoch before is the first of this one: by its end all have heard it.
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

    /// Names the next price of the epoch if it is time: where neither a holder would rather leave,
    /// nor anybody without a slot rather come.
    pub(crate) fn name_rate(&mut self) {
        let at = self.local.round() % self.local.config.epoch_rounds.max(1);
        let due = NAMED.iter().rposition(|&named| named <= at).unwrap_or(0);
        if self.rate.fixed[due] <= Money::MOST {
            return;
        }
        self.refresh_own_exits();
        // A slot is worth no more than this, whatever is asked for it at first.
        let asks = self.book.least().0;
        // The first that is named anew is the one that trades go by; the next may be nearer.
        let ask = asks[HOPS - 1 + usize::from(due > 1)];
        let wish = std::mem::take(&mut self.rate.wish);
        if ask <= Money::MOST {
            self.rate.fixed[due] = if due > 1 { ask.max(wish) } else { ask };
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

    /// Our part of the bound at the prices that all cells named as their `at`th in this epoch.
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

/// The least sum of what a cell costs in both lists, which rise by cell. One without a price is
/// free.
fn least(costs: &[(Cell, Money)], prices: &[(Cell, Money)]) -> Option<Money> {
    let mut prices = prices.iter().peekable();
    let sums = costs.iter().map(|&(cell, cost)| {
        while prices.next_if(|(known, _)| *known < cell).is_some() {}
        let price = prices.next_if(|(known, _)| *known == cell);
        price.map_or(cost, |&(_, price)| cost + price)
    });
    sums.min()
}
