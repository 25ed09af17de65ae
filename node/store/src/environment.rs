//! What a node provides to its stores.

use std::{
    fs::File,
    io,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use opus_core::{NodeId, OverlayId};
use redb::{StorageBackend, backends::FileBackend};
use tokio::task::JoinHandle;

use crate::app::StoreId;

/// The network, the disk and the clocks of one node.
pub trait Environment: Send + Sync + 'static {
    /// This node.
    fn me(&self) -> NodeId;

    /// The network's name, which permits include.
    fn network(&self) -> &str;

    /// Time on a clock that never jumps back, and that also runs while the machine sleeps.
    fn now(&self) -> Duration;

    /// Seconds since the Unix epoch, for the expiry of permits.
    fn unix_s(&self) -> u64;

    /// A number that no earlier run has drawn.
    fn random(&self) -> u64;

    /// Sends a request to [`crate::Stores::serve`] at `peer`. Requests on one lane keep the order
    /// of these calls. A link that brings no reply for `patience` counts as broken.
    fn send(
        &self,
        peer: NodeId,
        lane: StoreLane,
        request: Bytes,
        patience: Duration,
    ) -> BoxFuture<'static, Result<Bytes, LinkError>>;

    /// Runs `job` where it may wait for the disk.
    fn run_blocking(&self, job: Box<dyn FnOnce() + Send>);

    /// Errors: why this node takes no store of `owner` with this quota, and the fix.
    fn consent(
        &self,
        overlay: OverlayId,
        owner: [u8; 32],
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<(), String>>;

    /// Lets the file of a group that no spec names yet grow as if it had this quota.
    fn admit_founded(&self, _: StoreId, _bytes_max: u64) {}

    /// Errors: [`io::ErrorKind::QuotaExceeded`] with the fix, if the store's file may not grow.
    fn check_size(&self, store: StoreId) -> io::Result<()>;

    /// Whether the store has a file here. Blocks.
    fn has_file(&self, store: StoreId) -> bool;

    /// Opens the file of a store, or creates it. Blocks.
    fn open_file(&self, store: StoreId) -> io::Result<StoreFile>;

    /// Turns the file of a store into a spare one, which only exports read. Blocks.
    fn set_aside(&self, store: StoreId) -> io::Result<()>;

    /// Deletes the file of a store. Blocks.
    fn delete_file(&self, store: StoreId) -> io::Result<()>;

    /// Opens all files of an application, the last used first. Blocks.
    fn open_spares(&self, overlay: OverlayId) -> Vec<(StoreId, StoreFile)>;

    /// Tells the node's operator of an event.
    fn warn(&self, message: String);
}

/// The open files of a copy.
#[derive(Debug)]
pub struct StoreFile {
    /// The database.
    pub backend: Box<dyn StorageBackend>,
    /// The changes since its last checkpoint.
    pub journal: Box<dyn StorageBackend>,
    /// Changes when the files are copied or restored, if the system can tell.
    pub birth: Option<u64>,
    /// Whether it is a copy that has replaced its original, and so is no backup.
    pub is_moved: bool,
}

impl StoreFile {
    /// Both files are open for reading and writing.
    pub fn of(file: File, journal: File) -> io::Result<Self> {
        let created = file.metadata()?.created().ok();
        let created = created.and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok());

        Ok(Self {
            backend: Box::new(FileBackend::new(file)),
            journal: Box::new(FileBackend::new(journal)),
            birth: created.and_then(|at| at.as_nanos().try_into().ok()),
            is_moved: false,
        })
    }
}

/// The messages to one peer that may wait for each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreLane {
    /// Heartbeats, votes and other small messages, which a live peer answers at once.
    Urgent,
    /// Entries and snapshots.
    Log,
    /// The calls of programs.
    Calls,
}

/// Why a request has no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// The peer has not received the request.
    #[error("it cannot be reached")]
    NotSent,
    /// The peer may have received the request.
    #[error("it does not reply")]
    Lost,
}

/// A task that ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Task(JoinHandle<()>);

impl Task {
    pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(task.boxed()))
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.0.is_finished()
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs `job` off the executor. Errors: those of `job`, and its panic as damaged data.
pub(crate) async fn blocking<T: Send + 'static>(
    env: &dyn Environment,
    job: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, result) = tokio::sync::oneshot::channel();
    env.run_blocking(Box::new(move || drop(sender.send(catching(job)))));
    result.await.map_err(io::Error::other)?
}

/// redb trusts its pages, and may panic at damaged ones.
pub(crate) fn catching<T>(job: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(job));
    let panicked = || io::Error::new(io::ErrorKind::InvalidData, "reading it caused a panic");
    result.unwrap_or_else(|_| Err(panicked()))
}

/// Locks `mutex` even after a panic, which must stop only one store.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
