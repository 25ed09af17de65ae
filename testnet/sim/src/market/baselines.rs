//! Compares the market with value-blind policies and with solvers that work on stale input.
//!
//! Remote information is equally stale for all: market prices, the input of a central solver, and
//! the replies within a distributed solver. Local information is fresh, so purely local policies
//! react immediately. Each policy starts from its own allotment before the flash crowd.
//!
//! The comparison favours the baselines: they pay nothing for moves and lose no messages, and the
//! distributed solver may split slots.
//!
//! Sources: Narayanan et al. 2021, "Solving large-scale granular resource allocation problems
//! efficiently with POP"; for ADMM, Xu et al. 2024, "Decouple and decompose".

mod admm;
mod heuristics;

use opus_core::Seed;
use opus_optimum::{allocate::AllotmentRow, instance::Instance};
use rand::RngExt;
use serde::{Deserialize, Serialize};

use super::{
    MarketWorld, Shock, TrialRun,
    outcome::PolicyResult,
    phase::{fraction, reached, solve},
};
use crate::{
    kind::{ScenarioError, within},
    market::replay::{Replay, Scene},
};

/// Number of subproblems that POP solves independently.
const PARTS: usize = 10;

/// Settings of the comparison, in which every policy serves a flash crowd in two regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Others {
    /// Rounds after the crowd.
    pub rounds: u32,
}

impl Others {
    pub(super) fn check(self) -> Result<(), ScenarioError> {
        within("rounds", self.rounds, 1..=1_000)
    }

    pub(super) fn run(self, world: &MarketWorld, run: &mut TrialRun) {
        let before = world.draw(run.seed);
        let (held, _) = solve(&before);
        let (mut after, mut initial) = (before.clone(), held);
        let mut rng = run.seed.derive("shock", 0).rng();
        Shock::flash_crowd().apply(&mut after, &mut initial, &mut rng);
        let (exact, top) = solve(&after);
        let mut phase = run.phase(&after, &initial, top);
        let result = phase.run(self.rounds);
        result.write_to(&phase, &mut run.out);
        run.totals.add(&phase, &result);

        let age = run.conditions.staleness as usize + 1;
        let rounds = self.rounds as usize;
        let worth = |rows: &[AllotmentRow]| worth(&after, rows);
        let two = |old: &[AllotmentRow], new: &[AllotmentRow], age: usize| {
            let mut utility = vec![worth(old); age.min(rounds + 1)];
            utility.resize(rounds + 1, worth(new));
            utility
        };
        let mut rows = vec![row("market", &result.utility, top)];
        let policies: [(&str, heuristics::Policy); 3] = [
            ("in proportion to load", heuristics::proportional),
            ("strict priority", heuristics::priority),
            ("nearest free", heuristics::nearest),
        ];
        for (name, policy) in policies {
            let [old, new] = [&before, &after].map(|of| policy(of, run.seed));
            rows.push(row(name, &two(&old, &new, 1), top));
        }
        let [old, new] = [&before, &after].map(|of| pop(of, run.seed));
        rows.push(row("POP, 10 parts", &two(&old, &new, age), top));
        rows.push(row(
            "one solver for all",
            &two(&initial.rows, &exact.rows, age),
            top,
        ));
        let scene = Scene::new(&before, &[]);
        let paces = [("ADMM on old answers", age, 1), ("ADMM that waits", 1, age)];
        for (name, age, turn) in paces {
            let pace = admm::Pace { age, turn };
            let utility = admm::best_of(&scene, &phase.scene, pace, rounds);
            rows.push(row(name, &utility, top));
        }
        run.out.others = Some(rows);
    }
}

fn row(name: &str, utility: &[i128], top: i128) -> PolicyResult {
    let shares = utility.iter().skip(1).map(|&now| fraction(now, top));
    PolicyResult {
        name: name.to_owned(),
        start: fraction(utility[0], top),
        rounds_to_99: reached(utility, top, 0.99),
        rounds_to_999: reached(utility, top, 0.999),
        mean: shares.sum::<f64>() / (utility.len() - 1) as f64,
        end: utility.last().map_or(0.0, |&end| fraction(end, top)),
    }
}

fn worth(instance: &Instance, rows: &[AllotmentRow]) -> i128 {
    let scene = Scene::new(instance, rows);
    let replay = Replay::new(&scene).expect("no policy oversells a cell");
    replay.utility()
}

/// POP: splits the bidders randomly into parts, gives each part a tenth of every cell, and solves
/// each part exactly.
fn pop(instance: &Instance, seed: Seed) -> Vec<AllotmentRow> {
    let mut rng = seed.derive("pop", 0).rng();
    let of_pair: Vec<Vec<usize>> = (instance.regions.iter())
        .map(|region| {
            (region.demand.iter())
                .map(|_| rng.random_range(0..PARTS))
                .collect()
        })
        .collect();
    let first: Vec<usize> = (instance.cells.iter())
        .map(|_| rng.random_range(0..PARTS))
        .collect();
    let solve = |number: usize| {
        let mut part = instance.clone();
        for (region, of) in part.regions.iter_mut().zip(&of_pair) {
            for (demand, _) in region
                .demand
                .iter_mut()
                .zip(of)
                .filter(|(_, of)| **of != number)
            {
                *demand = 0.0;
            }
        }
        for (cell, first) in part.cells.iter_mut().zip(&first) {
            // Leftover slots go to some of the parts, one each.
            let place = (number + PARTS - first) % PARTS;
            cell.slots = (cell.slots + (PARTS - 1 - place) as u64) / PARTS as u64;
        }
        solve(&part).0.rows
    };
    (0..PARTS).flat_map(solve).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn baselines_are_feasible_and_below_the_optimum() {
        let world = MarketWorld {
            nodes: 240,
            apps: 12,
            load: 1.0,
            reach: None,
        };
        let seed = Seed::new(2);
        let instance = world.draw(seed);
        let (_, top) = solve(&instance);
        let policies: [heuristics::Policy; 4] = [
            pop,
            heuristics::proportional,
            heuristics::priority,
            heuristics::nearest,
        ];
        for (at, policy) in policies.into_iter().enumerate() {
            let share = fraction(worth(&instance, &policy(&instance, seed)), top);
            assert!((0.3..1.0).contains(&share), "policy {at}: {share}");
        }
    }
}
