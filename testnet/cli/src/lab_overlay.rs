//! Builds a LAST or a k-spanner with real nodes, and evaluates it against the emulated delays.
//!
//! Run it with `cargo run --release --bin opus-testnet -- lab-overlay 200 --kind last` (see
//! docs/reference/performance.md). Full swarms run over emulated links, in virtual time and on one
//! core. Node 0 deploys an application and attaches as its source, and all other nodes attach as
//! sinks. The overlay must meet the application's bound plus [`SLACK_MS`].
//!
//! The exit code is 1 if the overlay is incomplete or exceeds its bound, and 2 for invalid flags.
//! The results are also written with exit code 1.

mod figures;

use std::{
    io::Write,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::Context;
use clap::{Args, ValueEnum};
use futures::future::try_join_all;
use opus_apps::{AppKind, Spec};
use opus_core::Seed;
use opus_ipc::message::As;
use opus_lab::{Lab, LabConfig, SLACK_MS, run_paused};

use self::figures::OverlayResult;
use crate::run::{USAGE, complain, write_file};

/// Interval between checks of the overlay's bound.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Options of `lab-overlay`.
#[derive(Args, Debug)]
pub(crate) struct LabOverlayArgs {
    /// Number of nodes
    #[arg(default_value_t = 200, value_parser = clap::value_parser!(u16).range(2..=2000))]
    nodes: u16,
    /// Kind of overlay
    #[arg(long, value_enum)]
    kind: OverlayKind,
    /// Alpha of the tree or k of the spanner, 1 to 16 [default: alpha 1.5, k 2]
    #[arg(long, value_parser = knob)]
    knob: Option<f64>,
    /// Random seed
    #[arg(long, default_value_t = 7)]
    seed: u64,
    /// Duration of the run, in virtual seconds
    #[arg(long, value_name = "S", default_value_t = 300)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Write the results and edges as JSON to a file, or to standard output with `-`
    #[arg(long, value_name = "OUT")]
    json: Option<PathBuf>,
    /// Write the emulated RTT matrix, in milliseconds with one row per node
    #[arg(long, value_name = "FILE")]
    dump_matrix: Option<PathBuf>,
}

/// The kind of overlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OverlayKind {
    /// A tree that keeps each node within alpha times its direct delay from the root
    Last,
    /// A mesh that keeps each pair within k times its direct delay, plus 5 ms
    Spanner,
}

impl LabOverlayArgs {
    fn knob(&self) -> f64 {
        let usual = match self.kind {
            OverlayKind::Last => 1.5,
            OverlayKind::Spanner => 2.0,
        };
        self.knob.unwrap_or(usual)
    }
}

fn knob(text: &str) -> Result<f64, String> {
    let knob = text.parse().ok().filter(|knob| (1.0..=16.0).contains(knob));
    knob.ok_or_else(|| "must be 1 to 16".to_owned())
}

/// Builds and evaluates the overlay. Fails if a node fails or a file cannot be written.
pub(crate) fn run(args: &LabOverlayArgs) -> anyhow::Result<ExitCode> {
    let config = match LabConfig::wide_area(args.nodes.into(), Seed::new(args.seed)) {
        Ok(config) => config,
        Err(error) => {
            complain(&format!("opus-testnet lab-overlay: {error}"));
            return Ok(ExitCode::from(USAGE));
        }
    };
    let matrix = config.topology.to_matrix()?;
    if let Some(file) = &args.dump_matrix {
        write_file(file, matrix.to_string().as_bytes())?;
    }
    #[expect(
        clippy::disallowed_methods,
        reason = "the wall time is part of the result"
    )]
    let began = std::time::Instant::now();
    let mut figures = run_paused(build(config, args))?;
    figures.wall_s = began.elapsed().as_secs_f64();
    let json = serde_json::to_string(&figures)?;
    write_result(args.json.as_deref(), &json, &figures.summary())?;
    Ok(if figures.holds() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Writes the JSON result as `--json` requests. Prints the summary unless the JSON goes to standard
/// output.
pub(crate) fn write_result(file: Option<&Path>, json: &str, summary: &str) -> anyhow::Result<()> {
    let mut text = summary;
    match file {
        Some(file) if file == Path::new("-") => text = json,
        Some(file) => write_file(file, json.as_bytes())?,
        None => {}
    }
    writeln!(std::io::stdout(), "{text}").context("cannot write to standard output")
}

async fn build(config: LabConfig, args: &LabOverlayArgs) -> anyhow::Result<OverlayResult> {
    let lab = Lab::start(config)?;
    let app = lab.deploy(&spec(args)?).await?;
    let role = |node| if node == 0 { As::Source } else { As::Sink };
    let programs = (0..lab.len()).map(|node| lab.attach(node, &app, role(node)));
    // Keep the attachments, because dropping one leaves the overlay.
    let _attachments = try_join_all(programs).await?;
    let mut formed_s = None;
    let begin = tokio::time::Instant::now();
    let end = Duration::from_secs(args.seconds);
    loop {
        let passed = begin.elapsed();
        tokio::time::sleep(POLL_INTERVAL.min(end.saturating_sub(passed))).await;
        let last = begin.elapsed() >= end;
        if last || formed_s.is_none() {
            let mut figures = OverlayResult::of(&lab, app.overlay, args).await?;
            if figures.holds() {
                formed_s = formed_s.or(Some(begin.elapsed().as_secs_f64()));
            }
            if last {
                figures.formed_s = formed_s;
                return Ok(figures);
            }
        }
    }
}

fn spec(args: &LabOverlayArgs) -> anyhow::Result<Spec> {
    let kind = match args.kind {
        OverlayKind::Last => AppKind::Multicast,
        OverlayKind::Spanner => AppKind::MultiSender,
    };
    let mut spec = Spec::new("lab", kind, 1)?;
    spec.sla.knob_milli = Some(milli(args.knob()));
    Ok(spec)
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a knob is 1 to 16"
)]
fn milli(knob: f64) -> u32 {
    (knob * 1e3).round() as u32
}
