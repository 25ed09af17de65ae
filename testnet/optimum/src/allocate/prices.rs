//! The least prices that clear the market.
//!
//! An optimum has many: between what the next slot would bring and what the last one does. The
//! least are what further slots would bring, the same whichever way the optimum was found.
//!
//! Source: Shapley, Shubik 1971: prices that clear form a lattice; Gül, Stacchetti 1999.

use opus_model::money::Micro;

use super::{Market, NEVER};

impl Market {
    /// The least price of each cell at which nobody wants other slots than it has; with the
    /// reserve, without the raise of floors.
    ///
    /// After [`solve`](Self::solve) without costs of moving they prove the optimum:
    /// [`bound`](Self::bound) is the utility then.
    pub fn prices(&mut self) -> Vec<Micro> {
        loop {
            let prices = self.lowered();
            let mut missed = Vec::new();
            self.each_missed(&prices, |pair, offer, cost| {
                let paid = self.pays(pair, &prices);
                let (region, app) = self.place(pair);
                if cost + self.fees[app] < paid {
                    missed.push((region, offer));
                }
            });
            if missed.is_empty() {
                return self.without_raises(prices);
            }
            for (region, offer) in missed {
                self.offer(region, offer);
            }
        }
    }

    /// Where a floor is short the next slot would bring more than any is worth: what reports leave
    /// out.
    fn without_raises(&self, mut prices: Vec<Micro>) -> Vec<Micro> {
        if self.floors().iter().all(|floor| floor.met == floor.asked) {
            return prices;
        }
        let worth = self
            .pairs
            .iter()
            .filter_map(|pair| pair.table.worth().first());
        let highest = worth.copied().max().unwrap_or(0);
        for (price, cell) in prices.iter_mut().zip(&self.cells) {
            *price = (*price).min(highest).max(cell.reserve);
        }
        prices
    }

    /// What a slot must cost at least for a pair to want no other.
    pub(super) fn pays(&self, pair: usize, prices: &[Micro]) -> Micro {
        let held = self.pairs[pair].held.iter().filter(|held| held.slots > 0);
        let costs = held.map(|held| {
            let price = prices[held.cell as usize] + self.saved(pair, held.is_new());
            held.delay + price
        });
        costs.max().unwrap_or(-NEVER).max(self.next[pair])
    }

    /// Prices less by how far each is from being needed, over the cells that are offered.
    fn lowered(&mut self) -> Vec<Micro> {
        self.rate_takers();
        self.reach_takers(NEVER);
        while let Some((distance, cell)) = self.search.next(NEVER) {
            self.reach_ways(cell, distance, NEVER);
        }
        let mut prices = self.asks.clone();
        for (cell, left) in self.search.within(NEVER) {
            prices[cell] -= NEVER - left;
        }
        prices
    }
}
