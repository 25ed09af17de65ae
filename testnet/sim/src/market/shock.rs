//! Applies a sudden change to a market in equilibrium and measures the recovery.

use opus_core::Rng;
use opus_market::Money;
use opus_optimum::instance::Instance;
use rand::seq::index;
use serde::{Deserialize, Serialize};

use super::{
    MarketWorld, TrialRun,
    phase::{Allotment, solve},
};
use crate::{
    kind::{ScenarioError, below_one, ensure, within},
    rounding::to_count,
};

/// Floor of each application that has one, as a fraction of all slots.
const FLOOR_SHARE: f64 = 0.02;
/// Rounds within which all floors must be met.
const FLOOR_ROUNDS: usize = 3;
/// Maximum number of rounds.
const ROUNDS_MAX: u32 = 10_000;

/// Settings of the shock trial.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Shock {
    /// Rounds to run after the change.
    pub rounds: u32,
    /// Number of regions with a flash crowd.
    pub crowd_cells: usize,
    /// Demand multiplier in those regions.
    pub crowd_times: f64,
    /// Demand multiplier in all regions.
    pub demand_times: f64,
    /// Fraction of cells that lose all their slots.
    pub lost: f64,
    /// Number of cells that lose their tenants and are known to all agents as free.
    pub emptied: usize,
    /// Number of applications that get a floor of 2 % of all slots.
    pub floors: usize,
}

impl Default for Shock {
    fn default() -> Self {
        Self {
            rounds: 30,
            crowd_cells: 0,
            crowd_times: 1.0,
            demand_times: 1.0,
            lost: 0.0,
            emptied: 0,
            floors: 0,
        }
    }
}

impl Shock {
    /// Ten times the demand in two regions.
    pub(super) fn flash_crowd() -> Self {
        Self {
            crowd_cells: 2,
            crowd_times: 10.0,
            ..Self::default()
        }
    }

    pub(super) fn check(&self, world: &MarketWorld) -> Result<(), ScenarioError> {
        within("rounds", self.rounds, 1..=ROUNDS_MAX)?;
        within("crowd_cells", self.crowd_cells, 0..=world.cells())?;
        within("crowd_times", self.crowd_times, 0.0..=1e3)?;
        within("demand_times", self.demand_times, 0.0..=1e3)?;
        below_one("lost", self.lost)?;
        within("emptied", self.emptied, 0..=world.cells() - 1)?;
        within("floors", self.floors, 0..=world.apps)?;
        let fit = self.floors as f64 * FLOOR_SHARE < 1.0;
        ensure(fit, "floors", "must be at most 49")
    }

    pub(super) fn run(&self, world: &MarketWorld, run: &mut TrialRun) {
        let mut instance = world.draw(run.seed);
        let (mut held, _) = solve(&instance);
        self.apply(
            &mut instance,
            &mut held,
            &mut run.seed.derive("shock", 0).rng(),
        );
        let (_, top) = solve(&instance);
        let mut phase = run.phase(&instance, &held, top);
        let result = phase.run(self.rounds);
        result.write_to(&phase, &mut run.out);
        if self.floors > 0 {
            let late = result.short.iter().skip(FLOOR_ROUNDS - 1);
            run.out.floor_misses = Some(late.sum());
        }
        run.totals.add(&phase, &result);
    }

    /// Applies the shock to the instance and clears the holdings and prices of emptied cells.
    pub(super) fn apply(&self, instance: &mut Instance, held: &mut Allotment, rng: &mut Rng) {
        let cells = instance.cells.len();
        let crowds = index::sample(rng, cells, self.crowd_cells).into_vec();
        for (at, region) in instance.regions.iter_mut().enumerate() {
            let crowd = if crowds.contains(&at) {
                self.crowd_times
            } else {
                1.0
            };
            for demand in &mut region.demand {
                *demand *= crowd * self.demand_times;
            }
        }
        let lost = to_count((self.lost * cells as f64).ceil());
        for cell in index::sample(rng, cells, lost) {
            instance.cells[cell].slots = 0;
        }
        for cell in index::sample(rng, cells, self.emptied) {
            held.rows.retain(|row| row.cell != cell);
            held.prices[cell] = Money::ZERO;
        }
        let slots: u64 = instance.cells.iter().map(|cell| cell.slots).sum();
        for app in instance.apps.iter_mut().take(self.floors) {
            app.terms.floor = to_count(slots as f64 * FLOOR_SHARE) as u64;
        }
    }
}
