//! Caches the highest rejected bid for each cell.
//!
//! The bid does not depend on prices, so it is recomputed only when its bidder bids less.

use opus_model::money::{Micro, micro};

use super::{Market, search::id};

/// Marks the absence of a bidder. The slot stays idle and is worth its reserve.
pub(super) const NO_PAIR: u32 = u32::MAX;

/// The highest rejected bid for a slot of a cell, minus the delay cost.
#[derive(Clone, Copy, Debug)]
pub(super) struct Taker {
    pub(super) bid: Micro,
    pub(super) pair: u32,
    pub(super) is_stale: bool,
}

impl Taker {
    pub(super) const fn none(reserve: Micro) -> Self {
        Self {
            bid: reserve,
            pair: NO_PAIR,
            is_stale: true,
        }
    }
}

impl Market {
    /// Updates all takers after pairs have changed.
    pub(super) fn update_takers(&mut self) {
        // If many pairs changed, recomputing all takers is cheaper than comparing each pair.
        let is_many = self.changed.len() > self.pairs.len() / 8;
        while let Some(pair) = self.changed.pop() {
            if !is_many {
                self.update_takers_for(pair);
            }
        }
        for cell in 0..self.cells.len() {
            if is_many || self.takers[cell].is_stale {
                self.takers[cell] = self.taker(cell);
            }
        }
    }

    /// Compares a pair with the takers of all cells that are offered to it.
    fn update_takers_for(&mut self, pair: usize) {
        let (region, app) = self.pair_key(pair);
        let (delay_cost, next) = (self.delay_costs[app], self.next[pair] - self.fees[app]);
        for offer in &self.offers.to[region] {
            let bid = next - micro(delay_cost * offer.delay_ms);
            self.takers[offer.other as usize].compare(bid, id(pair));
        }
        if self.moved.has(pair) {
            for held in self.pairs[pair]
                .held
                .iter()
                .filter(|held| held.is_below_baseline())
            {
                let bid = self.next[pair] - held.delay;
                self.takers[held.cell as usize].compare(bid, id(pair));
            }
        }
    }

    /// Scans all pairs for the taker of a cell.
    fn taker(&self, cell: usize) -> Taker {
        let mut best = Taker {
            is_stale: false,
            ..Taker::none(self.cells[cell].reserve)
        };
        for offer in &self.offers.by[cell] {
            for &pair in &self.of_region[offer.other as usize] {
                let next = self.next[pair as usize];
                if next <= best.bid {
                    continue;
                }
                let (_, app) = self.pair_key(pair as usize);
                let delay = micro(self.delay_costs[app] * offer.delay_ms);
                best.compare(next - delay - self.fees[app], pair);
            }
        }
        if self.charged {
            for tenant in &self.cells[cell].tenants {
                let pair = tenant.pair as usize;
                if self.moved.has(pair) && self.pairs[pair].held(cell).is_below_baseline() {
                    best.compare(self.next[pair] - tenant.delay, tenant.pair);
                }
            }
        }
        best
    }
}

impl Taker {
    /// Accepts a higher bid. If the current taker lowers its bid, the entry becomes stale.
    fn compare(&mut self, bid: Micro, pair: u32) {
        if bid > self.bid {
            (self.bid, self.pair) = (bid, pair);
        } else if pair == self.pair && bid < self.bid {
            self.is_stale = true;
        }
    }
}
