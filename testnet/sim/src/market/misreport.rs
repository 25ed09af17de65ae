//! What an application gains by saying that it is worth more or less than it is.

use opus_core::Seed;
use opus_market::{Money, exchange::Config};
use serde::{Deserialize, Serialize};

use super::{
    Ran, World,
    outcome::Outcome,
    stage::{Held, Stage, best},
};
use crate::market::{
    exchange::Weather,
    replay::{Demand, Scene},
};

/// How many times its worth one says.
const TIMES: [f64; 5] = [0.5, 0.8, 1.25, 2.0, 3.0];

/// Applications that try it, each alone, with half to three times their worth.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Misreport {
    /// How many applications try.
    pub liars: usize,
    /// Rounds of each try.
    pub rounds: u32,
}

impl Misreport {
    pub(super) fn check(self, world: &World) -> Result<(), (&'static str, &'static str)> {
        if !(1..=world.apps).contains(&self.liars) {
            return Err(("liars", "is not within 1 and all applications"));
        }
        if !(1..=10_000).contains(&self.rounds) {
            return Err(("rounds", "is not within 1 and 10,000"));
        }
        Ok(())
    }

    pub(super) fn run(self, world: &World, seed: Seed, weather: Weather, out: &mut Outcome) -> Ran {
        let truth = world.draw(seed);
        let (held, top) = best(&truth);
        let config = Config::default();
        let mut ran = Ran::default();
        let mut stage = Stage::new(&truth, &held, top, &config, weather);
        let course = stage.run(self.rounds);
        course.tell(&stage, out);
        ran.add(&stage, &course);
        let (honest, scene) = (stage.held(), stage.scene);
        let mut most = f64::NEG_INFINITY;
        for liar in 0..self.liars {
            let fair = surplus(&scene, &honest, liar);
            for times in TIMES {
                let mut told = truth.clone();
                told.apps[liar].worth.curve.scale *= times;
                let (_, top) = best(&told);
                let mut stage = Stage::new(&told, &honest, top, &config, weather);
                let course = stage.run(self.rounds);
                ran.add(&stage, &course);
                most = most.max(surplus(&scene, &stage.held(), liar) / fair - 1.0);
            }
        }
        out.surplus = Some(most);
        ran
    }
}

/// What the slots of an application are truly worth, less delay and what cells ask for them.
fn surplus(scene: &Scene, held: &Held, app: usize) -> f64 {
    let regions = scene.cells.len();
    let mut slots = vec![0_usize; regions];
    let mut sum = 0;
    for row in held.rows.iter().filter(|row| row.app == app) {
        let pair = &scene.pairs[app * regions + row.region];
        let at = pair
            .costs
            .binary_search_by_key(&row.cell, |&(cell, _)| cell);
        let delay = at.map_or(Money::MOST, |at| pair.costs[at].1);
        sum -= i128::from((delay + held.prices[row.cell]).0) * i128::from(row.slots);
        slots[row.region] += row.slots as usize;
    }
    let worth = |(pair, &slots): (&Demand, &usize)| {
        let worth = pair.marginals.iter().take(slots);
        worth.map(|&worth| i128::from(worth)).sum::<i128>()
    };
    let pairs = scene.pairs[app * regions..].iter().zip(&slots);
    (sum + pairs.map(worth).sum::<i128>()) as f64
}
