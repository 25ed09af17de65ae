//! The network parts, and heals: each side is a market of its own meanwhile.

use opus_core::Seed;
use opus_market::exchange::Config;
use opus_optimum::instance::Instance;
use serde::{Deserialize, Serialize};

use super::{
    Ran, World,
    outcome::{Outcome, Side},
    stage::{Stage, best, differing, part, reached},
};
use crate::market::exchange::Weather;

/// A partition.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Partition {
    /// Share of the cells on the smaller side.
    pub share: f64,
    /// Rounds until it heals.
    pub parted: u32,
    /// Rounds after that.
    pub healed: u32,
}

impl Partition {
    pub(super) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        if !(0.01..=0.5).contains(&self.share) {
            return Err(("share", "is not within 0.01 and 0.5"));
        }
        if !(1..=10_000).contains(&self.parted) || !(1..=10_000).contains(&self.healed) {
            return Err(("parted or healed", "is not within 1 and 10,000"));
        }
        Ok(())
    }

    pub(super) fn run(
        &self,
        world: &World,
        seed: Seed,
        weather: Weather,
        out: &mut Outcome,
    ) -> Ran {
        let instance = world.draw(seed);
        let (held, top) = best(&instance);
        let mut stage = Stage::new(&instance, &held, top, &Config::default(), weather);
        // Cells are in the order of their places: both sides are connected.
        let cells = instance.cells.len();
        let few = self.share * cells as f64;
        let sides: Vec<u8> = (0..cells).map(|at| u8::from(at as f64 >= few)).collect();
        stage.network.part(sides.clone());
        let mut oversold = 0;
        let mut worth = [Vec::new(), Vec::new()];
        for _ in 0..=self.parted {
            let books = stage.network.books();
            for (side, worth) in (0..).zip(&mut worth) {
                let mut own = books.clone();
                own.retain(|&(pair, cell, _)| {
                    sides[cell] == side && sides[stage.scene.pairs[pair].home] == side
                });
                worth.push(stage.worth(own));
            }
            oversold += stage.round(|_| {});
        }
        let found = (0..).zip(&worth).map(|(side, worth)| {
            let (_, top) = best(&alone(&instance, &sides, side));
            Side {
                cells: (0..cells).filter(|&cell| sides[cell] == side).count(),
                start: part(worth[0], top),
                rounds_to_99: reached(worth, top, 0.99),
                end: worth.last().map_or(0.0, |&end| part(end, top)),
            }
        });
        out.sides = Some(found.collect());

        stage.network.part(vec![0; cells]);
        let mut utility = vec![stage.worth(stage.network.books())];
        for _ in 0..self.healed {
            oversold += stage.round(|_| {});
            utility.push(stage.worth(stage.network.books()));
        }
        stage.network.finish();
        out.start = Some(part(utility[0], top));
        out.rounds_to_99 = reached(&utility, top, 0.99);
        out.rounds_to_999 = reached(&utility, top, 0.999);
        out.end = Some(part(stage.worth(stage.network.books()), top));
        out.oversold = Some(oversold);
        let differ = differing(&stage.network);
        (out.leases_lost, out.ledger_error) = (Some(differ), Some(differ));
        let mut ran = Ran::default();
        ran.count(&stage, self.parted + self.healed);
        ran
    }
}

/// What one side has: its cells, and the demand of its regions.
fn alone(instance: &Instance, sides: &[u8], side: u8) -> Instance {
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
