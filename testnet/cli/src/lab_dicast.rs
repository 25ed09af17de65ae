//! Compares the hierarchy's idle traffic on real nodes with the simulator's estimate.
//!
//! Run it with `cargo run --release --bin opus-testnet -- lab-dicast 200` (see
//! docs/reference/performance.md). It uses virtual time and one core.
//!
//! The exit code is 1 if the ratio exceeds its limit or no single tree forms, and 2 for invalid
//! flags.

mod compare;
#[cfg(test)]
mod tests;

use std::{path::PathBuf, process::ExitCode, time::Duration};

use anyhow::Context;
use clap::Args;
use opus_core::Seed;
use opus_lab::{LabConfig, run_paused};
use opus_sim::{DicastOutcome, DicastScenario, RunOptions, ScenarioFile, ScenarioKind};
use serde::Serialize;

use self::compare::{Comparison, Phases, compare};
use crate::{
    lab_overlay::write_result,
    run::{USAGE, complain},
};

/// A third data point: a scenario with changing loads and datagram loss.
const SCENARIO: &str = include_str!("../../scenarios/dicast-10k.toml");

/// End of that scenario's steady phase, in seconds.
const SCENARIO_S: u32 = 120;

/// Options of `lab-dicast`.
#[derive(Args, Debug)]
pub(crate) struct LabDicastArgs {
    /// Number of nodes
    #[arg(default_value_t = 200, value_parser = clap::value_parser!(u16).range(2..=2000))]
    nodes: u16,
    /// Random seed
    #[arg(long, default_value_t = 7)]
    seed: u64,
    /// Seconds to wait between convergence and the measurement
    #[arg(long, value_name = "S", default_value_t = 60)]
    settle: u64,
    /// Length of the measurement, in seconds
    #[arg(long, value_name = "S", default_value_t = 120)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    window: u64,
    /// Fail if the lab sends more than this multiple of the simulator's bytes
    #[arg(long, value_name = "TIMES", default_value_t = 2.5)]
    ratio_max: f64,
    /// Write the results as JSON to a file, or to standard output with `-`
    #[arg(long, value_name = "OUT")]
    json: Option<PathBuf>,
}

/// The JSON result. Its keys are stable.
#[derive(Serialize)]
struct TrafficResult {
    schema: u32,
    seed: u64,
    settle_s: u64,
    window_s: u64,
    #[serde(flatten)]
    comparison: Comparison,
    /// Bytes sent per node and second in the scenario `dicast-10k` with the same node count.
    scenario: Option<f64>,
    ratio_max: f64,
}

/// Runs the comparison. Exits with 1 if the ratio exceeds `--ratio-max` or no tree forms.
pub(crate) fn run(args: &LabDicastArgs) -> anyhow::Result<ExitCode> {
    let nodes = usize::from(args.nodes);
    let config = match LabConfig::wide_area(nodes, Seed::new(args.seed)) {
        Ok(config) => config,
        Err(error) => {
            complain(&format!("opus-testnet lab-dicast: {error}"));
            return Ok(ExitCode::from(USAGE));
        }
    };
    let phases = Phases {
        form_max: Duration::from_secs(300),
        settle: Duration::from_secs(args.settle),
        window: Duration::from_secs(args.window),
    };
    let figures = TrafficResult {
        schema: 1,
        seed: args.seed,
        settle_s: args.settle,
        window_s: args.window,
        comparison: run_paused(async { anyhow::Ok(compare(config, phases).await?) })?,
        scenario: scenario(nodes, args.seed)?.bytes_per_node_per_s_mean,
        ratio_max: args.ratio_max,
    };
    let json = serde_json::to_string_pretty(&figures)?;
    write_result(args.json.as_deref(), &json, &summary(&figures))?;
    Ok(if figures.comparison.ratio <= args.ratio_max {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn scenario(nodes: usize, seed: u64) -> anyhow::Result<DicastOutcome> {
    let file = ScenarioFile::<DicastScenario>::from_toml(SCENARIO).context("dicast-10k")?;
    let mut scenario = file.settings;
    scenario.nodes = nodes;
    scenario.duration_s = SCENARIO_S;
    scenario.crashes.clear();
    scenario.marks_s = None;
    Ok(scenario.run(seed, RunOptions::default())?)
}

fn summary(figures: &TrafficResult) -> String {
    let Comparison {
        nodes,
        lab,
        sim,
        ratio,
    } = &figures.comparison;
    let scenario = figures.scenario.map_or_else(
        || "not measured".to_owned(),
        |bytes| format!("{bytes:.0} bytes"),
    );
    format!(
        "{nodes} idle nodes, seed {}, per node and second:\n\
         lab        {:.0} bytes on the links in {:.1} writes; dicast {:.0} and probe {:.0} bytes \
         in {:.2} messages, other Opus protocols {:.0}; {:.3} dials, {:.1} peers; one tree \
         after {:.0} s\n\
         simulator  {:.0} bytes: bodies {:.0}, headers {:.0}, dials {:.0}; {:.2} messages; one \
         tree after {:.0} s\n\
         dicast-10k {scenario} with the same node count and changing values\n\
         ratio      {ratio:.2}, at most {}",
        figures.seed,
        lab.links,
        lab.writes,
        lab.dicast,
        lab.probe,
        lab.messages,
        lab.others,
        lab.dials,
        lab.peers,
        lab.formed_s,
        sim.sent,
        sim.bodies,
        sim.headers,
        sim.dials,
        sim.messages,
        sim.formed_s,
        figures.ratio_max,
    )
}
