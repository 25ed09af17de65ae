//! `opus-apphost PROGRAM`: runs a WebAssembly program as a component of a node.
//! With `--compile` or `--http`, it handles a deployed `wasi:http` component.

use std::{path::PathBuf, process::ExitCode};

use anyhow::{Context as _, anyhow};
use clap::Parser;
use data_encoding::HEXLOWER;
use opus_apphost::{
    guest::Program,
    http,
    member::{AttachOptions, Member},
};
use opus_content::PieceDir;
use opus_fetch::Digest;
use opus_text::{file, terminal};
use opus_web::WebReplica;
use tokio::signal::unix::{SignalKind, signal};

/// As for a component. Nodes pass on modules of 1 MB at most.
const MODULE_BYTES_MAX: usize = 64 << 20;

#[derive(Parser)]
#[command(version, about = "Run an application's WebAssembly program at a node")]
struct Args {
    /// WebAssembly module to run
    program: PathBuf,
    /// Unix socket of the node
    #[arg(long, env = "OPUS_SOCKET")]
    socket: PathBuf,
    /// Application, as name or name.owner
    #[arg(long, env = "OPUS_APP")]
    app: String,
    /// Lease to run under, in hexadecimal; set by the node
    #[arg(long, env = "OPUS_LEASE")]
    lease: Option<String>,
    /// Number of slots in the lease
    #[arg(long, env = "OPUS_SLOTS", default_value_t = 1)]
    slots: usize,
    /// File that stores the program's state
    #[arg(long, default_value = "state")]
    state: PathBuf,
}

/// The arguments after `--compile` and `--http`, which only nodes use.
#[derive(Parser)]
struct ReleaseArgs {
    dir: PathBuf,
    manifest: Digest,
}

fn main() -> ExitCode {
    let Err(error) = run() else {
        return ExitCode::SUCCESS;
    };
    terminal::complain(&format!("opus-apphost: {error:#}"));
    ExitCode::FAILURE
}

fn run() -> anyhow::Result<()> {
    let mode = std::env::args_os().nth(1).unwrap_or_default();
    if mode != "--compile" && mode != "--http" {
        return run_module(terminal::arguments(Args::try_parse(), clap::Error::exit));
    }
    let args = ReleaseArgs::try_parse_from(std::env::args_os().skip(1));
    let args = terminal::arguments(args, clap::Error::exit);
    let dir = PieceDir::new(args.dir);
    let result = if mode == "--compile" {
        http::compile(&dir, &args.manifest, "compiled".as_ref())
    } else {
        serve(dir, args.manifest)
    };
    if let Err(error) = result {
        // The node shows this line to the owner.
        opus_web::log(terminal::line(&format!("{error:#}").replace('\n', " ")));
        std::process::exit(1);
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn serve(dir: PieceDir, manifest: Digest) -> wasmtime::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    http::serve(
        WebReplica::of_process(dir, manifest).await?,
        terminate.recv(),
    )
    .await
}

fn run_module(args: Args) -> anyhow::Result<()> {
    let shown = args.program.display();
    let wasm = file::read(&args.program, MODULE_BYTES_MAX)
        .with_context(|| format!("cannot read {shown}"))?;
    let program = Program::compile(&wasm).map_err(|error| anyhow!("{error:#}"))?;
    let lease = args.lease.map(|lease| HEXLOWER.decode(lease.as_bytes()));
    let options = AttachOptions {
        socket: args.socket,
        app: args.app,
        lease: lease.transpose().context("--lease must be hexadecimal")?,
        slots: args.slots,
        state: args.state,
    };
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build()?;
    let member = runtime.block_on(Member::attach(options))?;
    let (mut ending, clients) = (member.ending(), member.clients());
    let ended = program.run(member);
    runtime.block_on(clients.flush());
    ended.map_err(|error| anyhow!("the program was terminated: {error:#}"))?;
    if *ending.borrow_and_update() {
        return Ok(());
    }
    Err(anyhow!("the program exited unexpectedly"))
}
