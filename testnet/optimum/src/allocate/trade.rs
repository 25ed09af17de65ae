//! Trades that clear excess demand and supply, and the resulting price changes.

use std::collections::BinaryHeap;

use opus_model::money::{Micro, micro};

use super::{
    Held, Market, NEVER,
    offers::Offer,
    search::{Step, id},
};

impl Market {
    /// Serves all excess demand, or raises prices until it disappears.
    pub(super) fn buy_all(&mut self) {
        // Only a pair that changed can want anything: prices are right for all others.
        let mut waiting: BinaryHeap<(Micro, usize)> = BinaryHeap::new();
        for pair in self.changed.iter() {
            if self.next[pair] > self.least(pair) {
                waiting.push((self.next[pair], pair));
            }
        }
        // Highest bids first, so that few trades are undone.
        while let Some((_, pair)) = waiting.pop() {
            let others = waiting.peek().map_or(-NEVER, |next| next.0);
            // Prices may have risen since it asked.
            if self.buy(pair, others) {
                waiting.push((self.next[pair], pair));
            }
        }
    }

    /// Finds tenants for all idle slots that have a price, or takes the price away.
    pub(super) fn sell_all(&mut self) {
        self.rate_takers();
        while self.sell() {
            self.rate_takers();
        }
    }

    /// Buys slots for which the pair bids at least `others`, or raises prices to its bid. Returns
    /// whether it bought any.
    fn buy(&mut self, buyer: usize, others: Micro) -> bool {
        let least = self.least(buyer);
        let mut limit = self.next[buyer] - least;
        if limit <= 0 {
            return false;
        }
        self.search.restart();
        self.reach_offers(buyer, least, limit);
        let end = self.cheapest_end(&mut limit);
        for (cell, left) in self.search.within(limit) {
            self.asks[cell] += left;
        }
        self.drifted(limit);
        let Some((cell, giver)) = end else {
            return false;
        };
        let most = match giver {
            None => self.cells[cell].free,
            Some(giver) => self.pairs[giver].equal_last(),
        };
        let wanted = self.pairs[buyer].wanted(others.max(least + limit + 1));
        let start = self.follow(cell, giver);
        let slots = start.slots_max.min(most).min(wanted.max(1));
        self.commit(slots);
        self.gain(buyer, slots);
        match giver {
            None => self.cells[cell].free -= slots,
            Some(giver) => self.lose(giver, slots),
        }
        true
    }

    /// Where the cheapest chain below `limit` ends: a cell, and the pair that gives up a slot there
    /// unless one is idle. The limit is what the chain costs then.
    pub(super) fn cheapest_end(&mut self, limit: &mut Micro) -> Option<(usize, Option<usize>)> {
        let mut end = None;
        while let Some((distance, cell)) = self.search.next(*limit) {
            if self.cells[cell].free > 0 {
                *limit = distance;
                return Some((cell, None));
            }
            // Whoever ends the chain at once limits the search.
            if let Some((price, giver)) = self.giver(cell) {
                let lost = distance + price - self.asks[cell];
                if lost < *limit {
                    (*limit, end) = (lost, Some((cell, Some(giver as usize))));
                }
            }
            self.reach_ways(cell, distance, *limit);
        }
        end
    }

    /// From a pair to the cells where it could have a slot, by what they cost above `least`.
    fn reach_offers(&mut self, pair: usize, least: Micro, limit: Micro) {
        let (region, app) = self.place(pair);
        let (delay_cost, fee) = (self.delay_costs[app], self.fees[app]);
        let mut reach = |cell: u32, cost: Micro| {
            let far = cost + self.asks[cell as usize] - least;
            if far < limit {
                let (pair, from) = (id(pair), cell);
                self.search.reach(cell as usize, far, Step { pair, from });
            }
        };
        for offer in &self.offers.to[region] {
            reach(offer.other, micro(delay_cost * offer.delay_ms) + fee);
        }
        if self.moved.has(pair) {
            for held in self.pairs[pair].held.iter().filter(|held| held.returns()) {
                reach(held.cell, held.delay);
            }
        }
    }

    /// Sells the idle slot whose price is nearest to what somebody pays for it, all prices falling
    /// alike until then. Returns whether there was one.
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
            self.reach_ways(cell, distance, fall + 1);
        }
        self.lower(fall);
        let Some(end) = end else { return false };
        let start = self.follow(end, None);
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

    /// Begins a search from all cells, by how much less somebody would pay there than the price.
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
        let least = self.least(pair);
        while let Some((held, cost)) = self.dearest(pair) {
            if cost <= least && cost <= self.last[pair] {
                break;
            }
            let slots = match (cost > least, held.is_new()) {
                (true, true) => held.slots - held.before,
                (true, false) => held.slots,
                (false, _) => 1,
            };
            self.hold(pair, held.cell as usize, held.slots - slots);
            self.lose(pair, slots);
            self.cells[held.cell as usize].free += slots;
        }
        self.changed.add(pair);
    }

    /// The slots of a pair that save it most if it gives up one, and how much.
    fn dearest(&self, pair: usize) -> Option<(Held, Micro)> {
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
            let (_, app) = market.place(pair);
            market.pays(pair, &market.asks) - market.fees[app]
        });
        for &pair in &changed {
            self.settle(pair);
        }
        !changed.is_empty()
    }

    /// Offers cells to pairs for which they cost less than `most`: the cheapest, and some of the
    /// nearest, or all would crowd in one. Returns the pairs.
    pub(super) fn discover(&mut self, most: impl Fn(&Self, usize) -> Micro) -> Vec<usize> {
        let mut found = Vec::new();
        let mut best: Vec<Option<(Micro, usize, Micro)>> = vec![None; self.of_region.len()];
        self.each_missed(&self.asks, |pair, offer, cost| {
            let most = most(self, pair);
            if cost < most {
                found.push((pair, offer));
                let best = &mut best[self.place(pair).0];
                if best.is_none_or(|(saved, ..)| saved < most - cost) {
                    *best = Some((most - cost, pair, most));
                }
            }
        });
        for &(pair, cheapest) in &found {
            self.offer(self.place(pair).0, cheapest);
        }
        for (_, pair, most) in best.into_iter().flatten() {
            let (region, app) = self.place(pair);
            let cost = |offer: &Offer| {
                let delay = micro(self.delay_costs[app] * offer.delay_ms);
                delay + self.asks[offer.other as usize]
            };
            let cheaper = |offer: &Offer| cost(offer) < most;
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
                self.ways[held.cell as usize].is_stale = true;
            }
        }
    }
}
