//! Partitions the network and repairs it. In between, each side is a separate market.

use opus_optimum::instance::Instance;
use serde::{Deserialize, Serialize};

use super::{
    MarketWorld, TrialRun,
    outcome::PartitionSide,
    phase::{disputed_slots, fraction, reached, solve},
};
use crate::kind::{ScenarioError, within};

/// Settings of the partition trial.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Partition {
    /// Fraction of cells on the smaller side.
    pub share: f64,
    /// Rounds until the repair.
    pub parted: u32,
    /// Rounds after the repair.
    pub healed: u32,
}

impl Partition {
    pub(super) fn check(&self) -> Result<(), ScenarioError> {
        within("share", self.share, 0.01..=0.5)?;
        within("parted", self.parted, 1..=10_000)?;
        within("healed", self.healed, 1..=10_000)
    }

    pub(super) fn run(&self, world: &MarketWorld, run: &mut TrialRun) {
        let instance = world.draw(run.seed);
        let (held, top) = solve(&instance);
        let mut phase = run.phase(&instance, &held, top);
        // Cells are ordered by position, so each side is contiguous.
        let cells = instance.cells.len();
        let few = self.share * cells as f64;
        let sides: Vec<u8> = (0..cells).map(|at| u8::from(at as f64 >= few)).collect();
        phase.network.partition(sides.clone());
        let mut oversold = 0;
        let mut worth = [Vec::new(), Vec::new()];
        for _ in 0..=self.parted {
            let books = phase.network.books();
            for (side, worth) in (0..).zip(&mut worth) {
                let mut own = books.clone();
                own.retain(|&(pair, cell, _)| {
                    sides[cell] == side && sides[phase.scene.pairs[pair].home] == side
                });
                worth.push(phase.worth(own));
            }
            oversold += phase.round();
        }
        let found = (0..).zip(&worth).map(|(side, worth)| {
            let (_, top) = solve(&restrict_to_side(&instance, &sides, side));
            PartitionSide {
                cells: (0..cells).filter(|&cell| sides[cell] == side).count(),
                start: fraction(worth[0], top),
                rounds_to_99: reached(worth, top, 0.99),
                end: worth.last().map_or(0.0, |&end| fraction(end, top)),
            }
        });
        run.out.sides = Some(found.collect());

        phase.network.partition(vec![0; cells]);
        let mut utility = vec![phase.worth(phase.network.books())];
        for _ in 0..self.healed {
            oversold += phase.round();
            utility.push(phase.worth(phase.network.books()));
        }
        phase.network.finish();
        run.out.start = Some(fraction(utility[0], top));
        run.out.rounds_to_99 = reached(&utility, top, 0.99);
        run.out.rounds_to_999 = reached(&utility, top, 0.999);
        run.out.end = Some(fraction(phase.worth(phase.network.books()), top));
        run.out.oversold = Some(oversold);
        let differ = disputed_slots(&phase.network);
        (run.out.leases_lost, run.out.ledger_error) = (Some(differ), Some(differ));
        run.totals.count(&phase, self.parted + self.healed);
    }
}

/// Restricts an instance to the cells and the demand of one side.
fn restrict_to_side(instance: &Instance, sides: &[u8], side: u8) -> Instance {
    let mut alone = instance.clone();
    for (cell, _) in alone
        .cells
        .iter_mut()
        .zip(sides)
        .filter(|(_, of)| **of != side)
    {
        cell.slots = 0;
    }
    for region in &mut alone.regions {
        if sides[region.home] != side {
            region.demand.fill(0.0);
        }
    }
    alone
}
