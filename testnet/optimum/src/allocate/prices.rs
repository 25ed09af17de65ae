//! Computes the lowest clearing prices.
//!
//! An optimum has many clearing prices, between the values of the next and the last slot. The
//! lowest are independent of how the optimum was found.
//!
//! Source: Shapley, Shubik 1971: prices that clear form a lattice; Gül, Stacchetti 1999.

use opus_model::money::Micro;

use super::{INFINITE, Market};

impl Market {
    /// The lowest clearing price of each cell, including the reserve and excluding floor premiums.
    ///
    /// After [`solve`](Self::solve) without move fees, they certify optimality:
    /// [`bound`](Self::bound) equals the utility.
    pub fn prices(&mut self) -> Vec<Micro> {
        loop {
            let prices = self.lowered();
            let mut missed = Vec::new();
            self.each_missed(&prices, |pair, offer, cost| {
                let paid = self.pays(pair, &prices);
                let (region, app) = self.pair_key(pair);
                if cost + self.fees[app] < paid {
                    missed.push((region, offer));
                }
            });
            if missed.is_empty() {
                return self.without_premiums(prices);
            }
            for (region, offer) in missed {
                self.offer(region, offer);
            }
        }
    }

    /// Removes the premiums of unmet floors from reported prices.
    fn without_premiums(&self, mut prices: Vec<Micro>) -> Vec<Micro> {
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

    /// The slot cost below which a pair would want to buy or move.
    pub(super) fn pays(&self, pair: usize, prices: &[Micro]) -> Micro {
        let held = self.pairs[pair].held.iter().filter(|held| held.slots > 0);
        let costs = held.map(|held| {
            let price = prices[held.cell as usize] + self.saved(pair, held.is_new());
            held.delay + price
        });
        costs.max().unwrap_or(-INFINITE).max(self.next[pair])
    }

    /// Lowers each price as far as the bids for offered cells allow.
    fn lowered(&mut self) -> Vec<Micro> {
        self.update_takers();
        self.reach_takers(INFINITE);
        while let Some((distance, cell)) = self.search.next(INFINITE) {
            self.relax_moves(cell, distance, INFINITE);
        }
        let mut prices = self.asks.clone();
        for (cell, left) in self.search.within(INFINITE) {
            prices[cell] -= INFINITE - left;
        }
        prices
    }
}
