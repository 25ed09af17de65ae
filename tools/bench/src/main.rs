//! `opus-bench`: the command line of the comparative benchmarks.

use std::{io::Write, process::ExitCode};

use clap::Parser;
use opus_bench::{
    relay,
    tunnel::{self, TunnelOptions},
};

/// Compare the speed of Opus with that of other systems
///
/// Exits with 2 if an argument is invalid or a measurement fails.
#[derive(Debug, Parser)]
#[command(version)]
enum Task {
    /// Compare forwarding through a chain of servers with nats-server
    Relay(relay::Options),
    /// Compare `forward` with `ssh -L` and rathole on loopback
    Tunnel(TunnelOptions),
}

fn main() -> ExitCode {
    let done = match Task::parse() {
        Task::Relay(options) => relay::run(&options),
        Task::Tunnel(options) => tunnel::run(&options),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // If standard error is closed, the exit code still reports the failure.
            drop(writeln!(std::io::stderr(), "opus-bench: {error:#}"));
            ExitCode::from(2)
        }
    }
}
