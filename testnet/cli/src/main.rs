//! `opus-testnet`: many Opus nodes on one machine, to look at, to measure and to break.

#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
mod chain;
mod figures;
#[cfg(target_os = "linux")]
mod internet;
mod lab_dicast;
mod lab_overlay;
mod run;
mod scale;
mod up;

use std::{alloc::System, io::Write, path::Path, process::ExitCode};

use cap::Cap;
use clap::{Parser, Subcommand};
use opus_lab::run_live;

/// Counts the bytes that are in use: what a node takes is what is free once it is dropped. The
/// allocator is that of `opus-node`, or its memory would be another's.
#[global_allocator]
static MEMORY: Cap<System> = Cap::new(System, usize::MAX);

#[derive(Parser)]
#[command(version, about = "Many Opus nodes on one machine")]
struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Twenty nodes, three applications, a crowd, a crash; ends by itself with summary and report.
    Demo(opus_demo::DemoArgs),
    /// Starts nodes in this process, each with a socket for opus-node and for programs.
    Up(up::UpArgs),
    /// Kills a node of a running `up`, as a power cut does.
    Kill(up::TellArgs),
    /// Starts a killed node of a running `up` again.
    Restart(up::TellArgs),
    /// Measures the data path: three full nodes in a chain on loopback, over TCP and over QUIC.
    Chain,
    /// Measures how long nodes take to join one overlay, and what a node costs.
    Scale(scale::ScaleArgs),
    /// Measures what the hierarchy costs real nodes at rest, beside the simulator.
    LabDicast(lab_dicast::LabDicastArgs),
    /// Has real nodes build a tree or a spanner, and measures it by the emulated delays.
    LabOverlay(lab_overlay::LabOverlayArgs),
    /// Runs a scenario in the simulator and checks its claims.
    Run(run::RunArgs),
    /// Tests real nodes behind home routers, with faults, in network namespaces.
    #[cfg(target_os = "linux")]
    Internet(internet::InternetArgs),
    /// Draws a figure of the paper, measured here.
    Figures(figures::FiguresArgs),
}

fn main() -> ExitCode {
    // `internet` runs this program under another name, so that its nodes are never an older build.
    let name = std::env::args_os().next();
    if name.is_some_and(|name| Path::new(&name).file_name() == Some("opus-node".as_ref())) {
        return opus_node::cli::main();
    }
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_env("OPUS_LOG"))
        .with_writer(std::io::stderr)
        .init();
    let result = match Args::parse().verb {
        Verb::Demo(args) => run_live(opus_demo::run(&args)),
        Verb::Up(args) => run_live(up::run(&args)),
        Verb::Kill(args) => run_live(up::tell("kill", &args)),
        Verb::Restart(args) => run_live(up::tell("restart", &args)),
        Verb::Chain => chain::run(),
        Verb::Scale(args) => scale::run(&args),
        Verb::LabDicast(args) => lab_dicast::run(&args),
        Verb::LabOverlay(args) => lab_overlay::run(&args),
        Verb::Run(args) => run::run(&args),
        #[cfg(target_os = "linux")]
        Verb::Internet(args) => internet::run(&args),
        Verb::Figures(args) => figures::run(&args),
    };
    result.unwrap_or_else(|error| {
        // Standard error may be closed; the exit code still tells.
        drop(writeln!(std::io::stderr(), "opus-testnet: {error:#}"));
        ExitCode::FAILURE
    })
}
