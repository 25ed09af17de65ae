//! `opus-plan`: computes overlays, reliability and slot allocations offline, with global knowledge.
//!
//! The command runs the algorithms of `opus-model` on input files, so that a design can be
//! evaluated before deployment. It writes one result as text or JSON. It does not start or contact
//! nodes.
//!
//! The exit code is 1 if the result cannot be written. It is 2 for an invalid argument or file, in
//! which case standard output is empty.

mod allocate;
mod graph;
mod output;
mod overlay;
mod relay;
mod reliability;
mod sheet;
mod text;

use std::{fmt::Display, process::ExitCode};

use clap::{Parser, Subcommand};

use crate::{allocate::protocol, overlay::knob};

/// Exit code for an invalid argument or file.
const USAGE: u8 = 2;

#[derive(Debug, Parser)]
#[command(
    version,
    about = "Plan overlays, relay paths and slot allocations offline"
)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Compute a LAST tree or k-spanner from a delay matrix
    Overlay(overlay::OverlayArgs),
    /// Find the best alpha for a tree at a given network price
    Knob(knob::KnobArgs),
    /// Compute the probability of on-time delivery when flooding all links
    Reliability(reliability::ReliabilityArgs),
    /// Choose the links that meet a reliability target with the fewest transmissions
    Relay(relay::RelayArgs),
    /// Allocate slots to applications for the highest total utility
    Allocate(allocate::AllocateArgs),
}

fn main() -> ExitCode {
    let args = opus_text::terminal::arguments(Args::try_parse(), clap::Error::exit);
    match args.command {
        Command::Overlay(args) => run("opus-plan overlay", &args, overlay::answer, overlay::write),
        Command::Knob(args) => run("opus-plan knob", &args, knob::answer, knob::write),
        Command::Reliability(args) => run(
            "opus-plan reliability",
            &args,
            reliability::answer,
            reliability::write,
        ),
        Command::Relay(args) => run("opus-plan relay", &args, relay::answer, relay::write),
        Command::Allocate(args) if args.run.protocol => {
            run("error", &args, protocol::answer, protocol::write)
        }
        Command::Allocate(args) => run("error", &args, allocate::answer, allocate::write),
    }
}

/// Computes and writes the result or prints the error, and returns the exit code.
fn run<O, A, E: Display>(
    prefix: &str,
    args: &O,
    answer: fn(&O) -> Result<A, E>,
    write: fn(&O, &A) -> anyhow::Result<()>,
) -> ExitCode {
    let (code, why) = match answer(args) {
        Ok(answer) => match write(args, &answer) {
            Ok(()) => return ExitCode::SUCCESS,
            Err(error) => (ExitCode::FAILURE, format!("{error:#}")),
        },
        Err(error) => (ExitCode::from(USAGE), error.to_string()),
    };
    opus_text::terminal::complain(&format!("{prefix}: {why}"));
    code
}
