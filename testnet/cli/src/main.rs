//! `opus-testnet`: runs many Opus nodes on one machine for demos, measurements and fault tests.

#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
mod chain;
mod figures;
#[cfg(target_os = "linux")]
mod internet;
mod lab_dicast;
mod lab_overlay;
mod lab_town;
mod run;
mod scale;
mod up;

use std::{path::Path, process::ExitCode};

use clap::{Parser, Subcommand};
use mockalloc::Mockalloc;
use opus_lab::run_live;

/// The allocator of a development build is that of `opus-node`, so that `scale` measures the memory
/// of real nodes. `Mockalloc` counts bytes on request, so that dropping a node reveals its memory
/// use. It counts per thread, because a shared counter would slow the simulator's threads.
#[cfg(debug_assertions)]
#[global_allocator]
static MEMORY: Mockalloc<std::alloc::System> = Mockalloc(std::alloc::System);

/// The allocator of a release build suits large simulations, whose threads free each other's
/// memory. With glibc's allocator they wait for its locks, and a run takes 1.5 times as long.
#[cfg(not(debug_assertions))]
#[global_allocator]
static MEMORY: Mockalloc<mimalloc::MiMalloc> = Mockalloc(mimalloc::MiMalloc);

#[derive(Parser)]
#[command(version, about = "Run many Opus nodes on one machine")]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run 20 nodes and three applications through a flash crowd and a site failure
    Demo(opus_demo::DemoArgs),
    /// Start a local network with one IPC socket per node
    Up(up::UpArgs),
    /// Kill a node started by `up`, simulating a power failure
    Kill(up::ControlArgs),
    /// Restart a killed node
    Restart(up::ControlArgs),
    /// Benchmark the data path with three nodes on loopback, over TCP and QUIC
    Chain,
    /// Measure the join time and resource use of nodes in one overlay
    Scale(scale::ScaleArgs),
    /// Compare the hierarchy's idle traffic on real nodes and in the simulator
    LabDicast(lab_dicast::LabDicastArgs),
    /// Build and evaluate a tree or spanner with real nodes
    LabOverlay(lab_overlay::LabOverlayArgs),
    /// Run a town of real nodes: a few servers, and many homes behind routers
    LabTown(lab_town::LabTownArgs),
    /// Run a scenario in the simulator and check its expectations
    Run(run::RunArgs),
    /// Test real nodes behind home routers, with faults, in network namespaces
    #[cfg(target_os = "linux")]
    Internet(internet::InternetArgs),
    /// Reproduce a figure from the paper
    Figures(figures::FiguresArgs),
}

fn main() -> ExitCode {
    // `internet` runs this program under another name, so that its nodes are never an older build.
    let name = std::env::args_os().next();
    if name.is_some_and(|name| Path::new(&name).file_name() == Some("opus-node".as_ref())) {
        disable_huge_pages();
        return opus_cli::main();
    }
    let log_variable = std::env::var_os("OPUS_LOG").map_or("RUST_LOG", |_| "OPUS_LOG");
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_env(log_variable))
        .with_writer(std::io::stderr)
        .init();
    let Args { command } = opus_text::terminal::arguments(Args::try_parse(), clap::Error::exit);
    if !matches!(command, Command::Run(_)) {
        disable_huge_pages();
    }
    let result = match command {
        Command::Demo(args) => opus_demo::run(&args).map(|()| ExitCode::SUCCESS),
        Command::Up(args) => run_live(up::run(&args)),
        Command::Kill(args) => run_live(up::send_command("kill", &args)),
        Command::Restart(args) => run_live(up::send_command("restart", &args)),
        Command::Chain => chain::run(),
        Command::Scale(args) => scale::run(&args),
        Command::LabDicast(args) => lab_dicast::run(&args),
        Command::LabOverlay(args) => lab_overlay::run(&args),
        Command::LabTown(args) => lab_town::run(&args),
        Command::Run(args) => run::run(&args),
        #[cfg(target_os = "linux")]
        Command::Internet(args) => internet::run(&args),
        Command::Figures(args) => figures::run(&args),
    };
    result.unwrap_or_else(|error| {
        opus_text::terminal::complain(&format!("opus-testnet: {error:#}"));
        ExitCode::FAILURE
    })
}

/// Keeps mimalloc from using huge pages. They speed up the simulator, but would count the untouched
/// buffers of real nodes as resident memory.
fn disable_huge_pages() {
    // A failure only makes the memory figures larger.
    #[cfg(all(target_os = "linux", not(debug_assertions)))]
    rustix::thread::disable_transparent_huge_pages(true).ok();
}
