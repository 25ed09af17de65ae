//! `opus-testnet figures`: reproduces the paper's figures as plots and tables.
//!
//! The exit code is 1 if a file cannot be written or a protocol run leaves members unattached. It
//! is 2 if the input data is invalid. Plots that need a missing data directory are skipped with a
//! notice.

mod consistency;
mod fig2;
mod fig3;
mod fig5;
mod protocol;
mod series;
mod staleness;
mod worlds;

use std::{io::Write, path::Path, process::ExitCode};

use clap::{Args, Subcommand};

use crate::run::write_file;

/// Options of `figures`.
#[derive(Args, Debug)]
pub(crate) struct FiguresArgs {
    #[command(subcommand)]
    which: Which,
}

#[derive(Debug, Subcommand)]
enum Which {
    /// Figure 2: cost and delay of a LAST as a function of alpha
    Fig2(fig2::Fig2Args),
    /// Figure 3: slot allocation between two applications by marginal utility
    Fig3(fig3::Fig3Args),
    /// Predicted and measured availability by replica count and consistency level
    Consistency(consistency::ConsistencyArgs),
    /// Predicted and measured delay and availability of a store, by staleness and hosts
    Staleness(staleness::StalenessArgs),
    /// Figure 5: reliability and cost of forwarding over two branches
    Fig5(fig5::Fig5Args),
}

/// Draws a figure. Fails if a file cannot be written.
pub(crate) fn run(args: &FiguresArgs) -> anyhow::Result<ExitCode> {
    match &args.which {
        Which::Fig2(args) => fig2::run(args),
        Which::Fig3(args) => fig3::run(args),
        Which::Consistency(args) => consistency::run(args),
        Which::Staleness(args) => staleness::run(args),
        Which::Fig5(args) => fig5::run(args),
    }
}

/// Writes a figure's files into `folder`, and prints its table.
fn publish(folder: &Path, files: &[(&str, String)], table: &str) -> anyhow::Result<ExitCode> {
    for (file, text) in files {
        write_file(&folder.join(file), text.as_bytes())?;
    }
    // The files are the result, so ignore a closed standard output.
    let folder = folder.display();
    drop(writeln!(
        std::io::stdout(),
        "{table}wrote the plots and tables to {folder}"
    ));
    Ok(ExitCode::SUCCESS)
}
