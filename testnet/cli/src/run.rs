//! `opus-testnet run SCENARIO`: checks a scenario's expectations in the simulator.
//!
//! The exit code is 0 if all expectations hold for every seed, and 1 otherwise. Results are written
//! in both cases. It is 2 if the scenario, a file or a flag is invalid.

mod data;
mod hierarchy;
mod report;
mod trials;
mod write;

use std::{
    num::NonZeroUsize,
    path::PathBuf,
    process::ExitCode,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

use anyhow::bail;
use clap::Args;
use opus_sim::{
    ConsistencyScenario, Delays, DicastScenario, Outcome, RelayScenario, RunOptions, Scenario,
    Threads, market,
};

pub(crate) use self::{data::folder as data_folder, write::complain};

/// Exit code for an invalid flag, file or scenario.
pub(crate) const USAGE: u8 = 2;

/// Options of a run.
#[derive(Args, Debug)]
pub(crate) struct RunArgs {
    /// Scenario file (TOML)
    file: PathBuf,
    /// Run only this seed instead of the scenario's seeds
    #[arg(long, env = "OPUS_SEED")]
    seed: Option<u64>,
    /// Override the number of nodes
    #[arg(long)]
    nodes: Option<usize>,
    /// Run a hierarchy scenario at each of these sizes, and compare their traffic and CPU time
    #[arg(
        long,
        value_name = "NODES,...",
        value_delimiter = ',',
        conflicts_with = "nodes"
    )]
    sizes: Vec<usize>,
    /// Threads to use; results do not depend on it [default: one per core]
    #[arg(long)]
    threads: Option<NonZeroUsize>,
    /// Override the tree's alpha: 1 to 16, or inf
    #[arg(long)]
    alpha: Option<f64>,
    /// Override the spanner's k, 1 to 16; turns a tree scenario into a spanner scenario
    #[arg(long, conflicts_with = "alpha")]
    k: Option<f64>,
    /// Read the RTT matrix from a file, in milliseconds with one row per node
    #[arg(long, value_name = "FILE")]
    matrix: Option<PathBuf>,
    /// Write the RTT matrix of the first seed
    #[arg(long, value_name = "FILE")]
    dump_matrix: Option<PathBuf>,
    /// Run the scenario's reduced CI variant and print the differences
    #[arg(long)]
    ci: bool,
    /// Pass every message through the real codec
    #[arg(long)]
    encode: bool,
    /// Write the result as JSON to a file, or to standard output with `-`
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Write report.html, tree.svg, history.csv, result.json and the first seed's trace
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

impl RunArgs {
    fn threads(&self) -> Threads {
        let cores = || std::thread::available_parallelism().ok();
        Threads::new(self.threads.or_else(cores).map_or(1, NonZeroUsize::get))
    }

    /// Rejects flags that do not apply to scenarios of this kind.
    fn refuse_knobs(&self, kind: &str) -> anyhow::Result<()> {
        let flags = [
            ("--alpha", self.alpha.is_some()),
            ("--k", self.k.is_some()),
            ("--matrix", self.matrix.is_some()),
            ("--dump-matrix", self.dump_matrix.is_some()),
            ("--encode", self.encode),
        ];
        if let Some((flag, _)) = flags.iter().find(|(_, given)| *given) {
            bail!("{flag} does not apply to scenarios of {kind}");
        }
        Ok(())
    }
}

/// A scenario with the flags applied, and its source of delays.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) scenario: Scenario,
    pub(crate) delays: Delays,
}

/// The results of all seeds.
#[derive(Debug)]
pub(crate) struct Results {
    pub(crate) outcomes: Vec<Outcome>,
    /// The trace of the first seed, if requested.
    pub(crate) trace: Option<Vec<u8>>,
}

/// Runs the scenario. Fails if a result cannot be written.
pub(crate) fn run(args: &RunArgs) -> anyhow::Result<ExitCode> {
    if let Ok(text) = std::fs::read_to_string(&args.file) {
        if DicastScenario::matches_kind(&text) {
            return hierarchy::run(args, &text);
        }
        if !args.sizes.is_empty() {
            complain("opus-testnet run: --sizes applies only to scenarios of the hierarchy");
            return Ok(ExitCode::from(USAGE));
        }
        if RelayScenario::matches_kind(&text) {
            return trials::run::<RelayScenario>(args, &text);
        }
        if ConsistencyScenario::matches_kind(&text) {
            return trials::run::<ConsistencyScenario>(args, &text);
        }
        if opus_sim::live::Scenario::matches_kind(&text) {
            return trials::run::<opus_sim::live::Scenario>(args, &text);
        }
        if market::Scenario::matches_kind(&text) {
            return trials::run::<market::Scenario>(args, &text);
        }
    }
    let results = data::plan(args).and_then(|plan| {
        let results = sweep(&plan, args)?;
        Ok((plan, results))
    });
    let (plan, results) = match results {
        Ok(done) => done,
        Err(error) => {
            complain(&format!("opus-testnet run: {error:#}"));
            return Ok(ExitCode::from(USAGE));
        }
    };
    write::all(args, &plan, &results)?;
    let holds = results
        .outcomes
        .iter()
        .all(|outcome| outcome.expect_failed.is_empty());
    Ok(if holds {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Runs the seeds in parallel. Returns the error of the first seed that cannot run.
fn sweep(plan: &Plan, args: &RunArgs) -> anyhow::Result<Results> {
    let seeds = &plan.scenario.seeds;
    let next = AtomicUsize::new(0);
    let done = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..args.threads().get().min(seeds.len()) {
            scope.spawn(|| {
                while let Some((at, &seed)) = take(&next, seeds) {
                    let record = args.out.is_some() && at == 0;
                    let result = one(
                        plan,
                        seed,
                        RunOptions {
                            encode: args.encode,
                            record,
                        },
                    );
                    done.lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .push((at, result));
                }
            });
        }
    });
    let mut done = done.into_inner().unwrap_or_else(PoisonError::into_inner);
    done.sort_by_key(|&(at, _)| at);
    let mut results = Results {
        outcomes: Vec::new(),
        trace: None,
    };
    for (_, result) in done {
        let (outcome, trace) = result?;
        results.outcomes.push(outcome);
        results.trace = results.trace.or(trace);
    }
    Ok(results)
}

fn take<'a>(next: &AtomicUsize, seeds: &'a [u64]) -> Option<(usize, &'a u64)> {
    let at = next.fetch_add(1, Ordering::Relaxed);
    seeds.get(at).map(|seed| (at, seed))
}

fn one(plan: &Plan, seed: u64, manner: RunOptions) -> anyhow::Result<(Outcome, Option<Vec<u8>>)> {
    #[expect(
        clippy::disallowed_methods,
        reason = "the wall time is part of the result"
    )]
    let began = std::time::Instant::now();
    let (mut outcome, trace) = opus_sim::run(&plan.scenario, &plan.delays, seed, manner)?;
    outcome.wall_s = Some(began.elapsed().as_secs_f64());
    outcome.peak_rss_bytes = data::peak_rss_bytes();
    Ok((outcome, trace))
}
