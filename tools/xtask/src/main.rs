//! Development tasks: `cargo xtask TASK`.
//!
//! `tidy` enforces the architecture: crate dependencies, purity, file lengths and forbidden words.
//! `fast` checks one edit, and `ci` runs `.ci/run`. `vectors` checks the IPC golden vectors.
//! `test` runs the system tier or the long tier of the tests.
//! The others build and check a release (docs/operating/install.md).
//!
//! This crate depends on no other workspace crate, so it builds in seconds and runs even when they
//! do not compile.
//!
//! The source rules work on tokens, so they miss names that a macro assembles.

mod changed;
mod dist;
mod steps;
mod tidy;
mod tiers;
mod vectors;
mod workspace;

use std::{
    io::{self, Write},
    path::PathBuf,
    process::{Command, ExitCode},
};

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};

#[derive(Debug, Parser)]
#[command(name = "cargo xtask", about = "Development tasks for Opus", version)]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Check the rules of docs/internals/architecture.md and docs/internals/testing.md
    Tidy,
    /// Run fmt, tidy, clippy and the quick tests for changed crates and their dependants
    Fast {
        /// Revision to compare with [default: uncommitted changes, or the last commit]
        #[arg(long)]
        base: Option<String>,
    },
    /// Run a tier of the tests that `cargo test` leaves out
    #[command(subcommand)]
    Test(tiers::TierArgs),
    /// Run all steps of .ci/run and print a summary
    Ci,
    /// Check the golden vectors of opus-ipc, and derive their values from their bytes
    Vectors {
        /// Compare only; exit 1 if they differ
        #[arg(long)]
        check: bool,
    },
    /// Build target/deb/opus-node_VERSION_ARCH.deb from a release build
    Deb {
        /// Package this node and the programs next to it
        #[arg(long, value_name = "FILE")]
        binary: Option<PathBuf>,
    },
    /// Build archives, Debian packages, images and wheels of static programs in target/dist
    Dist(dist::DistArgs),
    /// Install each artefact in an empty Debian system and join a network; needs root
    DistCheck,
    /// Check that the programs compile for macOS
    CheckMacos,
}

fn main() -> Result<ExitCode> {
    let root = workspace::root()?;
    let mut out = io::stdout().lock();
    let ok = match Arguments::parse().task {
        Task::Tidy => tidy::run(&root, &mut out)?,
        Task::Fast { base } => changed::fast(&root, base.as_deref(), &mut out)?,
        Task::Test(args) => tiers::run(&root, &args, &mut out)?,
        Task::Ci => {
            out.flush()?;
            let script = root.join(".ci").join("run");
            Command::new(&script)
                .current_dir(&root)
                .status()
                .with_context(|| format!("cannot start {}", script.display()))?
                .success()
        }
        Task::Deb { binary } => dist::run_deb(&root, binary, &mut out)?,
        Task::Dist(args) => dist::run(&root, &args, &mut out)?,
        Task::DistCheck => dist::check(&root)?,
        Task::CheckMacos => dist::check_macos(&root)?,
        Task::Vectors { check } => vectors::run(&root, check, &mut out)?,
    };
    Ok(if ok {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
