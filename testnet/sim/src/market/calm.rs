//! Nothing changes, and nobody moves; then there is a new cell, and it is found.

use opus_core::Seed;
use opus_market::exchange::Config;
use serde::{Deserialize, Serialize};

use super::{
    Ran, Shock, World,
    outcome::Outcome,
    stage::{Course, Stage, best},
};
use crate::market::exchange::Weather;

/// Constant input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Calm {
    /// Rounds after a crowd in which the market may come to rest.
    pub settle: u32,
    /// Rounds in which nobody should move.
    pub rounds: u32,
    /// Rounds with a new cell after them.
    pub rounds_after: u32,
}

impl Calm {
    pub(super) fn check(self) -> Result<(), (&'static str, &'static str)> {
        let lawful = 1..=10_000;
        let given = [self.settle, self.rounds, self.rounds_after];
        if !given.iter().all(|rounds| lawful.contains(rounds)) {
            return Err((
                "settle, rounds or rounds_after",
                "is not within 1 and 10,000",
            ));
        }
        Ok(())
    }

    pub(super) fn run(self, world: &World, seed: Seed, weather: Weather, out: &mut Outcome) -> Ran {
        let mut instance = world.draw(seed);
        let new = instance.cells.len() / 2;
        let slots = std::mem::take(&mut instance.cells[new].slots);
        let (mut held, _) = best(&instance);
        // An allotment that trades have led to, not the optimum, where nobody could move anyway.
        let crowd = Shock {
            crowd_cells: 2,
            crowd_times: 10.0,
            ..Shock::default()
        };
        crowd.strike(&mut instance, &mut held, &mut seed.derive("shock", 0).rng());
        let (_, top) = best(&instance);
        let mut ran = Ran::default();
        let mut stage = Stage::new(&instance, &held, top, &Config::default(), weather);
        let course = stage.run(self.settle + self.rounds);
        ran.add(&stage, &course);
        out.calm_moves = Some(course.moves.iter().skip(self.settle as usize).sum());
        held = stage.held();

        instance.cells[new].slots = slots;
        let (after, top) = best(&instance);
        let mut stage = Stage::new(&instance, &held, top, &Config::default(), weather);
        let course = stage.run(self.rounds_after);
        ran.add(&stage, &course);
        course.tell(&stage, out);
        let should = after.rows.iter().filter(|row| row.cell == new);
        let should: u32 = should.map(|row| row.slots).sum();
        out.new_cell_rounds = used(&course, new, should * 9 / 10);
        ran
    }
}

/// The round after which `cell` has so many tenants.
fn used(course: &Course, cell: usize, slots: u32) -> Option<u32> {
    let mut tenants = 0;
    let round = course.deeds.iter().find_map(|deed| {
        for &(_, from, to, slots) in &deed.moves {
            tenants += i64::from(slots) * i64::from(to == Some(cell));
            tenants -= i64::from(slots) * i64::from(from == Some(cell));
        }
        (tenants >= i64::from(slots)).then_some(deed.round)
    });
    round.filter(|_| slots > 0)
}
