//! Starts and stops component processes.
//!
//! The kernel kills a component when the thread that spawned it exits, so none outlives a killed
//! node. Runtime threads can exit at any time, so a dedicated thread spawns all components.

use std::{io, time::Duration};

use opus_ipc::serve::Barred;
use tokio::{
    process::{Child, Command},
    runtime::Handle,
    sync::{mpsc, oneshot},
};

/// Maximum queued spawn requests. Overflow: the caller waits.
const REQUESTS_MAX: usize = 16;

/// Grace period between SIGTERM and SIGKILL.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// A command to spawn, and the channel for the result.
type SpawnRequest = (Command, oneshot::Sender<io::Result<(Child, BarGuard)>>);

/// Handle to the thread that spawns components.
#[derive(Clone, Debug)]
pub(super) struct Spawner(mpsc::Sender<SpawnRequest>);

/// Keeps a process barred from the node's main socket until dropped.
pub(super) struct BarGuard(Barred, Option<i32>);

impl Drop for BarGuard {
    fn drop(&mut self) {
        self.1.inspect(|&pid| self.0.end(pid));
    }
}

impl Spawner {
    /// Starts the thread. Each process is added to `barred` before it can connect to the node.
    pub(super) fn start(barred: Barred) -> io::Result<Self> {
        let (requests, mut queue) = mpsc::channel::<SpawnRequest>(REQUESTS_MAX);
        let runtime = Handle::current();
        let thread = std::thread::Builder::new().name("opus-components".to_owned());
        thread.spawn(move || {
            while let Some((mut command, reply)) = queue.blocking_recv() {
                let _runtime = runtime.enter();
                let child = barred.start(|| {
                    let child = command.spawn()?;
                    let pid = pid(&child);
                    Ok((pid, (child, BarGuard(barred.clone(), pid))))
                });
                // If the caller is gone, dropping the child kills it.
                drop(reply.send(child));
            }
        })?;
        Ok(Self(requests))
    }

    /// Starts a process.
    pub(super) async fn spawn(&self, command: Command) -> io::Result<(Child, BarGuard)> {
        let gone = || io::Error::other("the thread that spawns components has exited");
        let (reply, answer) = oneshot::channel();
        let sent = self.0.send((command, reply)).await;
        sent.map_err(|_| gone())?;
        answer.await.map_err(|_| gone())?
    }
}

/// Sends SIGTERM, and kills the process after the grace period.
pub(super) async fn end(child: &mut Child) {
    if let Some(pid) = pid(child)
        && let Err(error) = crate::sys::terminate(pid)
    {
        tracing::debug!(%error, "component exited before SIGTERM");
    }
    if tokio::time::timeout(GRACE_PERIOD, child.wait())
        .await
        .is_err()
    {
        kill(child).await;
    }
}

/// Kills a process and waits for it to exit.
pub(super) async fn kill(child: &mut Child) {
    // Killing a process that has exited would fail.
    if child.id().is_some()
        && let Err(error) = child.kill().await
    {
        tracing::warn!(%error, "failed to kill a component");
    }
}

/// The process id, until the process has been reaped.
pub(super) fn pid(child: &Child) -> Option<i32> {
    child.id().and_then(|id| i32::try_from(id).ok())
}

#[cfg(test)]
mod tests {
    use std::{os::unix::process::ExitStatusExt as _, process::Stdio};

    use tokio::io::{AsyncBufReadExt as _, BufReader};

    use super::*;
    use crate::sys::Signal;

    /// Stops a shell that runs `first` and then loops. Returns the signal that ended it.
    async fn ends(first: &str) -> Option<i32> {
        let spawner = Spawner::start(Barred::default()).unwrap();
        let mut command = Command::new("/bin/sh");
        command
            .args(["-c", &format!("{first}; echo on; while :; do :; done")])
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        let (mut child, _bar) = spawner.spawn(command).await.unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        output.read_line(&mut String::new()).await.unwrap();
        end(&mut child).await;
        child.wait().await.unwrap().signal()
    }

    #[tokio::test]
    async fn sigterm_stops_a_process() {
        assert_eq!(ends(":").await, Some(Signal::TERM.as_raw()));
    }

    #[tokio::test(start_paused = true)]
    async fn kills_a_process_that_ignores_sigterm() {
        assert_eq!(ends("trap '' TERM").await, Some(Signal::KILL.as_raw()));
    }
}
