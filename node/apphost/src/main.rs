//! `opus-apphost PROGRAM`: runs a WebAssembly program as a component of a node.

use std::path::PathBuf;

use anyhow::{Context as _, anyhow};
use clap::Parser;
use data_encoding::HEXLOWER;
use opus_apphost::{
    guest::Program,
    member::{AttachOptions, Member},
};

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

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let shown = args.program.display();
    let wasm = std::fs::read(&args.program).with_context(|| format!("cannot read {shown}"))?;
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
