//! Runs asynchronous subcommands.

use super::exit::{Exit, Failure};

/// Runs the future of a subcommand on the current thread.
pub(super) fn blocking<T>(command: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build().map_err(|error| {
        Failure::new(Exit::Failed, format!("cannot start the runtime: {error}"))
    })?;
    let done = runtime.block_on(async {
        tokio::select! {
            done = command => done,
            _ = tokio::signal::ctrl_c() => Err(Failure::new(Exit::Failed, "interrupted")),
        }
    });
    // A blocked read of standard input must not delay the exit.
    runtime.shutdown_background();
    done
}
