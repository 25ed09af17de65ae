//! Measures the time for N nodes to join one overlay, and the memory and connections per node.
//!
//! Run it with `cargo run --bin opus-testnet -- scale 300` (see docs/reference/performance.md). It
//! uses virtual time, so the wall time is the CPU time of all nodes on one core.
//!
//! Resident memory depends on the peak number of connections, which occurs while all nodes look for
//! a parent. Each connection end holds 21 kB of Noise buffers and 7 kB of protocol handlers. The
//! lab closes unused connections after 1 s, because a timeout of 60 s would double their number.

use std::{io::Write, process::ExitCode, time::Duration};

use anyhow::{Context, bail};
use clap::Args;
use opus_core::Seed;
use opus_ipc::message::As;
use opus_lab::{Lab, LabConfig, SLACK_MS, run_paused};
use opus_model::Stretch;
use opus_samples::ticker;

/// Options of `scale`.
#[derive(Args, Debug)]
pub(crate) struct ScaleArgs {
    /// Number of nodes
    #[arg(default_value_t = 300, value_parser = clap::value_parser!(u16).range(2..=2000))]
    nodes: u16,
    /// Fail if a node uses more memory than this, in MiB
    #[arg(long, value_name = "MIB")]
    mib_max: Option<f64>,
}

/// Runs the measurement on one core in virtual time.
pub(crate) fn run(args: &ScaleArgs) -> anyhow::Result<ExitCode> {
    let mib = run_paused(measure(usize::from(args.nodes)))?;
    if let Some(max) = args.mib_max.filter(|max| mib > *max) {
        bail!(
            "memory per node is {mib:.2} MiB, above the limit of {max}; \
             see docs/reference/performance.md"
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the figures, and returns the memory of a node in MiB.
async fn measure(nodes: usize) -> anyhow::Result<f64> {
    let before = rss_bytes()?;
    let wall = wall();
    let virtual_start = tokio::time::Instant::now();
    let lab = Lab::start(LabConfig::wide_area(nodes, Seed::new(7))?)?;
    let spec = ticker::spec()?;
    let alpha = Stretch::new(f64::from(spec.knob_milli()) / 1e3)?;
    let app = lab.deploy(&spec).await?;
    let mut attachments = vec![lab.attach(0, &app, As::Source).await?];
    for node in 1..nodes {
        attachments.push(lab.attach(node, &app, As::Sink).await?);
    }
    let mut joined = None;
    for _ in 0..1_200 {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let Some(tree) = lab.tree(app.overlay, alpha).await else {
            continue;
        };
        if tree.members.len() < nodes {
            continue;
        }
        let joined = *joined.get_or_insert_with(|| {
            (
                wall.elapsed().as_secs_f64(),
                virtual_start.elapsed().as_secs_f64(),
            )
        });
        if !tree.violators(alpha, SLACK_MS).is_empty() {
            continue;
        }
        let ends = lab.bytes().await.peers;
        let rdp = tree.tree.rdp(&tree.matrix);
        let used = rss_bytes()?.saturating_sub(before);
        let mib = used as f64 / f64::from(1 << 20) / nodes as f64;
        writeln!(
            std::io::stdout(),
            "{nodes} nodes: all joined after {:.1} s wall, {:.1} s virtual; all within alpha {} \
             after {:.1} s wall, {:.1} s virtual; \
             {mib:.2} MiB per node, {:.1} connection ends a node, RDP max {:.3} mean {:.3}, \
             cost {:.3} x MST, {:.3} x central LAST",
            joined.0,
            joined.1,
            alpha.factor(),
            wall.elapsed().as_secs_f64(),
            virtual_start.elapsed().as_secs_f64(),
            ends as f64 / nodes as f64,
            rdp.max,
            rdp.mean,
            tree.cost_ms() / tree.mst_ms,
            tree.cost_ms() / tree.last_ms,
        )?;
        return Ok(mib);
    }
    bail!("{nodes} nodes did not converge within 600 virtual seconds")
}

/// Resident memory of this process.
fn rss_bytes() -> anyhow::Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status
        .lines()
        .find(|line| line.starts_with("VmRSS:"))
        .context("no VmRSS")?;
    let kib = line.split_whitespace().nth(1).context("no number")?;
    Ok(kib.parse::<u64>()? << 10)
}

#[expect(
    clippy::disallowed_methods,
    reason = "the wall time is part of the result"
)]
fn wall() -> std::time::Instant {
    std::time::Instant::now()
}
