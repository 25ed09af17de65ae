//! A pair's total slot costs and demand.

use opus_model::money::{Micro, micro};

use super::{INFINITE, Market, Pair, offers::Offer};

impl Market {
    /// The move fee that a pair saves by releasing a slot, if the slot is new.
    pub(super) fn saved(&self, pair: usize, is_new: bool) -> Micro {
        if is_new {
            self.fees[self.pair_key(pair).1]
        } else {
            0
        }
    }

    /// A pair's lowest total cost for one more slot.
    pub(super) fn cheapest_cost(&self, pair: usize) -> Micro {
        let (region, app) = self.pair_key(pair);
        let delay_cost = self.delay_costs[app];
        let cost = |offer: &Offer| {
            micro(delay_cost * offer.delay_ms) + self.asks[offer.other as usize] + self.fees[app]
        };
        let offered = self.offers.to[region].iter().map(cost);
        let held = self.pairs[pair]
            .held
            .iter()
            .filter(|held| held.is_below_baseline());
        let back = held.map(|held| held.delay + self.asks[held.cell as usize]);
        offered.chain(back).min().unwrap_or(INFINITE)
    }

    /// Region and application of a pair.
    pub(super) fn pair_key(&self, pair: usize) -> (usize, usize) {
        let (region, app) = self.pair_keys[pair];
        (region as usize, app as usize)
    }
}

impl Pair {
    /// Number of further slots with a bid of at least `bid_min`.
    pub(super) fn wanted(&self, bid_min: Micro) -> u32 {
        let bids = (self.total as usize..).map_while(|at| self.table.bid(at));
        super::search::id(bids.take_while(|&bid| bid >= bid_min).count())
    }

    /// Number of further slots with the same bid as the next; at least 1.
    pub(super) fn equal_next(&self) -> u32 {
        let next = self.table.bid(self.total as usize).unwrap_or(INFINITE);
        self.wanted(next).max(1)
    }

    /// Number of held slots with the same bid as the last.
    pub(super) fn equal_last(&self) -> u32 {
        let mut bids = (0..self.total as usize).rev().map(|at| self.table.bid(at));
        let last = bids.next();
        super::search::id(bids.take_while(|&bid| Some(bid) == last).count() + 1)
    }
}
