//! The command line, the log, and the signals that stop a command.

use std::{io, process::ExitCode, time::Duration};

use clap::{Parser, Subcommand};
use opus_text::terminal;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::{EnvFilter, field::MakeExt, filter::LevelFilter, fmt::format::debug_fn};

use crate::{
    admit,
    failure::Failure,
    node,
    programme::{Cue, parse_text},
    relay,
    start::{self, control},
    status,
};

/// Time for a command to finish after a signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Distributes a live HLS stream to viewers through volunteers' relays
#[derive(Debug, Parser)]
#[command(name = "opus-live", version)]
struct Cli {
    /// Socket of the node [default: the user's node, else the system's]
    #[arg(long, global = true, env = "OPUS_SOCKET", value_name = "PATH")]
    socket: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Send an encoder's stream to the relays, or stand by while another source does
    Start(start::Args),
    /// Show viewers the title of the current talk
    Title {
        #[command(flatten)]
        event: control::Args,
        /// The title; "" removes it
        #[arg(value_parser = parse_text)]
        text: String,
    },
    /// Show viewers a break instead of the picture; the encoder may stop meanwhile
    Break {
        #[command(flatten)]
        event: control::Args,
        /// A text such as "Back at 14:00"
        #[arg(value_parser = parse_text)]
        text: Option<String>,
    },
    /// End a break
    Resume(control::Args),
    /// End an event, even if its encoder still runs or its source is gone
    End(control::Args),
    /// Print the permit of a volunteer for an event that was started with --closed
    Admit(admit::Args),
    /// Serve an event to viewers
    Relay(Box<relay::Args>),
    /// Show the source, the relays and the viewers of an event
    Status(status::Args),
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    let cli = terminal::arguments(Cli::try_parse(), clap::Error::exit);
    start_log();
    match run(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            terminal::complain(&format!("opus-live: {failure}"));
            failure.exit.into()
        }
    }
}

/// Logs to standard error, at the levels of `RUST_LOG`.
fn start_log() {
    let filter = EnvFilter::builder().with_default_directive(LevelFilter::INFO.into());
    let fields = debug_fn(|to, field, value| terminal::log_field(to, field.name(), value));
    tracing_subscriber::fmt()
        .fmt_fields(fields.delimited(" "))
        .with_env_filter(filter.from_env_lossy())
        .with_writer(io::stderr)
        .with_ansi(false)
        .with_target(false)
        .log_internal_errors(false)
        .init();
}

fn run(cli: Cli) -> Result<(), Failure> {
    let runtime = tokio::runtime::Runtime::new()
        .map_err(|error| Failure::failed(format!("cannot start the runtime: {error}")))?;
    let done = runtime.block_on(async {
        let stop = CancellationToken::new();
        tokio::select! {
            biased;
            stopped = watch_signals(&stop) => stopped,
            done = dispatch(cli, &stop) => done,
        }
    });
    // A blocked read of a file must not delay the exit.
    runtime.shutdown_background();
    done
}

async fn dispatch(cli: Cli, stop: &CancellationToken) -> Result<(), Failure> {
    let socket = cli.socket.filter(|socket| !socket.is_empty());
    let client = until_stopped(stop, node::connect(socket)).await?;
    if matches!(cli.command, Command::Start(_) | Command::Relay(_)) {
        tokio::spawn(node::report_limits(client.clone()));
    }
    let give = |event, cue| until_stopped(stop, Box::pin(control::run(event, cue, client.clone())));
    match cli.command {
        Command::Start(args) => {
            let ended = stop.run_until_cancelled(Box::pin(start::run(args, client)));
            ended.await.unwrap_or(Ok(()))
        }
        Command::Title { event, text } => {
            give(event, Cue::Title(Some(text).filter(|it| !it.is_empty()))).await
        }
        Command::Break { event, text } => {
            give(event, Cue::Break(Some(text.unwrap_or_default()))).await
        }
        Command::Resume(event) => give(event, Cue::Break(None)).await,
        Command::End(event) => give(event, Cue::End).await,
        Command::Admit(args) => until_stopped(stop, admit::run(args, client)).await,
        Command::Relay(args) => Box::pin(relay::run(*args, client, stop.clone())).await,
        Command::Status(args) => until_stopped(stop, status::run(args, client)).await,
    }
}

/// Runs work that has a result, so that a signal makes it fail.
async fn until_stopped<T>(
    stop: &CancellationToken,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let done = stop.run_until_cancelled(work).await;
    done.unwrap_or_else(|| Err(Failure::failed("interrupted")))
}

/// Cancels `stop` at SIGINT or SIGTERM. Returns at a second signal, or after [`STOP_TIMEOUT`].
async fn watch_signals(stop: &CancellationToken) -> Result<(), Failure> {
    let catch = |kind| {
        signal(kind).map_err(|error| Failure::failed(format!("cannot catch signals: {error}")))
    };
    let mut interrupt = catch(SignalKind::interrupt())?;
    let mut terminate = catch(SignalKind::terminate())?;
    let mut next = async || {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    };
    next().await;
    stop.cancel();
    drop(timeout(STOP_TIMEOUT, next()).await);
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn options_are_consistent() {
        Cli::command().debug_assert();
    }
}
