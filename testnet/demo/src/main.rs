//! The demo as a program of its own, which builds without the simulator.

use std::{
    io::{Write, stderr},
    process::ExitCode,
};

use clap::Parser;
use opus_demo::DemoArgs;

/// Run 20 nodes and three applications through a flash crowd and a site failure
#[derive(Parser)]
#[command(version)]
struct Args {
    #[command(flatten)]
    demo: DemoArgs,
}

fn main() -> ExitCode {
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_env("OPUS_LOG"))
        .with_writer(stderr)
        .init();
    let args = Args::parse();
    if let Err(error) = opus_demo::run(&args.demo) {
        // If standard error is closed, the exit code still reports the failure.
        drop(writeln!(stderr(), "opus-demo: {error:#}"));
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
