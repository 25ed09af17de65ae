//! The cost of freeing a slot: a tenant releases it or moves to another cell.
//!
//! Neither cost depends on prices. Each cell caches the cheapest options until its tenants change.

use opus_model::money::{Micro, micro};

use super::{
    INFINITE, Market,
    search::{Step, id},
};

/// A list is sorted again once price drift could force a search to scan this many extra moves.
const EXTRA_MOVES_MAX: usize = 8;

/// A drift limit that forces a sort on the next use.
const UNSORTED: Micro = -1;

/// The cached options for freeing a slot of one cell.
#[derive(Clone, Debug)]
pub(super) struct CellExits {
    /// Moves to other cells, in ascending order of cost at the last sort.
    to: Vec<SlotMove>,
    /// The price drift at the last sort, and the further drift that triggers the next.
    drift: Micro,
    drift_max: Micro,
    /// The tenant with the least valuable slot, and its break-even price.
    giver: Option<(Micro, u32)>,
    pub(super) is_stale: bool,
    pub(super) is_giver_stale: bool,
}

/// A move to another cell.
#[derive(Clone, Copy, Debug)]
struct SlotMove {
    /// Reduced cost at the last sort.
    reduced_cost: Micro,
    /// Cost excluding prices.
    cost: Micro,
    cell: u32,
    pair: u32,
}

impl CellExits {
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

    /// Sorts the moves by reduced cost.
    fn sort(&mut self, cell: usize, asks: &[Micro], drift: Micro) {
        for candidate in &mut self.to {
            candidate.reduced_cost = candidate.cost + asks[candidate.cell as usize] - asks[cell];
        }
        self.to
            .sort_unstable_by_key(|candidate| (candidate.reduced_cost, candidate.cell));
        self.drift = drift;
        self.drift_max = self
            .to
            .get(EXTRA_MOVES_MAX)
            .map_or(INFINITE, |candidate| candidate.reduced_cost);
    }
}

impl Market {
    /// The break-even price of a cell's least valuable slot, and its tenant.
    pub(super) fn giver(&mut self, cell: usize) -> Option<(Micro, u32)> {
        if self.exits[cell].is_giver_stale {
            let tenants = self.cells[cell].tenants.iter();
            let losses = tenants.filter_map(|tenant| {
                let saved = self.saved_by(tenant.pair as usize, cell)?;
                let last = self.last[tenant.pair as usize];
                Some((last - tenant.delay - saved, tenant.pair))
            });
            self.exits[cell].giver = losses.min();
            self.exits[cell].is_giver_stale = false;
        }
        self.exits[cell].giver
    }

    /// Relaxes the cells that this cell's tenants could move to, below `limit`.
    pub(super) fn relax_moves(&mut self, cell: usize, distance: Micro, limit: Micro) {
        if self.exits[cell].is_stale {
            self.rebuild_moves(cell);
        }
        if self.drift - self.exits[cell].drift > self.exits[cell].drift_max {
            self.exits[cell].sort(cell, &self.asks, self.drift);
        }
        let moves = &self.exits[cell];
        let from = id(cell);
        let (base, nearer) = (distance - self.asks[cell], self.drift - moves.drift);
        for candidate in &moves.to {
            if distance + candidate.reduced_cost - nearer >= limit {
                return;
            }
            let far = base + candidate.cost + self.asks[candidate.cell as usize];
            if far < limit {
                let step = Step {
                    pair: candidate.pair,
                    from,
                };
                self.search.reach(candidate.cell as usize, far, step);
            }
        }
    }

    /// Finds the cheapest move to each other cell.
    fn rebuild_moves(&mut self, cell: usize) {
        let mut moves = std::mem::take(&mut self.exits[cell].to);
        moves.clear();
        for at in 0..self.cells[cell].tenants.len() {
            self.compare(cell, at, &mut moves, true);
        }
        self.exits[cell].to = moves;
        self.exits[cell].is_stale = false;
        self.exits[cell].drift_max = UNSORTED;
    }

    /// Updates a cell's moves after a tenant was appended.
    pub(super) fn add_moves(&mut self, cell: usize) {
        self.exits[cell].is_giver_stale = true;
        if self.charged || self.exits[cell].is_stale {
            self.invalidate_exits(cell);
            return;
        }
        let mut moves = std::mem::take(&mut self.exits[cell].to);
        for (at, candidate) in moves.iter().enumerate() {
            self.at[candidate.cell as usize] = id(at);
        }
        self.compare(cell, self.cells[cell].tenants.len() - 1, &mut moves, true);
        self.exits[cell].to = moves;
        self.exits[cell].drift_max = UNSORTED;
    }

    /// Replaces the moves of a departed tenant with the next cheapest ones.
    pub(super) fn drop_moves(&mut self, cell: usize, pair: u32) {
        self.exits[cell].is_giver_stale = true;
        if self.charged || self.exits[cell].is_stale {
            self.invalidate_exits(cell);
            return;
        }
        let mut moves = std::mem::take(&mut self.exits[cell].to);
        let mut is_lost = false;
        for (at, candidate) in moves.iter_mut().enumerate() {
            if candidate.pair == pair {
                self.at[candidate.cell as usize] = id(at);
                candidate.cost = INFINITE;
                is_lost = true;
            }
        }
        if is_lost {
            for at in 0..self.cells[cell].tenants.len() {
                self.compare(cell, at, &mut moves, false);
            }
            moves.retain(|candidate| candidate.cost < INFINITE);
            self.exits[cell].drift_max = UNSORTED;
        }
        self.exits[cell].to = moves;
    }

    /// Merges one tenant's moves into `moves`, which `self.at` indexes. If `adds`, also appends
    /// moves to new destinations.
    fn compare(&mut self, cell: usize, tenant: usize, moves: &mut Vec<SlotMove>, adds: bool) {
        let tenant = self.cells[cell].tenants[tenant];
        let pair = tenant.pair as usize;
        let Some(saved) = self.saved_by(pair, cell) else {
            return;
        };
        let at = &mut self.at;
        let mut compare = |other: u32, cost: &dyn Fn() -> Micro| {
            // A stale index is out of range or points to another cell.
            let known = moves.get_mut(at[other as usize] as usize);
            let known = known.filter(|candidate| candidate.cell == other);
            if known.is_none() && !adds {
                return;
            }
            let candidate = SlotMove {
                reduced_cost: 0,
                cost: cost() - tenant.delay - saved,
                cell: other,
                pair: tenant.pair,
            };
            match known {
                Some(old) if candidate.cost < old.cost => *old = candidate,
                Some(_) => {}
                None => {
                    at[other as usize] = id(moves.len());
                    moves.push(candidate);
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
                if held.is_below_baseline() && held.cell as usize != cell {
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

    /// Invalidates a cell's cached exits.
    pub(super) fn invalidate_exits(&mut self, cell: usize) {
        self.exits[cell].is_stale = true;
        self.exits[cell].is_giver_stale = true;
    }

    /// Invalidates all cached exits after prices changed outside a search.
    pub(super) fn invalidate_all_exits(&mut self) {
        for cell in 0..self.cells.len() {
            self.invalidate_exits(cell);
        }
    }

    /// Records that relative prices changed by at most `change`.
    pub(super) fn drifted(&mut self, change: Micro) {
        self.drift += change;
        // Reset the drift long before it can overflow.
        if self.drift > INFINITE {
            self.drift = 0;
            self.invalidate_all_exits();
        }
    }
}
