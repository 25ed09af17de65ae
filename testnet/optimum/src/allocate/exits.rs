//! The cost of freeing a slot: a tenant releases it or moves to another cell.
//!
//! Neither cost depends on prices. Each cell caches the cheapest options until its tenants change.

use opus_model::money::{Micro, micro};

use super::{
    Market, NEVER,
    search::{Step, id},
};

/// By how much prices may move until ways are put in order again: so much that this many more are
/// looked at each time.
const WAYS_MORE: usize = 8;

/// Any move of prices is too much.
const UNSORTED: Micro = -1;

/// The ways out of one cell.
#[derive(Clone, Debug)]
pub(super) struct Ways {
    /// To other cells, the cheapest first by the prices of when they were put in order.
    to: Vec<Way>,
    /// How far prices had moved then, and how far they may until it is done again.
    drift: Micro,
    drift_max: Micro,
    /// The tenant with the least valuable slot, and its break-even price.
    giver: Option<(Micro, u32)>,
    pub(super) is_stale: bool,
    pub(super) is_giver_stale: bool,
}

/// A move to another cell.
#[derive(Clone, Copy, Debug)]
struct Way {
    /// Reduced cost at the last sort.
    beyond: Micro,
    /// Cost excluding prices.
    cost: Micro,
    cell: u32,
    pair: u32,
}

impl Ways {
    pub(super) const fn new() -> Self {
        Self {
            to: Vec::new(),
            drift: 0,
            drift_max: 0,
            giver: None,
            is_stale: true,
            is_giver_stale: true,
        }
    }

    /// Puts them in the order of what they cost beyond the prices.
    fn sort(&mut self, cell: usize, asks: &[Micro], drift: Micro) {
        for way in &mut self.to {
            way.beyond = way.cost + asks[way.cell as usize] - asks[cell];
        }
        self.to.sort_unstable_by_key(|way| (way.beyond, way.cell));
        self.drift = drift;
        self.drift_max = self.to.get(WAYS_MORE).map_or(NEVER, |way| way.beyond);
    }
}

impl Market {
    /// The break-even price of a cell's least valuable slot, and its tenant.
    pub(super) fn giver(&mut self, cell: usize) -> Option<(Micro, u32)> {
        if self.ways[cell].is_giver_stale {
            let tenants = self.cells[cell].tenants.iter();
            let losses = tenants.filter_map(|tenant| {
                let saved = self.saved_by(tenant.pair as usize, cell)?;
                let last = self.last[tenant.pair as usize];
                Some((last - tenant.delay - saved, tenant.pair))
            });
            self.ways[cell].giver = losses.min();
            self.ways[cell].is_giver_stale = false;
        }
        self.ways[cell].giver
    }

    /// From a cell to all where its tenants could have a slot instead, below `limit`.
    pub(super) fn reach_ways(&mut self, cell: usize, distance: Micro, limit: Micro) {
        if self.ways[cell].is_stale {
            self.survey(cell);
        }
        if self.drift - self.ways[cell].drift > self.ways[cell].drift_max {
            self.ways[cell].sort(cell, &self.asks, self.drift);
        }
        let ways = &self.ways[cell];
        let from = id(cell);
        let (base, nearer) = (distance - self.asks[cell], self.drift - ways.drift);
        for way in &ways.to {
            if distance + way.beyond - nearer >= limit {
                return;
            }
            let far = base + way.cost + self.asks[way.cell as usize];
            if far < limit {
                let step = Step {
                    pair: way.pair,
                    from,
                };
                self.search.reach(way.cell as usize, far, step);
            }
        }
    }

    /// Finds the cheapest move to each other cell.
    fn survey(&mut self, cell: usize) {
        let mut ways = std::mem::take(&mut self.ways[cell].to);
        ways.clear();
        for at in 0..self.cells[cell].tenants.len() {
            self.compare(cell, at, &mut ways, true);
        }
        self.ways[cell].to = ways;
        self.ways[cell].is_stale = false;
        self.ways[cell].drift_max = UNSORTED;
    }

