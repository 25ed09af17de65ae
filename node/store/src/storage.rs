//! The files of one copy: its log, its replicated rows, and what only this host knows.
//!
//! A change takes effect in memory, and is durable once it is appended to the *journal*. A
//! *checkpoint* saves many of them into the database, which writes whole pages.
//!
//! The order of the locks is: the journal's end, `unfinished`, `rows`, a scan, `log`. Only `log` is
//! never held during I/O, and so may be taken on the executor.

use std::{
    fmt, io,
    sync::{
        Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use openraft::storage::IOFlushed;
use opus_core::codec;
use redb::{
    CompactionMode, Database, Durability, ReadTransaction, ReadableDatabase, ReadableTable,
    TableDefinition, WriteTransaction,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::sync::{Notify, oneshot};

use self::{
    batch::Batches,
    checkpoint::Checkpoint,
    journal::{Journal, JournalEnd, JournalRecord, JournalStart},
    layers::{RecentRows, RowLayer, StoredRows},
    scan::Scans,
    tail::{FrozenLog, LogTail},
};
pub(crate) use self::{
    log::Log,
    machine::{Machine, SnapshotRows, Summary},
    opening::Purpose,
    scan::{PAGE_ROWS_MAX, Row, Scan, ScanPage},
    view::{ReadView, export_page, key_of, unpack},
};
use crate::{
    environment::{Environment, blocking, catching, lock},
    raft::{CopyId, Types},
    trust::Doubt,
};

mod apply;
mod backend;
mod batch;
mod checkpoint;
mod journal;
mod layers;
mod log;
mod machine;
mod opening;
mod scan;
pub(crate) mod stopped;
mod tail;
#[cfg(test)]
mod tests;
mod view;

/// Format 1 has no journal, and its summary no digest.
const FORMAT: u32 = 2;
/// redb verifies pages only when it opens a file, so each row has a checksum of its own.
const CHECKSUM_BYTES: usize = 4;

type ShortRead = Box<dyn FnOnce(&Disk) + Send>;
type Table<'a> = redb::Table<'a, &'static [u8], &'static [u8]>;
type Rows = TableDefinition<'static, &'static [u8], &'static [u8]>;

/// See [`crate::key`].
const ROWS: Rows = TableDefinition::new("rows");
/// The part of a snapshot that has arrived.
const INCOMING: Rows = TableDefinition::new("incoming");
/// Entries by their index, big-endian.
const LOG: Rows = TableDefinition::new("log");
const LOCAL: Rows = TableDefinition::new("local");

const IDENTITY_ROW: &[u8] = b"identity";

/// An open file.
pub(crate) struct Disk {
    /// `None` while the node is stopped.
    env: Option<Arc<dyn Environment>>,
    /// `None` once closed.
    database: RwLock<Option<Database>>,
    id: AtomicU64,
    birth: Option<u64>,
    journal: Journal,
    log: Mutex<LogTail>,
    rows: RwLock<RecentRows>,
    /// The checkpoint that has begun. Locked while it is saved.
    unfinished: Mutex<Option<Checkpoint>>,
    /// Lets the log be compacted as often as it is saved, however fast it grows.
    pub(crate) checkpoint_begun: Notify,
    scans: Scans,
    /// Those of a batch share a sync.
    appends: Batches<IOFlushed<Types>>,
    reads: Batches<ShortRead>,
    /// Whether a salvaged file lacks its latest writes.
    pub(crate) is_partial: bool,
    /// Each checkpoint stores it.
    doubt: Mutex<Option<Doubt>>,
    /// The first error of the file. redb accepts no commit after one.
    failure: Mutex<Option<io::Error>>,
}

#[derive(Serialize, Deserialize)]
struct Identity {
    format: u32,
    id: CopyId,
    birth: Option<u64>,
    /// The number of the last checkpoint. The journal's records count on from it.
    syncs: u64,
    /// The side of the journal that has them.
    #[serde(default)]
    is_odd: bool,
    #[serde(default)]
    doubt: Option<Doubt>,
}

impl Disk {
    pub(crate) fn id(&self) -> CopyId {
        self.id.load(Ordering::Relaxed)
    }

    pub(crate) fn doubt(&self) -> Option<Doubt> {
        *lock(&self.doubt)
    }

    /// Grows with each change that the disk has confirmed, in the life of the file.
    pub(crate) fn syncs(&self) -> u64 {
        self.journal.synced()
    }

    pub(crate) fn failure(&self) -> Option<io::Error> {
        lock(&self.failure).as_ref().map(duplicate)
    }

    /// Blocks.
    pub(crate) fn summary(&self) -> Summary {
        self.rows().summary.clone()
    }

    /// Stops the copy.
    pub(crate) fn fail(&self, error: &io::Error) {
        lock(&self.failure).get_or_insert_with(|| duplicate(error));
    }

    /// Makes all changes so far durable.
    pub(crate) async fn flush(self: &Arc<Self>) -> io::Result<()> {
        if lock(&self.log).unwritten.is_empty() && self.syncs() >= self.journal.written() {
            return Ok(());
        }
        self.run(Self::sync).await
    }

    /// Releases the file, even while tasks still hold this. Blocks.
    pub(crate) fn close(&self) {
        // No change may reach the journal once another run can open it.
        self.journal.lock().is_broken = true;
        let database = self.database.write();
        database.unwrap_or_else(PoisonError::into_inner).take();
    }

    pub(crate) fn is_closed(&self) -> bool {
        let database = self.database.try_read();
        database.is_ok_and(|database| database.is_none())
    }

    /// Returns the file's free pages to the system. Blocks. Errors: a [`ReadView`] exists.
    pub(crate) fn shrink(&self) -> io::Result<()> {
        let database = self.database.write();
        let mut database = database.unwrap_or_else(PoisonError::into_inner);

        let compacted = database
            .as_mut()
            .ok_or_else(closed)?
            .compact(CompactionMode::Balanced);
        compacted.map(drop).map_err(io_error)
    }

    /// Runs `job` off the executor. Its error stops the copy.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        job: impl FnOnce(&Arc<Self>) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let disk = Arc::clone(self);
        let env = self.env.as_deref().ok_or_else(closed)?;
        let result = blocking(env, move || job(&disk)).await;
        result.inspect_err(|error| self.fail(error))
    }

    /// Like [`Self::run`], for a job that is too short to need a thread of its own.
    pub(crate) async fn read<T: Send + 'static>(
        self: &Arc<Self>,
        job: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, result) = oneshot::channel();
        let read = |disk: &Self| drop(sender.send(catching(|| job(disk))));
        if self.reads.push(Box::new(read)) {
            self.spawn(|disk| {
                let reads = std::iter::from_fn(|| disk.reads.take()).flatten();
                reads.for_each(|read| read(disk));
                Ok(())
            });
        }
        let result = result.await.map_err(io::Error::other)?;
        result.inspect_err(|error| self.fail(error))
    }

    /// Like [`Self::run`], for a job that nobody awaits.
    fn spawn(self: &Arc<Self>, job: impl FnOnce(&Arc<Self>) -> io::Result<()> + Send + 'static) {
        let disk = Arc::clone(self);
        let job = move || catching(|| job(&disk)).unwrap_or_else(|error| disk.fail(&error));
        if let Some(env) = &self.env {
            env.run_blocking(Box::new(job));
        }
    }

    fn rows(&self) -> RwLockReadGuard<'_, RecentRows> {
        self.rows.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn rows_mut(&self) -> RwLockWriteGuard<'_, RecentRows> {
        self.rows.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin_read(&self) -> io::Result<ReadTransaction> {
        self.with_database(|database| database.begin_read().map_err(io_error))
    }

    /// Commits past the journal, and so is durable only with the next checkpoint.
    fn change(&self, change: impl FnOnce(&WriteTransaction) -> io::Result<()>) -> io::Result<()> {
        self.with_database(|database| {
            let mut writing = database.begin_write().map_err(io_error)?;
            writing.set_durability(Durability::None).map_err(io_error)?;
            change(&writing)?;
            writing.commit().map_err(io_error)
        })
    }

    fn with_database<T>(&self, job: impl FnOnce(&Database) -> io::Result<T>) -> io::Result<T> {
        let database = self.database.read().unwrap_or_else(PoisonError::into_inner);
        job(database.as_ref().ok_or_else(closed)?)
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the file of copy {:x}", self.id())
    }
}

