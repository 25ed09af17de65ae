//! Measures what an application gains by overstating or understating its utility.

use opus_market::Money;
use serde::{Deserialize, Serialize};

use super::{
    MarketWorld, TrialRun,
    phase::{Allotment, solve},
};
use crate::{
    kind::{ScenarioError, within},
    market::replay::{Demand, Scene},
};

/// Factors by which an application scales its reported utility.
const TIMES: [f64; 5] = [0.5, 0.8, 1.25, 2.0, 3.0];

/// Settings of the misreporting trial. One application misreports at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Misreport {
    /// Number of applications that try misreporting.
    pub liars: usize,
    /// Rounds per attempt.
    pub rounds: u32,
}

impl Misreport {
    pub(super) fn check(self, world: &MarketWorld) -> Result<(), ScenarioError> {
        within("liars", self.liars, 1..=world.apps)?;
        within("rounds", self.rounds, 1..=10_000)
    }

    pub(super) fn run(self, world: &MarketWorld, run: &mut TrialRun) {
        let truth = world.draw(run.seed);
        let (held, top) = solve(&truth);
        let mut phase = run.phase(&truth, &held, top);
        let result = phase.run(self.rounds);
        result.write_to(&phase, &mut run.out);
        run.totals.add(&phase, &result);
        let (honest, scene) = (phase.held(), phase.scene);
        let mut gain_max = f64::NEG_INFINITY;
        for misreporter in 0..self.liars {
            let fair = surplus(&scene, &honest, misreporter);
            for times in TIMES {
                let mut reported = truth.clone();
                reported.apps[misreporter].worth.curve.scale *= times;
                let (_, top) = solve(&reported);
                let mut phase = run.phase(&reported, &honest, top);
                let result = phase.run(self.rounds);
                run.totals.add(&phase, &result);
                gain_max = gain_max.max(surplus(&scene, &phase.held(), misreporter) / fair - 1.0);
            }
        }
        run.out.surplus = Some(gain_max);
    }
}

/// Returns the true utility of an application's slots, net of delay costs and prices.
fn surplus(scene: &Scene, held: &Allotment, app: usize) -> f64 {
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
