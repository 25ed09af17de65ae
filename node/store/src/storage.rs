//! The files of one copy: its log, its replicated rows, and what only this host knows.
//!
//! All share one redb database, whose commits stay in memory until a *checkpoint*. That writes and
//! syncs whole pages, so it is rare: a vote, a compaction, or a full journal. In between, an entry
//! is durable once it is appended to the journal.

use std::{
    fmt, io,
    sync::{
        Arc, Mutex, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
};

use opus_core::codec;
use redb::{
    CompactionMode, Database, Durability, ReadTransaction, ReadableDatabase, ReadableTable,
    TableDefinition, WriteTransaction,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use self::{
    journal::{Journal, JournalEnd, JournalRecord},
    scan::Scans,
};
pub(crate) use self::{
    log::Log,
    machine::{Machine, SnapshotRows, Summary},
    scan::{PAGE_ROWS_MAX, Row, Scan, ScanPage},
    view::{ReadView, export_page, key_of, unpack},
};
use crate::{
    environment::{Environment, StoreFile, blocking, lock},
    raft::CopyId,
    trust::Doubt,
};

mod backend;
mod journal;
mod log;
mod machine;
mod scan;
pub(crate) mod stopped;
#[cfg(test)]
mod tests;
mod view;

/// Format 1 has no journal, and its summary no digest.
const FORMAT: u32 = 2;
/// Half of it holds changed pages until a checkpoint. The system's cache holds the rest.
const CACHE_BYTES: usize = 16 << 20;
/// A doubted copy skips so many syncs, so that its peers take it for newer than its earlier file.
const SYNCS_SKIPPED: u64 = 1 << 32;
/// redb verifies pages only when it opens a file, so each row has a checksum of its own.
const CHECKSUM_BYTES: usize = 4;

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
    scans: Scans,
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
    #[serde(default)]
    doubt: Option<Doubt>,
}

/// Why a file is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Serve,
    /// The file stays as it is.
    Export,
    /// The same without verifying it, for what is left of a damaged one.
    Salvage,
}

/// How a change becomes durable.
enum Commit {
    /// By a checkpoint, before the call returns.
    Synced,
    /// By this record, at the journal's next sync.
    Journaled(JournalRecord),
}

impl Disk {
    /// Verifies all of `file`, or begins an empty one. Blocks. Errors: see [`is_damage`].
    pub(crate) fn open(env: Arc<dyn Environment>, file: StoreFile) -> io::Result<Arc<Self>> {
        Self::open_as(env.random(), Some(env), file, Purpose::Serve)
    }

    pub(crate) fn open_as(
        new_id: CopyId,
        env: Option<Arc<dyn Environment>>,
        file: StoreFile,
        purpose: Purpose,
    ) -> io::Result<Arc<Self>> {
        let backend = |file| match purpose {
            Purpose::Serve => Ok(backend::Boxed::new(file)),
            Purpose::Export | Purpose::Salvage => {
                backend::Boxed::unchanging(file).map_err(io_error)
            }
        };
        let database = Database::builder()
            .set_cache_size(CACHE_BYTES)
            .set_check_integrity_on_open(purpose != Purpose::Salvage)
            .create_with_backend(backend(file.backend)?)
            .map_err(io_error)?;

        let reading = database.begin_read().map_err(io_error)?;
        let stored: Option<Identity> = match reading.open_table(LOCAL) {
            Err(redb::TableError::TableDoesNotExist(_)) => None,
            local => get(&local.map_err(io_error)?, IDENTITY_ROW)?,
        };
        drop(reading);
        if stored.as_ref().is_some_and(|stored| stored.format > FORMAT) {
            return Err(newer_release());
        }

        let is_new = stored.is_none();
        let identity = stored.unwrap_or(Identity {
            format: FORMAT,
            id: new_id,
            birth: file.birth,
            syncs: 0,
            doubt: None,
        });
        let is_copied = !file.is_moved && file.birth.is_some() && identity.birth != file.birth;
        let doubt = identity.doubt.or(is_copied.then_some(Doubt::Restored));
        let is_old = identity.format < FORMAT;
        let journal = Box::new(backend(file.journal)?);
        let (journal, records) =
            Journal::open(journal, identity.id, identity.syncs, is_new || is_old)?;
        if journal.is_damaged && purpose != Purpose::Salvage {
            return Err(damaged("its journal lacks writes"));
        }
        let disk = Self {
            env,
            database: RwLock::new(Some(database)),
            id: identity.id.into(),
            birth: file.birth,
            journal,
            scans: Scans::default(),
            doubt: Mutex::new(doubt),
            failure: Mutex::default(),
        };

        disk.change(|writing| {
            if is_old {
                machine::add_digest(writing)?;
            }
            if doubt.is_some() {
                log::withdraw_lead(writing)?;
            }
            machine::replay(writing, records)
        })?;
        disk.journal.lock().is_due = is_old || is_copied;
        if is_new || file.is_moved {
            disk.transact(Commit::Synced, |_| Ok(()))?;
        }
        Ok(Arc::new(disk))
    }

