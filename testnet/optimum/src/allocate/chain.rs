//! A chain of trades: pairs that gain a slot in one cell and give one up in another.

use super::{Holding, Market, Pair, Tenant, search::id, takers::NO_PAIR};

/// The steps of the chain being applied.
#[derive(Clone, Debug, Default)]
pub(super) struct Chain {
    steps: Vec<Step>,
}

#[derive(Clone, Copy, Debug)]
struct Step {
    pair: usize,
    cell: usize,
    gains: bool,
}

/// The start of a chain, and its capacity in slots.
#[derive(Clone, Copy, Debug)]
pub(super) struct Start {
    /// The pair that takes a slot; `None` if a slot becomes idle.
    pub(super) taker: Option<usize>,
    pub(super) cell: usize,
    pub(super) slots_max: u32,
}

impl Market {
    /// Traces the shortest chain back from cell `end`, where a slot is idle or `giver` releases
    /// one.
    pub(super) fn trace_chain(&mut self, end: usize, giver: Option<usize>) -> Start {
        self.chain.steps.clear();
        let mut slots_max = giver.map_or(u32::MAX, |giver| self.step(giver, end, false));
        let mut cell = end;
        loop {
            let step = self.search.step(cell);
            let (pair, from) = (step.pair as usize, step.from as usize);
            if step.pair == NO_PAIR {
                let taker = None;
                return Start {
                    taker,
                    cell,
                    slots_max,
                };
            }
            slots_max = slots_max.min(self.step(pair, cell, true));
            if from == cell {
                let taker = Some(pair);
                return Start {
                    taker,
                    cell,
                    slots_max,
                };
            }
            slots_max = slots_max.min(self.step(pair, from, false));
            cell = from;
        }
    }

    /// Adds a step. Returns its capacity: the number of slots that move at the same cost.
    fn step(&mut self, pair: usize, cell: usize, gains: bool) -> u32 {
        self.chain.steps.push(Step { pair, cell, gains });
        let held = self.pairs[pair].held(cell);
        match gains {
            true if held.is_below_baseline() => held.baseline - held.slots,
            true => u32::MAX,
            false if held.is_new() => held.slots - held.baseline,
            false => held.slots,
        }
    }

    /// Moves `slots` along the chain.
    pub(super) fn commit(&mut self, slots: u32) {
        for at in 0..self.chain.steps.len() {
            let Step { pair, cell, gains } = self.chain.steps[at];
            let had = self.pairs[pair].held(cell).slots;
            self.hold(pair, cell, if gains { had + slots } else { had - slots });
        }
    }

    /// Sets the number of slots that a pair holds in a cell.
    pub(super) fn hold(&mut self, pair: usize, cell: usize, slots: u32) {
        if self.charged {
            // Its move fees depend on all its holdings.
            self.moved.add(pair);
            for at in 0..self.pairs[pair].held.len() {
                self.invalidate_exits(self.pairs[pair].held[at].cell as usize);
            }
        }
        let (region, app) = self.pair_key(pair);
        let held = &mut self.pairs[pair].held;
        let at = held.iter().position(|held| held.cell as usize == cell);
        match at {
            Some(at) if slots == 0 && held[at].baseline == 0 => {
                held.swap_remove(at);
                self.leave(pair, cell);
            }
            Some(at) => held[at].slots = slots,
            None if slots == 0 => {}
            None => {
                let delay = self.instance.delay_cost(app, region, cell);
                let delay = delay.expect("slots are only held where they can serve");
                let (cell_id, before) = (id(cell), 0);
                held.push(Holding {
                    cell: cell_id,
                    slots,
                    baseline: before,
                    delay,
                });
                self.cells[cell].tenants.push(Tenant {
                    pair: id(pair),
                    region: id(region),
                    app: id(app),
                    delay,
                });
                self.add_moves(cell);
            }
        }
    }

    /// Removes a pair from a cell's tenants.
    pub(super) fn leave(&mut self, pair: usize, cell: usize) {
        let tenants = &mut self.cells[cell].tenants;
        let tenant = tenants.iter().position(|tenant| tenant.pair == id(pair));
        tenants.swap_remove(tenant.expect("a pair with slots in a cell is its tenant"));
        self.drop_moves(cell, id(pair));
    }
}

impl Pair {
    /// The pair's holding in a cell.
    pub(super) fn held(&self, cell: usize) -> Holding {
        let held = self.held.iter().find(|held| held.cell as usize == cell);
        held.copied().unwrap_or(Holding {
            cell: id(cell),
            slots: 0,
            baseline: 0,
            delay: 0,
        })
    }
}
