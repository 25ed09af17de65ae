//! Runs a lab on the real clock or in virtual time.

use std::io;

/// Runs `task` to its end in real time, on all cores.
///
/// Errors: the error of `task`, or the runtime cannot start.
pub fn run_live<T, E: From<io::Error>>(task: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    let result = runtime.block_on(task);
    // Nodes may hold tasks that never end.
    runtime.shutdown_background();
    result
}

/// Like [`run_live`], but in virtual time, on one core.
pub fn run_paused<T, E: From<io::Error>>(task: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build()?;
    runtime.block_on(task)
}
