//! Trades that clear excess demand and supply, and the resulting price changes.

use std::collections::BinaryHeap;

use opus_model::money::{Micro, micro};

use super::{
    Holding, INFINITE, Market,
    offers::Offer,
    search::{Step, id},
};

impl Market {
    /// Serves all excess demand, or raises prices until it disappears.
    pub(super) fn buy_all(&mut self) {
        // Only changed pairs can have excess demand.
        let mut waiting: BinaryHeap<(Micro, usize)> = BinaryHeap::new();
        for pair in self.changed.iter() {
            if self.next[pair] > self.cheapest_cost(pair) {
                waiting.push((self.next[pair], pair));
            }
        }
        // Highest bids first, so that few trades are undone.
        while let Some((_, pair)) = waiting.pop() {
            let others = waiting.peek().map_or(-INFINITE, |next| next.0);
            // Prices may have risen since the pair was queued.
            if self.buy(pair, others) {
                waiting.push((self.next[pair], pair));
            }
        }
    }

    /// Sells all idle slots priced above their reserve, or lowers their price to it.
    pub(super) fn sell_all(&mut self) {
        self.update_takers();
        while self.sell() {
            self.update_takers();
        }
    }

    /// Buys slots for which the pair bids at least `others`, or raises prices to its bid. Returns
    /// whether it bought any.
    fn buy(&mut self, buyer: usize, others: Micro) -> bool {
        let cheapest = self.cheapest_cost(buyer);
        let mut limit = self.next[buyer] - cheapest;
        if limit <= 0 {
            return false;
        }
        self.search.restart();
        self.reach_offers(buyer, cheapest, limit);
        let end = self.cheapest_end(&mut limit);
        for (cell, left) in self.search.within(limit) {
            self.asks[cell] += left;
        }
        self.drifted(limit);
        let Some((cell, giver)) = end else {
            return false;
        };
        let available = match giver {
            None => self.cells[cell].free,
            Some(giver) => self.pairs[giver].equal_last(),
        };
        let wanted = self.pairs[buyer].wanted(others.max(cheapest + limit + 1));
        let start = self.trace_chain(cell, giver);
        let slots = start.slots_max.min(available).min(wanted.max(1));
        self.commit(slots);
        self.gain(buyer, slots);
        match giver {
            None => self.cells[cell].free -= slots,
            Some(giver) => self.lose(giver, slots),
        }
        true
    }

    /// Finds the end of the cheapest chain below `limit`: a cell, and the pair that releases a slot
    /// there unless one is idle. Sets `limit` to the chain's cost.
    pub(super) fn cheapest_end(&mut self, limit: &mut Micro) -> Option<(usize, Option<usize>)> {
        let mut end = None;
        while let Some((distance, cell)) = self.search.next(*limit) {
            if self.cells[cell].free > 0 {
                *limit = distance;
                return Some((cell, None));
            }
            // A tenant that could release its slot here tightens the limit.
            if let Some((price, giver)) = self.giver(cell) {
                let lost = distance + price - self.asks[cell];
                if lost < *limit {
                    (*limit, end) = (lost, Some((cell, Some(giver as usize))));
                }
            }
            self.relax_moves(cell, distance, *limit);
        }
        end
    }

    /// Starts a search at a pair's candidate cells, with their cost above `cheapest` as distance.
    fn reach_offers(&mut self, pair: usize, cheapest: Micro, limit: Micro) {
        let (region, app) = self.pair_key(pair);
        let (delay_cost, fee) = (self.delay_costs[app], self.fees[app]);
        let mut reach = |cell: u32, cost: Micro| {
            let far = cost + self.asks[cell as usize] - cheapest;
            if far < limit {
                let (pair, from) = (id(pair), cell);
                self.search.reach(cell as usize, far, Step { pair, from });
            }
        };
        for offer in &self.offers.to[region] {
            reach(offer.other, micro(delay_cost * offer.delay_ms) + fee);
        }
        if self.moved.has(pair) {
            for held in self.pairs[pair]
                .held
                .iter()
                .filter(|held| held.is_below_baseline())
            {
                reach(held.cell, held.delay);
            }
        }
    }

    /// Lowers all prices equally until an idle slot finds a buyer, and sells it. Returns whether
    /// there was one.
    fn sell(&mut self) -> bool {
        let sells = |market: &Self, cell: usize| {
            market.cells[cell].free > 0 && market.asks[cell] > market.cells[cell].reserve
        };
        let spare = |cell: usize| self.asks[cell] - self.takers[cell].bid;
        let idle = (0..self.cells.len()).filter(|&cell| sells(self, cell));
        let Some(limit) = idle.map(spare).min() else {
            return false;
        };
        let mut fall = limit.max(0);
        self.reach_takers(fall + 1);
        let mut end = None;
        while let Some((distance, cell)) = self.search.next(fall + 1) {
            if sells(self, cell) {
                (fall, end) = (distance, Some(cell));
                break;
            }
            self.relax_moves(cell, distance, fall + 1);
        }
        self.lower(fall);
        let Some(end) = end else { return false };
        let start = self.trace_chain(end, None);
        let wanted = start.taker.map(|pair| self.pairs[pair].equal_next());
        let slots = start.slots_max.min(self.cells[end].free);
        let slots = slots.min(wanted.unwrap_or(u32::MAX));
        self.commit(slots);
        self.cells[end].free -= slots;
        match start.taker {
            None => self.cells[start.cell].free += slots,
            Some(pair) => self.gain(pair, slots),
        }
        true
    }

