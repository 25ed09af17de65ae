//! Runs a town of real nodes with default settings: a few servers, and many homes behind routers.
//!
//! Run it with `cargo run --release --bin opus-testnet -- lab-town --servers 1 --homes 300`. It
//! uses virtual time and one core. The exit code is 1 if a phase misses its goal. The later phases
//! run even then.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    process::ExitCode,
};

use clap::Args;
use opus_core::Seed;
use opus_lab::{FeedTimes, IdleTraffic, ServiceTimes, Town, TownTrial, run_paused};
use serde::Serialize;

/// Options of `lab-town`.
#[derive(Args, Debug)]
pub(crate) struct LabTownArgs {
    /// Number of public nodes; drawn from the seed if omitted
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=250))]
    servers: Option<u16>,
    /// Number of nodes behind routers, of which every third has random ports
    #[arg(long, value_name = "N", default_value_t = 300)]
    #[arg(value_parser = clap::value_parser!(u16).range(3..=2000))]
    homes: u16,
    /// Random seed
    #[arg(long, default_value_t = 7)]
    seed: u64,
    /// Print the results as JSON, and the phases on standard error
    #[arg(long)]
    json: bool,
}

/// The JSON result. Its keys are stable. A phase that missed its goal is `null`.
#[derive(Serialize)]
struct TownResult {
    schema: u32,
    seed: u64,
    #[serde(flatten)]
    town: Town,
    formed_s: Option<f64>,
    idle: IdleTraffic,
    feed: Option<FeedTimes>,
    service: Option<ServiceTimes>,
    memory_peak_mib: Option<u64>,
    /// The diagnosis of each missed phase.
    missed: BTreeMap<&'static str, String>,
}

/// Prints each phase as it ends.
struct PhaseLog {
    out: Box<dyn Write>,
    missed: BTreeMap<&'static str, String>,
}

/// Runs all phases.
pub(crate) fn run(args: &LabTownArgs) -> anyhow::Result<ExitCode> {
    let mut town = Town::drawn(args.homes.into(), Seed::new(args.seed));
    if let Some(servers) = args.servers {
        town.servers = servers.into();
    }
    let log = PhaseLog {
        out: if args.json {
            Box::new(io::stderr())
        } else {
            Box::new(io::stdout())
        },
        missed: BTreeMap::new(),
    };

    let result = run_paused(measure(town, args.seed, log))?;
    if args.json {
        writeln!(io::stdout(), "{}", serde_json::to_string_pretty(&result)?)?;
    }
    Ok(if result.missed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

async fn measure(town: Town, seed: u64, mut log: PhaseLog) -> anyhow::Result<TownResult> {
    let Town { servers, homes } = town;
    log.line(
        "town",
        &format!("{servers} public, {homes} at home, seed {seed}"),
    )?;
    let trial = TownTrial::start(town, Seed::new(seed)).await?;

    let formed = log.phase("count", trial.form().await, |time| {
        format!("all count each other after {:.0} s", time.as_secs_f64())
    })?;

    let idle = trial.idle().await;
    log.line("idle", &idle_summary(&idle))?;

    let feed = log.phase("feed", trial.feed().await, |times| {
        format!(
            "all joined after {:.1} s, and had all frames {:.1} s later",
            times.joined_s, times.delivered_s
        )
    })?;

    let service = log.phase("service", trial.service().await, |times| {
        format!(
            "all served: median {:.1} s, slowest {:.1} s, {} retries",
            times.median_s, times.slowest_s, times.retries
        )
    })?;

    let memory_peak_mib = memory_peak_mib();
    if let Some(mib) = memory_peak_mib {
        log.line("memory", &format!("{mib} MiB at the peak"))?;
    }
    Ok(TownResult {
        schema: 1,
        seed,
        town,
        formed_s: formed.map(|time| time.as_secs_f64()),
        idle,
        feed,
        service,
        memory_peak_mib,
        missed: log.missed,
    })
}

impl PhaseLog {
    fn phase<T>(
        &mut self,
        name: &'static str,
        result: anyhow::Result<T>,
        summary: impl FnOnce(&T) -> String,
    ) -> io::Result<Option<T>> {
        match &result {
            Ok(figures) => self.line(name, &summary(figures))?,
            Err(error) => {
                self.line(name, &format!("FAILED: {error:#}"))?;
                self.missed.insert(name, format!("{error:#}"));
            }
        }
        Ok(result.ok())
    }

    fn line(&mut self, name: &str, text: &str) -> io::Result<()> {
        writeln!(self.out, "{name:<8} {text}")
    }
}

fn idle_summary(idle: &IdleTraffic) -> String {
    format!(
        "B/s without headers: busiest node {}, server per member {} (in {:.1} packets), median \
         home {}, busiest home {}",
        idle.busiest_node,
        idle.server_per_member,
        idle.server_packets_per_member,
        idle.median_home,
        idle.busiest_home,
    )
}

/// Peak resident memory of this process; `None` on systems other than Linux.
fn memory_peak_mib() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let value = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kib: u64 = value.split_whitespace().next()?.parse().ok()?;
    Some(kib >> 10)
}