/// Whether the file's bytes are wrong, so that opening it again cannot help.
pub fn is_damage(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, UnexpectedEof};
    matches!(error.kind(), InvalidData | UnexpectedEof)
}

pub(crate) fn damaged(cause: impl fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause.to_string())
}

fn newer_release() -> io::Error {
    io::Error::other("a newer release wrote it; upgrade this node")
}

fn closed() -> io::Error {
    io::Error::other("the file is closed")
}

fn duplicate(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "redb's errors are non-exhaustive"
)]
fn io_error(error: impl Into<redb::Error>) -> io::Error {
    match error.into() {
        redb::Error::Io(error) => error,
        redb::Error::Corrupted(cause) => damaged(cause),
        redb::Error::DatabaseAlreadyOpen => {
            io::Error::new(io::ErrorKind::ResourceBusy, "its file is in use")
        }
        other => io::Error::other(other.to_string()),
    }
}

fn checksum(row: &[u8], value: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut sum = [0; CHECKSUM_BYTES];
    let mut hasher = blake3::Hasher::new();
    hasher
        .update(row)
        .update(value)
        .finalize_xof()
        .fill(&mut sum);
    sum
}

/// Appends the checksum to the value of `row`.
fn seal(row: &[u8], mut value: Vec<u8>) -> Vec<u8> {
    let sum = checksum(row, &value);
    value.extend(sum);
    value
}

fn unseal<'a>(row: &[u8], sealed: &'a [u8]) -> io::Result<&'a [u8]> {
    match sealed.split_last_chunk() {
        Some((value, sum)) if *sum == checksum(row, value) => Ok(value),
        Some(_) | None => Err(damaged("a row fails its checksum")),
    }
}

fn decode<T: DeserializeOwned>(row: &[u8], sealed: &[u8]) -> io::Result<T> {
    // The checksum holds, so the row is as it was written.
    cbor4ii::serde::from_slice(unseal(row, sealed)?).map_err(|_| newer_release())
}

fn get<T: DeserializeOwned>(
    table: &impl ReadableTable<&'static [u8], &'static [u8]>,
    row: &[u8],
) -> io::Result<Option<T>> {
    let sealed = table.get(row).map_err(io_error)?;
    sealed.map(|sealed| decode(row, sealed.value())).transpose()
}

fn put(table: &mut Table<'_>, row: &[u8], value: &impl Serialize) -> io::Result<()> {
    let sealed = seal(row, codec::encode(value));
    table.insert(row, &sealed[..]).map(drop).map_err(io_error)
}