    /// A cell has one tenant more, the last.
    pub(super) fn add_ways(&mut self, cell: usize) {
        self.ways[cell].is_giver_stale = true;
        if self.charged || self.ways[cell].is_stale {
            self.forget_ways(cell);
            return;
        }
        let mut ways = std::mem::take(&mut self.ways[cell].to);
        for (at, way) in ways.iter().enumerate() {
            self.at[way.cell as usize] = id(at);
        }
        self.compare(cell, self.cells[cell].tenants.len() - 1, &mut ways, true);
        self.ways[cell].to = ways;
        self.ways[cell].drift_max = UNSORTED;
    }

    /// A pair is no tenant of a cell any more: who is the next to go where it would have gone?
    pub(super) fn drop_ways(&mut self, cell: usize, pair: u32) {
        self.ways[cell].is_giver_stale = true;
        if self.charged || self.ways[cell].is_stale {
            self.forget_ways(cell);
            return;
        }
        let mut ways = std::mem::take(&mut self.ways[cell].to);
        let mut is_lost = false;
        for (at, way) in ways.iter_mut().enumerate() {
            if way.pair == pair {
                self.at[way.cell as usize] = id(at);
                way.cost = NEVER;
                is_lost = true;
            }
        }
        if is_lost {
            for at in 0..self.cells[cell].tenants.len() {
                self.compare(cell, at, &mut ways, false);
            }
            ways.retain(|way| way.cost < NEVER);
            self.ways[cell].drift_max = UNSORTED;
        }
        self.ways[cell].to = ways;
    }

    /// Compares the moves of one tenant with `ways`, to which `self.at` points. `adds`: whether
    /// they get those to other cells, too.
    fn compare(&mut self, cell: usize, tenant: usize, ways: &mut Vec<Way>, adds: bool) {
        let tenant = self.cells[cell].tenants[tenant];
        let pair = tenant.pair as usize;
        let Some(saved) = self.saved_by(pair, cell) else {
            return;
        };
        let at = &mut self.at;
        let mut compare = |other: u32, cost: &dyn Fn() -> Micro| {
            // A stale index is out of range or points to another cell.
            let known = ways.get_mut(at[other as usize] as usize);
            let known = known.filter(|way| way.cell == other);
            if known.is_none() && !adds {
                return;
            }
            let way = Way {
                beyond: 0,
                cost: cost() - tenant.delay - saved,
                cell: other,
                pair: tenant.pair,
            };
            match known {
                Some(old) if way.cost < old.cost => *old = way,
                Some(_) => {}
                None => {
                    at[other as usize] = id(ways.len());
                    ways.push(way);
                }
            }
        };
        let (delay_cost, fee) = (
            self.delay_costs[tenant.app as usize],
            self.fees[tenant.app as usize],
        );
        for to in &self.offers.to[tenant.region as usize] {
            if to.other as usize != cell {
                compare(to.other, &|| micro(delay_cost * to.delay_ms) + fee);
            }
        }
        if self.moved.has(pair) {
            for held in &self.pairs[pair].held {
                if held.returns() && held.cell as usize != cell {
                    compare(held.cell, &|| held.delay);
                }
            }
        }
    }

    /// The move fee that a tenant saves by leaving a slot; `None` if it holds no slot there.
    fn saved_by(&self, pair: usize, cell: usize) -> Option<Micro> {
        // An unmoved pair saves no fee.
        if !self.moved.has(pair) {
            return Some(0);
        }
        let held = self.pairs[pair].held(cell);
        (held.slots > 0).then(|| self.saved(pair, held.is_new()))
    }

    /// The ways out of a cell are to be found again.
    pub(super) fn forget_ways(&mut self, cell: usize) {
        self.ways[cell].is_stale = true;
        self.ways[cell].is_giver_stale = true;
    }

    /// Prices are others than those that searches have moved.
    pub(super) fn forget_all_ways(&mut self) {
        for cell in 0..self.cells.len() {
            self.forget_ways(cell);
        }
    }

    /// All prices moved against each other by at most `change`.
    pub(super) fn drifted(&mut self, change: Micro) {
        self.drift += change;
        // Long before it could overflow all ways are put in order once.
        if self.drift > NEVER {
            self.drift = 0;
            self.forget_all_ways();
        }
    }
}
