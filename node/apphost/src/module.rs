//! Runs a module with the imports `hear` and `say`, as `docs/reference/modules.md` describes.
//!
//! Unlike a `wasi:http` component, a module can receive and send frames. The entry point is
//! [`run`].
//!
//! The program sees only its own memory and the six functions of the module `opus` (`guest.rs`).
//! These exchange frames and replies, store state, and write to the log. A program that computes
//! for too long between two host calls is terminated. `member.rs` implements the host side: the
//! attachment to the node, and the clients of a service.
//!
//! Limitations: the budget is CPU time, of which a slow node provides little. Such programs
//! target `wasm32-unknown-unknown`, without WASI.

use std::path::PathBuf;

use anyhow::{Context as _, anyhow};
use clap::Parser;
use data_encoding::HEXLOWER;
use opus_text::{file, terminal};

use self::{
    guest::Program,
    member::{AttachOptions, Member},
};

mod clients;
mod guest;
mod member;
mod world;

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

/// Runs the module that the command line names, until it returns. Invalid arguments end the
/// process.
///
/// Errors: the module is invalid, cannot attach, is terminated, or returns without being asked to.
pub fn run() -> anyhow::Result<()> {
    let args = terminal::arguments(Args::try_parse(), clap::Error::exit);
    let shown = args.program.display();
    let wasm = file::read(&args.program, MODULE_BYTES_MAX)
        .with_context(|| format!("cannot read {shown}"))?;
    let program = Program::compile(&wasm).map_err(|error| anyhow!("{error:#}"))?;

    // A program may be killed during `store`, and its files count towards its disk limit.
    if let Some(folder) = args.state.parent() {
        opus_keys::remove_unfinished(folder);
    }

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