    pub(crate) fn id(&self) -> CopyId {
        self.id.load(Ordering::Relaxed)
    }

    /// Makes this the oldest backup of the copy `id`. Blocks.
    pub(crate) fn succeed(&self, id: CopyId) -> io::Result<()> {
        let mut end = self.journal.lock();
        self.id.store(id, Ordering::Relaxed);
        self.doubt_at(&mut end, Some(Doubt::Restored), 0)
    }

    pub(crate) fn doubt(&self) -> Option<Doubt> {
        *lock(&self.doubt)
    }

    /// Stores `doubt`. `seen`: the most syncs that a peer has seen of this copy. Blocks.
    pub(crate) fn set_doubt(&self, doubt: Option<Doubt>, seen: u64) -> io::Result<()> {
        self.doubt_at(&mut self.journal.lock(), doubt, seen)
    }

    fn doubt_at(&self, end: &mut JournalEnd, doubt: Option<Doubt>, seen: u64) -> io::Result<()> {
        *lock(&self.doubt) = doubt;
        let number = self.journal.next_number().max(seen);
        self.checkpoint(end, number.saturating_add(SYNCS_SKIPPED), |_| Ok(()))
    }

    /// Grows with each change that the disk has confirmed, in the life of the file.
    pub(crate) fn syncs(&self) -> u64 {
        self.journal.synced()
    }

    pub(crate) fn failure(&self) -> Option<io::Error> {
        lock(&self.failure).as_ref().map(duplicate)
    }

    /// Whether a salvaged file lacks its latest writes.
    pub(crate) const fn is_partial(&self) -> bool {
        self.journal.is_damaged
    }

    /// Empties the journal. Damage then costs single values, instead of all later writes.
    pub(crate) async fn settle(self: &Arc<Self>) -> io::Result<()> {
        self.run(|disk| disk.transact(Commit::Synced, |_| Ok(())))
            .await
    }

    /// Stops the copy.
    pub(crate) fn fail(&self, error: &io::Error) {
        lock(&self.failure).get_or_insert_with(|| duplicate(error));
    }

    /// Makes all changes so far durable.
    pub(crate) async fn flush(self: &Arc<Self>) -> io::Result<()> {
        if self.journal.is_synced() {
            return Ok(());
        }
        self.run(|disk| disk.journal.sync()).await
    }

    /// Releases the file, even while tasks still hold this. Blocks.
    pub(crate) fn close(&self) {
        // No change may reach the journal once another run can open it.
        let _end = self.journal.lock();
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

    fn begin_read(&self) -> io::Result<ReadTransaction> {
        self.with_database(|database| database.begin_read().map_err(io_error))
    }

    fn transact<T>(
        &self,
        commit: Commit,
        change: impl FnOnce(&WriteTransaction) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut end = self.journal.lock();
        let Commit::Journaled(record) = commit else {
            return self.checkpoint(&mut end, self.journal.next_number(), change);
        };

        let result = self.change(change)?;
        // After a failed record, a later one would leave a hole.
        let appended = self.journal.append(&mut end, &record);
        if !appended.inspect_err(|_| end.is_due = true)? {
            self.checkpoint(&mut end, self.journal.next_number(), |_| Ok(()))?;
        }
        Ok(result)
    }

    /// Commits in memory.
    fn change<T>(&self, change: impl FnOnce(&WriteTransaction) -> io::Result<T>) -> io::Result<T> {
        self.with_database(|database| {
            let mut writing = database.begin_write().map_err(io_error)?;
            writing.set_durability(Durability::None).map_err(io_error)?;
            let result = change(&writing)?;
            writing.commit().map(|()| result).map_err(io_error)
        })
    }

    fn checkpoint<T>(
        &self,
        end: &mut JournalEnd,
        number: u64,
        change: impl FnOnce(&WriteTransaction) -> io::Result<T>,
    ) -> io::Result<T> {
        let identity = Identity {
            format: FORMAT,
            id: self.id(),
            birth: self.birth,
            syncs: number,
            doubt: self.doubt(),
        };
        let result = self.with_database(|database| {
            let mut writing = database.begin_write().map_err(io_error)?;
            // Otherwise redb would take later damage for a torn commit, and go back to the previous
            // one. Nor could it open a damaged file for an export.
            writing.set_quick_repair(true);
            let result = change(&writing)?;
            put(
                &mut writing.open_table(LOCAL).map_err(io_error)?,
                IDENTITY_ROW,
                &identity,
            )?;
            writing.commit().map(|()| result).map_err(io_error)
        })?;

        self.journal.restart(end, self.id(), number);
        Ok(result)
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

/// Returns the size of the stored value.
fn put(
    table: &mut redb::Table<'_, &'static [u8], &'static [u8]>,
    row: &[u8],
    value: &impl Serialize,
) -> io::Result<usize> {
    let sealed = seal(row, codec::encode(value));
    table.insert(row, &sealed[..]).map_err(io_error)?;
    Ok(sealed.len())
}
