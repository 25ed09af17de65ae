//! The comparisons that run in network namespaces.

use std::{ffi::OsString, path::PathBuf, process::ExitCode};

use anyhow::ensure;
use clap::Args;
use opus_netns::Options;

/// A stream beside SRT, and a download beside TCP, on lossy lines.
pub const LOSSY: &[&str] = &["lossy-stream", "lossy-download"];
/// `send` beside scp and rsync, and at a large scale.
pub const FILES: &[&str] = &["send-speed", "send-large"];
/// Connections by name beside wireguard-go and `forward`.
pub const REACH: &[&str] = &["name-lossy", "name-cost"];

/// Options of `lossy`, `files` and `reach`.
#[derive(Args, Clone, Debug)]
pub struct LineOptions {
    /// The opus-node to measure [default: the one next to this program]
    #[arg(long, value_name = "FILE")]
    node: Option<PathBuf>,
    /// Run this case in the present namespaces
    #[arg(long, hide = true)]
    inside: Option<String>,
}

/// Prints a line for each comparison. Fails if Opus misses an aim.
pub fn run(cases: &[&str], options: &LineOptions) -> anyhow::Result<ExitCode> {
    let node = match &options.node {
        Some(node) => std::path::absolute(node)?,
        None => std::env::current_exe()?.with_file_name("opus-node"),
    };
    ensure!(
        node.is_file(),
        "{} is missing; build it, or pass --node",
        node.display()
    );

    let mut run = Options {
        cases: cases.iter().map(ToString::to_string).collect(),
        node,
        ..Options::default()
    };
    if let Some(case) = &options.inside {
        run.cases = vec![case.clone()];
        return tokio::runtime::Runtime::new()?.block_on(opus_netns::run_inside(&run));
    }

    opus_netns::run(&run, |case| {
        let words = ["lossy", "--inside", case.name, "--node"].map(OsString::from);
        words.into_iter().chain([run.node.clone().into()]).collect()
    })
}
