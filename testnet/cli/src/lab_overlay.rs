//! What real nodes build: a LAST tree or a k-spanner, measured by the emulated delays.
//!
//! `cargo run --release --bin opus-testnet -- lab-overlay 200 --kind last` (docs/performance.md,
//! "Overlays of real nodes"). Whole swarms over emulated links, in virtual time, on one core: node
//! 0 deploys an application and attaches as its source, a program on each other node as a sink.
//! Bounds are those of the application; what the emulation adds to a round trip, timer steps of
//! 1 ms a hop, is allowed beside them ([`SLACK_MS`]).
//!
//! Exit 0: the overlay is whole and keeps its bound; 1: it does not, and the figures are written;
//! 2: a flag is not usable, and nothing ran.

mod figures;

use std::{fs, io::Write, path::PathBuf, process::ExitCode, time::Duration};

use anyhow::{Context, ensure};
use clap::{Args, ValueEnum};
use opus_apps as spec;
use opus_apps::{AppKind, SignedApp, Spec};
use opus_core::{OverlayId, Seed};
use opus_ipc::{
    client::{Attachment, CallError, Client},
    message::{AppDeploy, As},
};
use opus_lab::{Lab, LabConfig};
use opus_samples::ticker;

use self::figures::Figures;
use crate::run::{USAGE, complain};

/// What timer steps of 1 ms a hop add to an emulated round trip, milliseconds.
const SLACK_MS: f64 = 3.0;
/// The network of all nodes of a lab.
const NETWORK: &str = "main";
/// An application that a node has not heard of is tried again after this.
const RETRY: Duration = Duration::from_millis(200);
/// How often it is looked whether the overlay keeps its bound.
const LOOK: Duration = Duration::from_secs(5);

/// Options of `lab-overlay`.
#[derive(Args, Debug)]
pub(crate) struct LabOverlayArgs {
    /// Number of nodes.
    #[arg(default_value_t = 200, value_parser = clap::value_parser!(u16).range(2..=2000))]
    nodes: u16,
    /// What they build.
    #[arg(long, value_enum)]
    kind: Kind,
    /// Alpha of the tree, 1.5 unless given, or k of the spanner, 2; 1 to 16.
    #[arg(long, value_parser = knob)]
    knob: Option<f64>,
    /// Everything random follows from it.
    #[arg(long, default_value_t = 7)]
    seed: u64,
    /// For how long they build, virtual seconds.
    #[arg(long, value_name = "S", default_value_t = 300)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Writes the figures and all that nodes claim as JSON to this file, or to standard output
    /// with `-`.
    #[arg(long, value_name = "OUT")]
    json: Option<PathBuf>,
    /// Writes the emulated round trips: a square of milliseconds, a node a row.
    #[arg(long, value_name = "FILE")]
    dump_matrix: Option<PathBuf>,
}

/// What is built.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// A light tree: each node within alpha times its delay from the root.
    Last,
    /// A light mesh: each pair within k times its delay, and 5 ms.
    Spanner,
}

impl LabOverlayArgs {
    fn knob(&self) -> f64 {
        let usual = match self.kind {
            Kind::Last => 1.5,
            Kind::Spanner => 2.0,
        };
        self.knob.unwrap_or(usual)
    }
}

fn knob(text: &str) -> Result<f64, String> {
    let knob = text.parse().ok().filter(|knob| (1.0..=16.0).contains(knob));
    knob.ok_or_else(|| "must be 1 to 16".to_owned())
}

