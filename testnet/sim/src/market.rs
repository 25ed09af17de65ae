//! Market scenarios: the agents of all cells trade slots, and every trade is checked.
//!
//! Each cell runs the node's own `opus_market` machine, connected by an emulated network that
//! delays and drops both messages and prices. Utility is reported as a fraction of the exact
//! optimum. An independent checker replays the trades without knowledge of the protocol. Two trials
//! run complete nodes instead, so that prices travel through the hierarchy and nodes lease the
//! slots.
//!
//! Source: Opus 3.2.

mod baselines;
mod calm;
mod crash;
mod day;
mod deployment;
mod drift;
pub mod exchange;
mod feed;
mod figure3;
mod figures;
mod ledgers;
mod misreport;
mod nodes;
mod optimum;
mod outcome;
mod partition;
mod phase;
pub mod replay;
mod scenario;
mod shock;
mod world;

use opus_core::Seed;
use opus_market::exchange::Config;
use opus_optimum::instance::Instance;

pub use self::{
    baselines::Others,
    calm::Calm,
    crash::Crash,
    day::{Crisis, Day},
    drift::Drift,
    figure3::{CLIMBERS, Climber, Figure3},
    misreport::Misreport,
    nodes::Nodes,
    outcome::{Outcome, PartitionSide, PolicyResult},
    partition::Partition,
    scenario::{MarketTrial, NetworkSettings, Scenario},
    shock::Shock,
    world::MarketWorld,
};
use self::{
    exchange::ExchangeConditions,
    phase::{Allotment, PhaseResult, TradingPhase},
};
use crate::threads::Threads;

/// Runs a valid scenario with one seed. Only trials with complete nodes use several threads.
fn run(scenario: &Scenario, seed: u64, threads: Threads) -> Outcome {
    let conditions = scenario.weather.of_seed(seed);
    let mut run = TrialRun {
        seed: Seed::new(seed),
        conditions,
        out: Outcome::default(),
        totals: RunTotals::default(),
    };
    run.out.staleness = conditions.staleness;
    match (&scenario.trial, &scenario.world) {
        (MarketTrial::Figure3(trial), _) => trial.run(&mut run),
        (MarketTrial::Nodes(trial), _) => run.totals = trial.run(run.seed, threads, &mut run.out),
        (MarketTrial::Day(trial), _) => run.totals = trial.run(run.seed, threads, &mut run.out),
        (MarketTrial::Shock(trial), Some(world)) => trial.run(world, &mut run),
        (MarketTrial::Crash(trial), Some(world)) => trial.run(world, &mut run),
        (MarketTrial::Partition(trial), Some(world)) => trial.run(world, &mut run),
        (MarketTrial::Drift(trial), Some(world)) => trial.run(world, &mut run),
        (MarketTrial::Calm(trial), Some(world)) => trial.run(world, &mut run),
        (MarketTrial::Misreport(trial), Some(world)) => trial.run(world, &mut run),
        (MarketTrial::Others(trial), Some(world)) => trial.run(world, &mut run),
        (_, None) => unreachable!("validation requires a world for this trial"),
    }
    run.totals.write_to(scenario, &mut run.out);
    run.out
}

/// The inputs of a trial, and its results so far.
#[derive(Debug)]
struct TrialRun {
    seed: Seed,
    conditions: ExchangeConditions,
    out: Outcome,
    totals: RunTotals,
}

impl TrialRun {
    /// Creates agents with the default settings.
    fn phase(&self, instance: &Instance, held: &Allotment, top: i128) -> TradingPhase {
        TradingPhase::new(instance, held, top, &Config::default(), self.conditions)
    }
}

/// Totals over all phases of a run.
#[derive(Debug, Default)]
struct RunTotals {
    rounds: u64,
    cells: usize,
    apps: usize,
    slots: u64,
    messages: u64,
    prices: u64,
    lost: u64,
    hasher: blake3::Hasher,
}

impl RunTotals {
    /// Adds a phase together with its replayed trades.
    fn add(&mut self, phase: &TradingPhase, result: &PhaseResult) {
        for trade in &result.trades {
            self.hasher.update(&trade.round.to_le_bytes());
            self.hasher.update(&trade.gain.to_le_bytes());
            for &(pair, from, to, slots) in &trade.moves {
                let place = |cell: Option<usize>| cell.map_or(u64::MAX, |cell| cell as u64);
                let row = [pair as u64, place(from), place(to), slots.into()];
                for number in row {
                    self.hasher.update(&number.to_le_bytes());
                }
            }
        }
        let rounds = u32::try_from(result.moves.len()).unwrap_or(u32::MAX);
        self.count(phase, rounds);
    }

    /// Adds the counters and final holdings of a phase.
    fn count(&mut self, phase: &TradingPhase, rounds: u32) {
        let counts = phase.network.counts();
        self.rounds += u64::from(rounds);
        self.messages += counts.trades;
        self.prices += counts.prices;
        self.lost += counts.lost;
        let cells = &phase.scene.cells;
        let slots: u64 = cells.iter().map(|&(slots, _)| u64::from(slots)).sum();
        self.slots = self.slots.max(slots);
        self.cells = cells.len();
        let apps = phase.scene.pairs.iter().map(|pair| pair.app as usize + 1);
        self.apps = apps.max().unwrap_or(0);
        for (pair, cell, slots) in phase.network.books() {
            for number in [pair as u64, cell as u64, slots.into()] {
                self.hasher.update(&number.to_le_bytes());
            }
        }
        self.hasher.update(&counts.trades.to_le_bytes());
    }

    fn write_to(&self, scenario: &Scenario, out: &mut Outcome) {
        let world = scenario.world.as_ref();
        out.nodes = world.map_or(1, |world| world.nodes);
        if let MarketTrial::Nodes(trial) = &scenario.trial {
            out.nodes = trial.nodes;
        }
        if let MarketTrial::Day(trial) = &scenario.trial {
            out.nodes = trial.nodes;
        }
        (out.cells, out.apps, out.slots) = (self.cells, self.apps, self.slots);
        out.virtual_s = self.rounds;
        out.loss = self.lost as f64 / self.messages.max(1) as f64;
        out.events = self.messages + self.prices;
        out.trace_hash = self.hasher.finalize().to_hex().to_string();
    }
}
