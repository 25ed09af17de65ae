//! `opus-apphost PROGRAM`: runs a WebAssembly program as a component of a node.
//! With `--compile` or `--http`, it handles a deployed `wasi:http` component.

use std::{path::PathBuf, process::ExitCode};

use clap::Parser;
use opus_apphost::{http, module};
use opus_content::PieceDir;
use opus_fetch::Digest;
use opus_text::terminal;
use opus_web::WebReplica;
use tokio::signal::unix::{SignalKind, signal};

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
        return module::run();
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