/// Builds and measures. Exit code 1: the overlay is not whole, or breaks its bound. Errors: a node
/// fails, or a file cannot be written.
pub(crate) fn run(args: &LabOverlayArgs) -> anyhow::Result<ExitCode> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build()?;
    let config = match LabConfig::wide_area(args.nodes.into(), Seed::new(args.seed)) {
        Ok(config) => config,
        Err(error) => {
            complain(&format!("opus-testnet lab-overlay: {error}"));
            return Ok(ExitCode::from(USAGE));
        }
    };
    let matrix = config.topology.to_matrix()?;
    if let Some(file) = &args.dump_matrix {
        let shown = file.display();
        fs::write(file, matrix.to_string()).with_context(|| format!("cannot write {shown}"))?;
    }
    #[expect(
        clippy::disallowed_methods,
        reason = "the wall time of a run is a figure of it"
    )]
    let began = std::time::Instant::now();
    let mut figures = runtime.block_on(build(config, args))?;
    figures.wall_s = began.elapsed().as_secs_f64();
    let json = serde_json::to_string(&figures)?;
    match &args.json {
        Some(file) if file.as_os_str() == "-" => writeln!(std::io::stdout(), "{json}"),
        Some(file) => {
            let shown = file.display();
            fs::write(file, json.as_bytes()).with_context(|| format!("cannot write {shown}"))?;
            writeln!(std::io::stdout(), "{}", figures.summary())
        }
        None => writeln!(std::io::stdout(), "{}", figures.summary()),
    }
    .context("cannot write to standard output")?;
    Ok(if figures.holds() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

async fn build(config: LabConfig, args: &LabOverlayArgs) -> anyhow::Result<Figures> {
    let lab = Lab::start(config)?;
    let (overlay, app) = deploy(&lab, args).await?;
    let roles = |node| if node == 0 { As::Source } else { As::Sink };
    let programs: Vec<_> = (0..lab.len())
        .map(|node| {
            let side = lab.dial_ipc(node).context("the node does not run")?;
            let app = app.clone();
            Ok(tokio::spawn(async move {
                attach(Client::over(side, "lab-overlay").await?, &app, roles(node)).await
            }))
        })
        .collect::<anyhow::Result<_>>()?;
    // Programs that end would leave the overlay.
    let mut attached = Vec::new();
    for program in programs {
        attached.push(program.await??);
    }
    let mut formed_s = None;
    let begin = tokio::time::Instant::now();
    let end = Duration::from_secs(args.seconds);
    loop {
        let passed = begin.elapsed();
        tokio::time::sleep(LOOK.min(end.saturating_sub(passed))).await;
        let last = begin.elapsed() >= end;
        if last || formed_s.is_none() {
            let mut figures = Figures::of(&lab, overlay, args).await?;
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

/// The owner deploys an application of this kind on node 0; gives its overlay and its name.
async fn deploy(lab: &Lab, args: &LabOverlayArgs) -> anyhow::Result<(OverlayId, String)> {
    let kind = match args.kind {
        Kind::Last => AppKind::Multicast,
        Kind::Spanner => AppKind::MultiSender,
    };
    let mut wish = Spec::new("lab", kind, 1)?;
    wish.sla.knob_milli = Some(milli(args.knob()));
    let secret = Seed::new(args.seed).derive("owner", 0).bytes();
    let overlay = spec::overlay_of(&wish.name, &spec::owner_of(&secret));
    let signed = SignedApp::sign(&wish, NETWORK, &secret)?.encode();
    let side = lab.dial_ipc(0).context("node 0 does not run")?;
    let client = Client::over(side, "lab-overlay").await?;
    let params = AppDeploy {
        signed,
        dry_run: None,
    };
    let app = client.call(&params).await?.app;
    ensure!(!app.is_empty(), "the node names no application");
    Ok((overlay, app))
}

/// Attaches as soon as the spec has reached the node.
async fn attach(client: Client, app: &str, role: As) -> Result<(Client, Attachment), CallError> {
    loop {
        match ticker::attach(&client, app, role).await {
            Err(error) if error.fault().is_some_and(|fault| fault.retry_ms.is_some()) => {
                tokio::time::sleep(RETRY).await;
            }
            other => return other.map(|attachment| (client, attachment)),
        }
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a knob is 1 to 16"
)]
fn milli(knob: f64) -> u32 {
    (knob * 1e3).round() as u32
}
