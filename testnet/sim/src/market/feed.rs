//! Converts an allocation instance into the input of the simulated agents.

use std::sync::Arc;

use opus_market::{Money, exchange::wire::COUNT_MAX};
use opus_model::{
    money::{Micro, micro},
    terms::Table,
};
use opus_optimum::{allocate::AllotmentRow, instance::Instance};

use super::replay::{Demand, Scene};

/// Seconds within which a move must pay back its cost.
const MOVE_PAYBACK_S: f64 = 600.0;

impl Scene {
    /// Builds the marginal values of every bidder in `instance`. The initial holdings are the part
    /// of `rows` that is still feasible.
    ///
    /// The bidder index is `app * regions + region`. An instance without cells has no agents and
    /// therefore no bidders. Panics if `rows` refer to an unknown application, region or cell.
    pub fn new(instance: &Instance, rows: &[AllotmentRow]) -> Self {
        let cells = instance.cells.iter().map(|cell| {
            let slots = u32::try_from(cell.slots).unwrap_or(u32::MAX);
            (slots.min(COUNT_MAX), Money(micro(cell.reserve)))
        });
        let mut scene = Self {
            cells: cells.collect(),
            pairs: Vec::new(),
            held: Vec::new(),
        };
        if instance.cells.is_empty() {
            return scene;
        }
        let reserve_min = instance.reserve_min();
        for app in 0..instance.apps.len() {
            for (region, part) in instance.parts(app).into_iter().enumerate() {
                let table = instance.table(app, region, part, reserve_min);
                scene.pairs.push(demand(instance, app, region, &table));
            }
        }
        scene.hold(instance, rows);
        scene
    }

    fn hold(&mut self, instance: &Instance, rows: &[AllotmentRow]) {
        let mut free: Vec<_> = self.cells.iter().map(|&(slots, _)| slots).collect();
        for row in rows {
            let reach = instance.delay_cost(row.app, row.region, row.cell).is_some();
            let slots = row.slots.min(free[row.cell]);
            if reach && slots > 0 {
                free[row.cell] -= slots;
                let pair = row.app * instance.regions.len() + row.region;
                self.held.push((pair, row.cell, slots));
            }
        }
    }
}

fn demand(instance: &Instance, app: usize, region: usize, table: &Table) -> Demand {
    let cost = |cell| instance.delay_cost(app, region, cell);
    let reach = (0..instance.cells.len()).filter_map(|cell| Some((cell, Money(cost(cell)?))));
    let first = table.worth().first().copied().unwrap_or(0);
    let bid: Micro = table.bid(0).unwrap_or(0);
    let index = |at: usize| u32::try_from(at).unwrap_or(u32::MAX);
    Demand {
        app: index(app),
        region: index(region),
        home: instance.regions[region].home,
        marginals: Arc::from(table.worth()),
        floor: index(table.floor()),
        raise: Money(bid - first),
        toll: Money(micro(instance.apps[app].move_cost / MOVE_PAYBACK_S)),
        costs: reach.collect(),
    }
}
