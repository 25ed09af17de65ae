//! Finds a near-optimal starting point by auctions with epsilon scaling.
//!
//! A pair bids for its cheapest cell, up to the cost of its second cheapest plus one step. The
//! lowest bidder there loses its slot and bids again. Large steps converge quickly and small ones
//! accurately, so the step shrinks. Each auction starts slightly below the previous prices. The
//! exact search ([`trade`](super::trade)) finishes the job.
//!
//! Source: Bertsekas, Castañon 1989, "The auction algorithm for the transportation problem".

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, VecDeque},
};

use opus_model::money::{Micro, micro};

use super::{INFINITE, Market, offers::Offer, search::id};

/// Divisors of the step: the first step is the highest slot value divided by `STEP_FIRST`, and each
/// auction divides it by `STEP_SHRINKS`. With 1,000 cells and 200 applications, solving takes 0.4
/// s, a quarter of it in the exact search.
const STEP_FIRST: Micro = 32;
const STEP_SHRINKS: Micro = 4;
const AUCTIONS: u32 = 6;

/// Steps by which an auction may overshoot the clearing prices. The search corrects low prices
/// faster than high ones.
const STEPS_ABOVE: Micro = 2;

/// Maximum price reduction when fitting prices to tenants, in steps, and the maximum number of
/// passes.
const STEPS_FITTED: Micro = 4;
const FITS_MAX: u32 = 20;

/// Maximum bids per bidder and auction, on average. More indicate a price war over identical slots,
/// which the exact search resolves faster.
const BIDS_MAX: usize = 64;

/// A cell's tenants as (price, pair, slots), lowest bid first.
type Tenants = BinaryHeap<Reverse<(Micro, u32, u32)>>;

impl Market {
    /// Initialises an empty market by a series of auctions.
    pub(super) fn open(&mut self) {
        let worth = self
            .pairs
            .iter()
            .filter_map(|pair| pair.table.worth().first());
        let highest = worth.copied().max().unwrap_or(0);
        let mut step = highest / STEP_FIRST * STEP_SHRINKS;
        for auction in 1..=AUCTIONS {
            step = (step / STEP_SHRINKS).max(1);
            let cells = self.auction(step);
            self.discover(Self::cheapest_cost);
            for (ask, cell) in self.asks.iter_mut().zip(&self.cells) {
                *ask = (*ask - STEPS_ABOVE * step).max(cell.reserve);
            }
            if auction == AUCTIONS {
                self.apply_auction(cells);
            } else {
                self.clear(&cells);
            }
        }
        self.fit(step);
        self.invalidate_all_exits();
        for pair in 0..self.pairs.len() {
            self.settle(pair);
        }
    }

    /// Lowers prices by a few steps where that keeps tenants in place. Otherwise, cost differences
    /// below the auction's step would cause needless moves.
    fn fit(&mut self, step: Micro) {
        let lowest: Vec<Micro> = (self.asks.iter().zip(&self.cells))
            .map(|(ask, cell)| (ask - STEPS_FITTED * step).max(cell.reserve))
            .collect();
        for _ in 0..FITS_MAX {
            let mut is_fit = true;
            for pair in 0..self.pairs.len() {
                if self.pairs[pair].total == 0 {
                    continue;
                }
                let lowest_cost = self.cheapest_cost(pair);
                for held in &self.pairs[pair].held {
                    let cell = held.cell as usize;
                    let limit = (lowest_cost - held.delay).max(lowest[cell]);
                    if self.asks[cell] > limit {
                        self.asks[cell] = limit;
                        is_fit = false;
                    }
                }
            }
            if is_fit {
                return;
            }
        }
    }

    /// Discards the result of an auction.
    fn clear(&mut self, cells: &[Tenants]) {
        for (cell, tenants) in self.cells.iter_mut().zip(cells) {
            let sold = tenants.iter().map(|Reverse((.., slots))| slots);
            cell.free += sold.sum::<u32>();
        }
        for pair in 0..self.pairs.len() {
            // Most pairs hold no slots, and `last` is faster to read.
            if self.last[pair] < INFINITE {
                self.lose(pair, self.pairs[pair].total);
            }
        }
    }

    /// Runs one auction, and leaves its prices in `asks`.
    fn auction(&mut self, step: Micro) -> Vec<Tenants> {
        let mut cells: Vec<Tenants> = vec![Tenants::new(); self.cells.len()];
        let mut waiting: VecDeque<u32> = (0..id(self.pairs.len()))
            .filter(|&pair| self.next[pair as usize] > -INFINITE)
            .collect();
        let mut bids = waiting.len().saturating_mul(BIDS_MAX);
        while let Some(pair) = waiting.pop_front() {
            while bids > 0 && self.bid(pair as usize, step, &mut cells, &mut waiting) {
                bids -= 1;
            }
        }
        cells
    }

    /// Places one bid for a pair. Returns whether it did.
    fn bid(
        &mut self,
        pair: usize,
        step: Micro,
        cells: &mut [Tenants],
        waiting: &mut VecDeque<u32>,
    ) -> bool {
        let Some((cell, cost, second)) = self.two_cheapest(pair) else {
            return false;
        };
        let limit = self.next[pair];
        if limit <= cost {
            return false;
        }
        let raise = second.min(limit) - cost + step;
        let wanted = self.pairs[pair].wanted((cost + raise).min(limit));
        let price = self.asks[cell] + raise;
        let tenants = &mut cells[cell];
        let slots = if self.cells[cell].free > 0 {
            let slots = wanted.min(self.cells[cell].free);
            self.cells[cell].free -= slots;
            slots
        } else if let Some(Reverse((_, loser, had))) = tenants.pop() {
            let slots = wanted.min(had);
            if had > slots {
                tenants.push(Reverse((self.asks[cell], loser, had - slots)));
            }
            self.lose(loser as usize, slots);
            waiting.push_back(loser);
            slots
        } else {
            return false;
        };
        self.gain(pair, slots);
        tenants.push(Reverse((price, id(pair), slots)));
        if self.cells[cell].free == 0 {
            let lowest = tenants.peek().map_or(0, |Reverse((price, ..))| *price);
            self.asks[cell] = lowest.max(self.asks[cell]);
        }
        true
    }

    /// A pair's cheapest cell, with the slot costs there and in the second cheapest.
    fn two_cheapest(&self, pair: usize) -> Option<(usize, Micro, Micro)> {
        let (region, app) = self.pair_key(pair);
        let delay_cost = self.delay_costs[app];
        let cost =
            |offer: &Offer| micro(delay_cost * offer.delay_ms) + self.asks[offer.other as usize];
        let (mut best, mut second) = (None, Micro::MAX);
        for offer in &self.offers.to[region] {
            let cost = cost(offer);
            match best {
                Some((_, lowest_cost)) if cost >= lowest_cost => second = second.min(cost),
                _ => {
                    second = best.map_or(second, |(_, lowest_cost)| lowest_cost);
                    best = Some((offer.other as usize, cost));
                }
            }
        }
        best.map(|(cell, lowest_cost)| (cell, lowest_cost, second))
    }

    /// Records the result of an auction.
    fn apply_auction(&mut self, cells: Vec<Tenants>) {
        for (cell, tenants) in cells.into_iter().enumerate() {
            let mut won: Vec<(u32, u32)> = tenants
                .into_iter()
                .map(|Reverse((_, pair, slots))| (pair, slots))
                .collect();
            won.sort_unstable();
            for same in won.chunk_by(|a, b| a.0 == b.0) {
                let slots = same.iter().map(|(_, slots)| slots).sum();
                self.hold(same[0].0 as usize, cell, slots);
            }
        }
    }
}
