//! The market is in equilibrium, and then something changes at once.

use opus_core::{Rng, Seed};
use opus_market::{Money, exchange::Config};
use opus_optimum::instance::Instance;
use rand::seq::index;
use serde::{Deserialize, Serialize};

use super::{
    Ran, World,
    outcome::Outcome,
    stage::{Held, Stage, best},
};
use crate::market::exchange::Weather;

/// Of all slots, the floor of each application that has one.
const FLOOR_SHARE: f64 = 0.02;
/// After so many rounds all floors must be met.
const FLOOR_ROUNDS: usize = 3;
/// Longest run.
const ROUNDS_MAX: u32 = 10_000;

/// What changes, and how long all trade after it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Shock {
    /// Rounds after it.
    pub rounds: u32,
    /// Regions that a crowd comes to.
    pub crowd_cells: usize,
    /// How many times the demand that is there then.
    pub crowd_times: f64,
    /// How many times the demand everywhere.
    pub demand_times: f64,
    /// Share of cells that lose all their slots.
    pub lost: f64,
    /// Cells whose tenants are gone, and which all know to be free.
    pub emptied: usize,
    /// Applications that have a floor from then on, 2 % of all slots each.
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
    pub(super) fn check(&self, world: &World) -> Result<(), (&'static str, &'static str)> {
        let cells = world.cells();
        let times = [self.crowd_times, self.demand_times];
        let checks = [
            (
                (1..=ROUNDS_MAX).contains(&self.rounds),
                "rounds",
                "is not within 1 and 10,000",
            ),
            (
                self.crowd_cells <= cells,
                "crowd_cells",
                "is more than there are",
            ),
            (
                times.iter().all(|times| (0.0..=1e3).contains(times)),
                "crowd_times or demand_times",
                "is not within 0 and 1,000",
            ),
            (
                (0.0..1.0).contains(&self.lost),
                "lost",
                "is not a share below 1",
            ),
            (self.emptied < cells, "emptied", "leaves no other cell"),
            (
                self.floors <= world.apps && self.floors as f64 * FLOOR_SHARE < 1.0,
                "floors",
                "is more than there are applications, or slots",
            ),
        ];
        let wrong = checks.into_iter().find(|(holds, ..)| !holds);
        wrong.map_or(Ok(()), |(_, field, problem)| Err((field, problem)))
    }

    pub(super) fn run(
        &self,
        world: &World,
        seed: Seed,
        weather: Weather,
        out: &mut Outcome,
    ) -> Ran {
        let mut instance = world.draw(seed);
        let (mut held, _) = best(&instance);
        self.strike(&mut instance, &mut held, &mut seed.derive("shock", 0).rng());
        let (_, top) = best(&instance);
        let mut stage = Stage::new(&instance, &held, top, &Config::default(), weather);
        let course = stage.run(self.rounds);
        course.tell(&stage, out);
        if self.floors > 0 {
            let late = course.short.iter().skip(FLOOR_ROUNDS - 1);
            out.floor_misses = Some(late.sum());
        }
        let mut ran = Ran::default();
        ran.add(&stage, &course);
        ran
    }

    /// Changes the input, and what of the allotment and the prices known everywhere is over.
    pub(super) fn strike(&self, instance: &mut Instance, held: &mut Held, rng: &mut Rng) {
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
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a share of the cells"
        )]
        let lost = (self.lost * cells as f64).ceil() as usize;
        for cell in index::sample(rng, cells, lost) {
            instance.cells[cell].slots = 0;
        }
        for cell in index::sample(rng, cells, self.emptied) {
            held.rows.retain(|row| row.cell != cell);
            held.prices[cell] = Money::ZERO;
        }
        let slots: u64 = instance.cells.iter().map(|cell| cell.slots).sum();
        for app in instance.apps.iter_mut().take(self.floors) {
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "a share of the slots"
            )]
            let floor = (slots as f64 * FLOOR_SHARE) as u64;
            app.terms.floor = floor;
        }
    }
}
