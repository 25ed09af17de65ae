//! `opus-bench`: the command line of the comparative benchmarks.

use std::{io::Write, path::PathBuf, process::ExitCode};

use anyhow::Context;
use clap::{CommandFactory, Parser, Subcommand, ValueEnum, error::ErrorKind};
#[cfg(target_os = "linux")]
use opus_bench::lines;
use opus_bench::{
    dicast::Dicast,
    drive::{self, Plan, PublishPolicy},
    gossip::Gossip,
    relay,
    report::{Report, Row, Table},
    side::Side,
    swim::{Numbers, Settings, Swim},
    tunnel::{self, TunnelOptions},
    world::{LOSS, NODES_MAX, World},
};

/// Compare the traffic and accuracy of dicast, foca and chitchat
///
/// Exits with 2 if an argument is invalid or the output file cannot be written.
#[derive(Debug, Parser)]
#[command(version, args_conflicts_with_subcommands = true)]
struct Args {
    #[command(subcommand)]
    task: Option<Task>,
    /// Network sizes, one run each; chitchat takes minutes from 1,000 nodes
    #[arg(long, value_delimiter = ',', default_values_t = [100, 300])]
    nodes: Vec<usize>,
    /// Length of the measurement, in virtual seconds
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Virtual seconds to wait after the last node starts
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    settle: u64,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Workloads to run
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Workload::ALL)]
    workloads: Vec<Workload>,
    /// Protocols to run; ratios are relative to the first
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Protocol::ALL)]
    sides: Vec<Protocol>,
    /// Write all results as JSON to a file
    #[arg(long, value_name = "OUT.json")]
    json: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Compare forwarding through a chain of servers with other systems
    Relay(relay::Options),
    /// Compare `forward` with `ssh -L` and rathole on loopback
    Tunnel(TunnelOptions),
    /// Compare with SRT and TCP on lossy lines; exits with 1 if an aim is missed
    #[cfg(target_os = "linux")]
    Lossy(lines::LineOptions),
    /// Compare `send` with scp and rsync; exits with 1 if a limit is missed. Needs 21 GB in TMPDIR
    #[cfg(target_os = "linux")]
    Files(lines::LineOptions),
    /// Compare `NAME.opus` with the wireguard-go in `OPUS_WIREGUARD`; exits with 1 at a miss
    #[cfg(target_os = "linux")]
    Reach(lines::LineOptions),
    /// Run a zenoh router for `relay`
    #[cfg(feature = "zenoh")]
    #[command(hide = true)]
    ZenohRouter {
        /// Router configuration file
        settings: PathBuf,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Workload {
    /// Track the mean
    W1,
    /// Membership only
    W2,
    /// Like w1, with every value at every node; skipped for dicast and foca-wan
    Exact,
}

impl Workload {
    const ALL: [Self; 3] = [Self::W1, Self::W2, Self::Exact];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Protocol {
    /// Opus's membership protocol
    Dicast,
    /// SWIM with WAN settings
    FocaWan,
    /// SWIM with LAN settings
    FocaLan,
    /// Gossip of a key-value table
    Chitchat,
}

impl Protocol {
    const ALL: [Self; 4] = [Self::Dicast, Self::FocaWan, Self::FocaLan, Self::Chitchat];
}

fn main() -> ExitCode {
    let args = Args::parse();
    if let Some(&nodes) = args.nodes.iter().find(|n| !(2..=NODES_MAX).contains(*n)) {
        let problem = format!("--nodes {nodes} must be between 2 and {NODES_MAX}");
        Args::command()
            .error(ErrorKind::ValueValidation, problem)
            .exit();
    }
    let done = match &args.task {
        Some(Task::Relay(options)) => relay::run(options),
        Some(Task::Tunnel(options)) => tunnel::run(options),
        #[cfg(target_os = "linux")]
        Some(Task::Lossy(options)) => match lines::run(lines::LOSSY, options) {
            Ok(code) => return code,
            Err(error) => Err(error),
        },
        #[cfg(target_os = "linux")]
        Some(Task::Files(options)) => match lines::run(lines::FILES, options) {
            Ok(code) => return code,
            Err(error) => Err(error),
        },
        #[cfg(target_os = "linux")]
        Some(Task::Reach(options)) => match lines::run(lines::REACH, options) {
            Ok(code) => return code,
            Err(error) => Err(error),
        },
        #[cfg(feature = "zenoh")]
        Some(Task::ZenohRouter { settings }) => relay::route(settings),
        None => run(&args),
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

fn run(args: &Args) -> anyhow::Result<()> {
    // Create the file first, to fail before minutes of work.
    let file = args.json.as_ref().map(|path| {
        let file = std::fs::File::create(path);
        file.with_context(|| format!("cannot write {}", path.display()))
    });
    let file = file.transpose()?;
    let mut tables = Vec::new();
    for &nodes in &args.nodes {
        let table = table(args, nodes)?;
        // Print each table at once, because the next one takes longer.
        std::io::stdout().write_all(table.to_text().as_bytes())?;
        tables.push(table);
    }
    let report = Report {
        schema: 1,
        seed: args.seed,
        loss: LOSS,
        steady_s: args.seconds,
        tables,
    };
    if let Some(file) = file {
        serde_json::to_writer_pretty(file, &report).context("cannot write the results")?;
    }
    std::io::stdout().write_all(report.notes().as_bytes())?;
    Ok(())
}

fn table(args: &Args, nodes: usize) -> anyhow::Result<Table> {
    let world = World::new(nodes, args.seed).context("invalid number of nodes")?;
    let mut rows = Vec::new();
    for &protocol in &args.sides {
        rows.push(row(args, &world, protocol)?);
    }
    Ok(Table { nodes, rows })
}

fn row(args: &Args, world: &World, protocol: Protocol) -> anyhow::Result<Row> {
    let swim = |settings, workload| {
        let numbers = match workload {
            Workload::W1 | Workload::W2 => Numbers::Along,
            Workload::Exact => Numbers::All,
        };
        Ok(Swim::new(world, settings, numbers))
    };
    match protocol {
        Protocol::Dicast => measure(args, world, protocol, |workload| {
            Ok(Dicast::new(world, workload == Workload::W1))
        }),
        Protocol::FocaWan => measure(args, world, protocol, |workload| {
            swim(Settings::Wan, workload)
        }),
        Protocol::FocaLan => measure(args, world, protocol, |workload| {
            swim(Settings::Lan, workload)
        }),
        Protocol::Chitchat => measure(args, world, protocol, |_| {
            Gossip::new(world).context("no runtime for chitchat")
        }),
    }
}

/// Runs each supported workload on a fresh instance of a protocol.
fn measure<S: Side>(
    args: &Args,
    world: &World,
    protocol: Protocol,
    fresh: impl Fn(Workload) -> anyhow::Result<S>,
) -> anyhow::Result<Row> {
    let plan = Plan {
        settle_s: args.settle,
        steady_s: args.seconds,
        ..Plan::default()
    };
    let first = fresh(Workload::W2)?;
    let mut row = Row {
        side: first.name(),
        promise: first.promise(),
        mean: None,
        members: None,
        exact: None,
    };
    drop(first);
    let policy = match protocol {
        Protocol::Dicast => PublishPolicy::EACH,
        Protocol::FocaWan | Protocol::FocaLan => PublishPolicy::REPEATED,
        Protocol::Chitchat => PublishPolicy::FILTERED,
    };
    for workload in Workload::ALL {
        // Dicast does not support this workload, and foca's settings do not affect it.
        let lacks =
            matches!(protocol, Protocol::Dicast | Protocol::FocaWan) && workload == Workload::Exact;
        if lacks || !args.workloads.contains(&workload) {
            continue;
        }
        let nodes = world.nodes;
        // Progress output is optional, so ignore write errors.
        drop(writeln!(
            std::io::stderr(),
            "{nodes} nodes, {workload:?}, {}",
            row.side
        ));
        let mut side = fresh(workload)?;
        match workload {
            Workload::W1 => row.mean = Some(drive::mean(&mut side, world, plan, policy)),
            Workload::W2 => row.members = Some(drive::members(&mut side, world, plan)),
            Workload::Exact => {
                row.exact = Some(drive::mean(&mut side, world, plan, PublishPolicy::EACH));
            }
        }
    }
    Ok(row)
}