    /// Starts a search at all cells, with the gap between price and best rejected bid as distance.
    pub(super) fn reach_takers(&mut self, limit: Micro) {
        self.search.restart();
        for (cell, (ask, taker)) in self.asks.iter().zip(&self.takers).enumerate() {
            let spare = (ask - taker.bid).max(0);
            if spare < limit {
                let (pair, from) = (taker.pair, id(cell));
                self.search.reach(cell, spare, Step { pair, from });
            }
        }
    }

    /// Lowers all prices by `fall`, or by their distance if that is less.
    fn lower(&mut self, fall: Micro) {
        for ask in &mut self.asks {
            *ask -= fall;
        }
        for (cell, left) in self.search.within(fall) {
            self.asks[cell] += left;
        }
        self.drifted(fall);
    }

    /// Releases a pair's slots that cost more than their value, or are cheaper elsewhere.
    pub(super) fn settle(&mut self, pair: usize) {
        let cheapest = self.cheapest_cost(pair);
        while let Some((held, cost)) = self.costliest_holding(pair) {
            if cost <= cheapest && cost <= self.last[pair] {
                break;
            }
            let slots = match (cost > cheapest, held.is_new()) {
                (true, true) => held.slots - held.baseline,
                (true, false) => held.slots,
                (false, _) => 1,
            };
            self.hold(pair, held.cell as usize, held.slots - slots);
            self.lose(pair, slots);
            self.cells[held.cell as usize].free += slots;
        }
        self.changed.add(pair);
    }

    /// The holding in which releasing a slot saves a pair the most, and that saving.
    fn costliest_holding(&self, pair: usize) -> Option<(Holding, Micro)> {
        let held = self.pairs[pair].held.iter().filter(|held| held.slots > 0);
        held.map(|&held| {
            let price = self.asks[held.cell as usize] + self.saved(pair, held.is_new());
            (held, held.delay + price)
        })
        .max_by_key(|&(held, cost)| (cost, held.cell))
    }

    /// Adds candidate cells that are cheaper than a pair's known ones. Returns whether there were
    /// any.
    pub(super) fn widen(&mut self) -> bool {
        let changed = self.discover(|market, pair| {
            let (_, app) = market.pair_key(pair);
            market.pays(pair, &market.asks) - market.fees[app]
        });
        for &pair in &changed {
            self.settle(pair);
        }
        !changed.is_empty()
    }

    /// Offers new cells to pairs for which they cost less than `cost_max`. Adds the cheapest cell
    /// and a few of the nearest, to spread the demand. Returns the affected pairs.
    pub(super) fn discover(&mut self, cost_max: impl Fn(&Self, usize) -> Micro) -> Vec<usize> {
        let mut found = Vec::new();
        let mut best: Vec<Option<(Micro, usize, Micro)>> = vec![None; self.of_region.len()];
        self.each_missed(&self.asks, |pair, offer, cost| {
            let limit = cost_max(self, pair);
            if cost < limit {
                found.push((pair, offer));
                let best = &mut best[self.pair_key(pair).0];
                if best.is_none_or(|(saved, ..)| saved < limit - cost) {
                    *best = Some((limit - cost, pair, limit));
                }
            }
        });
        for &(pair, cheapest) in &found {
            self.offer(self.pair_key(pair).0, cheapest);
        }
        for (_, pair, limit) in best.into_iter().flatten() {
            let (region, app) = self.pair_key(pair);
            let cost = |offer: &Offer| {
                let delay = micro(self.delay_costs[app] * offer.delay_ms);
                delay + self.asks[offer.other as usize]
            };
            let cheaper = |offer: &Offer| cost(offer) < limit;
            for offer in self.offers.nearest(&self.instance, region, cheaper) {
                self.offer(region, offer);
            }
        }
        found.into_iter().map(|(pair, _)| pair).collect()
    }

    /// Offers a cell to a region, if it is not already.
    pub(super) fn offer(&mut self, region: usize, offer: Offer) {
        if !self.offers.add(region, offer) {
            return;
        }
        self.takers[offer.other as usize].is_stale = true;
        for &pair in &self.of_region[region] {
            for held in &self.pairs[pair as usize].held {
                self.exits[held.cell as usize].is_stale = true;
            }
        }
    }
}
