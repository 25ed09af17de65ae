//! Scenarios of the market: the agents of all cells trade, and their trades are checked.
//!
//! The machines are those of the node (`opus_market`), one a cell, with an emulated network between
//! them. What they reach is told as a share of the exact optimum of `opus_model`, and who replays
//! their trades knows nothing of the protocol. Prices come by that network too, late and lost. One
//! trial has whole nodes instead, whose hierarchy carries the prices, and who lease the slots.
//!
//! Source: Opus 3.2.

mod best;
mod calm;
mod crash;
mod day;
mod drift;
pub mod exchange;
mod expect;
mod feed;
mod figure3;
mod ledgers;
mod misreport;
mod nodes;
mod others;
mod outcome;
mod partition;
pub mod replay;
mod scenario;
mod shock;
mod stage;
mod town;
mod world;

use opus_core::Seed;

use self::stage::{Course, Stage};
pub use self::{
    best::{Best, Judge, Leased},
    calm::Calm,
    crash::Crash,
    day::{Crisis, Day},
    drift::Drift,
    expect::Expect,
    figure3::{CLIMBERS, Climber, Figure3},
    misreport::Misreport,
    nodes::Nodes,
    others::Others,
    outcome::{Other, Outcome, Side},
    partition::Partition,
    scenario::{Rough, Scenario, ScenarioError, Trial},
    shock::Shock,
    world::World,
};

/// Who reckons the best beside a run.
pub type Beside<'a> = dyn Fn(Best) -> Box<dyn Judge> + 'a;

/// Runs a scenario with a seed, and judges it. Errors: the scenario is not lawful.
pub fn run(scenario: &Scenario, seed: u64) -> Result<Outcome, ScenarioError> {
    run_beside(scenario, seed, &best::here)
}

/// The same with somebody else who reckons the best of each moment: in a large network that takes a
/// good part of the time, and the run need not wait for it.
pub fn run_beside(
    scenario: &Scenario,
    seed: u64,
    judge: &Beside<'_>,
) -> Result<Outcome, ScenarioError> {
    scenario.check()?;
    let weather = scenario.weather.of_seed(seed);
    let mut outcome = Outcome {
        schema: 1,
        scenario: scenario.name.clone(),
        seed,
        staleness: weather.staleness,
        ..Outcome::default()
    };
    let (out, seed) = (&mut outcome, Seed::new(seed));
    let ran = match (&scenario.trial, &scenario.world) {
        (Trial::Figure3(trial), _) => trial.run(seed, weather, out),
        (Trial::Nodes(trial), _) => trial.run(seed, out),
        (Trial::Day(trial), _) => trial.run(seed, judge, out),
        (Trial::Shock(trial), Some(world)) => trial.run(world, seed, weather, out),
        (Trial::Crash(trial), Some(world)) => trial.run(world, seed, weather, out),
        (Trial::Partition(trial), Some(world)) => trial.run(world, seed, weather, out),
        (Trial::Drift(trial), Some(world)) => trial.run(world, seed, weather, out),
        (Trial::Calm(trial), Some(world)) => trial.run(world, seed, weather, out),
        (Trial::Misreport(trial), Some(world)) => trial.run(world, seed, weather, out),
        (Trial::Others(trial), Some(world)) => trial.run(world, seed, weather, out),
        (_, None) => unreachable!("the check asks for a world"),
    };
    ran.tell(scenario, &mut outcome);
    outcome.expect_failed = scenario.expect.failed(&outcome);
    Ok(outcome)
}

/// Sums over all stages of a run.
#[derive(Debug, Default)]
struct Ran {
    rounds: u64,
    cells: usize,
    apps: usize,
    slots: u64,
    messages: u64,
    prices: u64,
    lost: u64,
    hasher: blake3::Hasher,
}

impl Ran {
    /// A stage whose trades were replayed.
    fn add(&mut self, stage: &Stage, course: &Course) {
        for deed in &course.deeds {
            self.hasher.update(&deed.round.to_le_bytes());
            self.hasher.update(&deed.gain.to_le_bytes());
            for &(pair, from, to, slots) in &deed.moves {
                let place = |cell: Option<usize>| cell.map_or(u64::MAX, |cell| cell as u64);
                let row = [pair as u64, place(from), place(to), slots.into()];
                for number in row {
                    self.hasher.update(&number.to_le_bytes());
                }
            }
        }
        let rounds = u32::try_from(course.moves.len()).unwrap_or(u32::MAX);
        self.count(stage, rounds);
    }

    /// Any stage.
    fn count(&mut self, stage: &Stage, rounds: u32) {
        let counts = stage.network.counts();
        self.rounds += u64::from(rounds);
        self.messages += counts.trades;
        self.prices += counts.prices;
        self.lost += counts.lost;
        let cells = &stage.scene.cells;
        let slots: u64 = cells.iter().map(|&(slots, _)| u64::from(slots)).sum();
        self.slots = self.slots.max(slots);
        self.cells = cells.len();
        let apps = stage.scene.pairs.iter().map(|pair| pair.app as usize + 1);
        self.apps = apps.max().unwrap_or(0);
        for (pair, cell, slots) in stage.network.books() {
            for number in [pair as u64, cell as u64, slots.into()] {
                self.hasher.update(&number.to_le_bytes());
            }
        }
        self.hasher.update(&counts.trades.to_le_bytes());
    }

    fn tell(&self, scenario: &Scenario, out: &mut Outcome) {
        let world = scenario.world.as_ref();
        out.nodes = world.map_or(1, |world| world.nodes);
        if let Trial::Nodes(trial) = &scenario.trial {
            out.nodes = trial.nodes;
        }
        if let Trial::Day(trial) = &scenario.trial {
            out.nodes = trial.nodes;
        }
        (out.cells, out.apps, out.slots) = (self.cells, self.apps, self.slots);
        out.virtual_s = self.rounds;
        out.loss = self.lost as f64 / self.messages.max(1) as f64;
        out.events = self.messages + self.prices;
        out.trace_hash = self.hasher.finalize().to_hex().to_string();
    }
}
