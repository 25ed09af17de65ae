//! The node's ledger on disk: signed, crash-safe records of the earnings of its leases.
//!
//! A dedicated thread writes the file, so a slow disk cannot block the node's loop. The loop
//! submits each epoch's usage with [`Ledger::append`]. [`Ledger::ended`] announces the epoch once
//! it is on disk. The agent of the node's cell then signs it, and [`Ledger::seal`] stores the
//! signature. On a full disk, records wait in memory and `doctor` reports the problem.
//!
//! [`opus_market::ledger`] defines the records and their rules.

mod format;
mod open;
#[cfg(test)]
mod tests;
mod usage;
mod writer;

use std::{sync::PoisonError, thread};

use opus_config::state::StateDir;
use opus_market::ledger::{Head, LeaseUsage, Seal, Signer};
use tokio::sync::{mpsc, oneshot, watch};

use self::writer::{WriteFailure, Writer};

pub use self::{
    open::OpenReport,
    usage::{By, Filter, ROWS_MAX, UsageRow},
};

/// Maximum queued jobs. Overflow: [`Ledger::append`] fails. With one append per epoch, this covers
/// a disk stall of ten minutes.
const JOBS_MAX: usize = 64;

/// Handle to the ledger of a running node. Cheap to clone; the thread ends with the last handle.
#[derive(Clone, Debug)]
pub struct Ledger {
    jobs: mpsc::Sender<Job>,
    ended: watch::Receiver<Option<Ended>>,
    failure: WriteFailure,
}

/// An epoch whose entries are on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ended {
    /// The epoch.
    pub epoch: u64,
    /// Head of the hash chain, for the agent to sign.
    pub head: Head,
}

/// The disk has stalled, or the node is stopping. The job was not recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the ledger is not accepting records: its disk does not respond")]
pub struct Busy;

enum Job {
    Append(u64, Vec<LeaseUsage>),
    Seal(Seal),
    Usage(Filter, oneshot::Sender<Vec<UsageRow>>),
    Flush(oneshot::Sender<Option<String>>),
}

impl Ledger {
    /// Opens the ledger of the node with this ed25519 `secret`, and reports any problem with the
    /// file. Never fails: if the file is unreadable, it is left untouched and usage is counted in
    /// memory.
    pub fn open(dir: &StateDir, secret: &[u8; 32], network: &str) -> (Self, Option<OpenReport>) {
        let (writer, report) = open::open(dir, Signer::new(secret, network));
        let failure = writer.failure();
        let (jobs, work) = mpsc::channel(JOBS_MAX);
        let (ended_sender, ended) = watch::channel(None);
        let thread = thread::Builder::new().name("ledger".to_owned());
        let started = thread.spawn(move || run(writer, work, &ended_sender));
        if let Err(error) = started {
            // All later calls fail, because the receiver is dropped.
            tracing::error!(%error, "failed to start the ledger thread; usage is not recorded");
        }
        let ledger = Self {
            jobs,
            ended,
            failure,
        };
        (ledger, report)
    }

    /// Charges the usage of an epoch. Pass all of it at once, since a sealed epoch accepts no more.
    /// Never blocks.
    ///
    /// Errors: [`Busy`].
    pub fn append(&self, epoch: u64, used: Vec<LeaseUsage>) -> Result<(), Busy> {
        let job = Job::Append(epoch, used);
        self.jobs.try_send(job).map_err(|_| Busy)
    }

    /// Stores the agent's seal. A seal is dropped if the chain has advanced meanwhile; the next one
    /// covers the same records. Never blocks.
    ///
    /// Errors: [`Busy`].
    pub fn seal(&self, seal: Seal) -> Result<(), Busy> {
        self.jobs.try_send(Job::Seal(seal)).map_err(|_| Busy)
    }

    /// Watches the last epoch that is on disk.
    pub fn ended(&self) -> watch::Receiver<Option<Ended>> {
        self.ended.clone()
    }

    /// Returns usage and charges: the newest [`ROWS_MAX`] rows at most.
    ///
    /// Errors: [`Busy`], if the thread has ended.
    pub async fn usage(&self, filter: Filter) -> Result<Vec<UsageRow>, Busy> {
        let (reply, rows) = oneshot::channel();
        let asked = self.jobs.send(Job::Usage(filter, reply)).await;
        asked.map_err(|_| Busy)?;
        rows.await.map_err(|_| Busy)
    }

    /// Waits until all submitted records are on disk. Returns the cause if writing fails.
    pub async fn flush(&self) -> Option<String> {
        let (reply, done) = oneshot::channel();
        let asked = self.jobs.send(Job::Flush(reply)).await;
        let failure = match asked {
            Ok(()) => done.await.ok(),
            Err(_) => None,
        };
        failure.unwrap_or_else(|| Some(Busy.to_string()))
    }

    /// Why the newest records are not on disk; `None` if they are.
    pub fn write_failure(&self) -> Option<String> {
        read_failure(&self.failure)
    }
}

fn read_failure(failure: &WriteFailure) -> Option<String> {
    let failure = failure.lock().unwrap_or_else(PoisonError::into_inner);
    failure.clone()
}

/// Runs jobs until the last handle is dropped.
fn run(mut writer: Writer, mut work: mpsc::Receiver<Job>, ended: &watch::Sender<Option<Ended>>) {
    while let Some(job) = work.blocking_recv() {
        match job {
            Job::Append(epoch, used) => {
                writer.charge(&used);
                if writer.flush() {
                    let head = writer.head();
                    ended.send_replace(Some(Ended { epoch, head }));
                }
            }
            Job::Seal(seal) => {
                writer.seal(seal);
                writer.flush();
            }
            // The caller may be gone.
            Job::Usage(filter, reply) => drop(reply.send(writer.usage(&filter))),
            Job::Flush(reply) => {
                writer.flush();
                drop(reply.send(read_failure(&writer.failure())));
            }
        }
    }
}
