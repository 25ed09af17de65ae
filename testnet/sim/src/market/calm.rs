//! Checks that slots stop moving under constant input, and that a new cell is then discovered.

use serde::{Deserialize, Serialize};

use super::{
    MarketWorld, Shock, TrialRun,
    phase::{PhaseResult, solve},
};
use crate::kind::{ScenarioError, within};

/// Settings of the constant-input trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Calm {
    /// Rounds allowed for settling after a flash crowd.
    pub settle: u32,
    /// Rounds in which no slot should move.
    pub rounds: u32,
    /// Rounds to run after the new cell appears.
    pub rounds_after: u32,
}

impl Calm {
    pub(super) fn check(self) -> Result<(), ScenarioError> {
        within("settle", self.settle, 1..=10_000)?;
        within("rounds", self.rounds, 1..=10_000)?;
        within("rounds_after", self.rounds_after, 1..=10_000)
    }

    pub(super) fn run(self, world: &MarketWorld, run: &mut TrialRun) {
        let mut instance = world.draw(run.seed);
        let new = instance.cells.len() / 2;
        let slots = std::mem::take(&mut instance.cells[new].slots);
        let (mut held, _) = solve(&instance);
        // Start away from the optimum. At the optimum no trade is possible, so the test would be
        // trivial.
        let mut rng = run.seed.derive("shock", 0).rng();
        Shock::flash_crowd().apply(&mut instance, &mut held, &mut rng);
        let (_, top) = solve(&instance);
        let mut phase = run.phase(&instance, &held, top);
        let result = phase.run(self.settle + self.rounds);
        run.totals.add(&phase, &result);
        run.out.calm_moves = Some(result.moves.iter().skip(self.settle as usize).sum());
        held = phase.held();

        instance.cells[new].slots = slots;
        let (after, top) = solve(&instance);
        let mut phase = run.phase(&instance, &held, top);
        let result = phase.run(self.rounds_after);
        run.totals.add(&phase, &result);
        result.write_to(&phase, &mut run.out);
        let optimal = after.rows.iter().filter(|row| row.cell == new);
        let optimal: u32 = optimal.map(|row| row.slots).sum();
        run.out.new_cell_rounds = used(&result, new, optimal * 9 / 10);
    }
}

/// Returns the first round after which `cell` has at least `slots` tenants.
fn used(result: &PhaseResult, cell: usize, slots: u32) -> Option<u32> {
    let mut tenants = 0;
    let round = result.trades.iter().find_map(|trade| {
        for &(_, from, to, slots) in &trade.moves {
            tenants += i64::from(slots) * i64::from(to == Some(cell));
            tenants -= i64::from(slots) * i64::from(from == Some(cell));
        }
        (tenants >= i64::from(slots)).then_some(trade.round)
    });
    round.filter(|_| slots > 0)
}
