//! The vote and the log, as openraft needs them. Only the entries of a member that is behind are
//! read from the disk.

use std::{
    fmt::Debug,
    io,
    ops::{Bound, Range, RangeBounds},
    sync::Arc,
};

use openraft::{
    LogState, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use redb::ReadableTable;

use super::{Disk, JournalRecord, LOG, decode, duplicate, io_error};
use crate::{
    environment::lock,
    raft::{Entry, EntryForm, LogId, Types, Vote},
};

/// Bytes of the entries in one message, unless the first is larger. 0.4 s at 5 Mbit/s.
const BATCH_BYTES_MAX: u64 = 256 << 10;

/// The log of one copy. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    disk: Arc<Disk>,
}

impl Log {
    pub(crate) fn new(disk: &Arc<Disk>) -> Self {
        Self {
            disk: Arc::clone(disk),
        }
    }

    /// The size of all entries.
    pub(crate) fn bytes(&self) -> u64 {
        lock(&self.disk.log).bytes()
    }

    pub(crate) fn vote(&self) -> Option<Vote> {
        lock(&self.disk.log).vote.map(Vote::from)
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        lock(&self.disk.log).last.map(LogId::from)
    }

    async fn read(&self, indices: Range<u64>, bytes_max: u64) -> io::Result<Vec<Entry>> {
        let recent = {
            let log = lock(&self.disk.log);
            let is_recent = log.stored(&indices).is_empty();
            is_recent.then(|| within(log.recent(&indices).cloned().map(Ok), bytes_max))
        };
        match recent {
            Some(entries) => entries,
            None => (self.disk.run(move |disk| read(disk, &indices, bytes_max))).await,
        }
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let start = match range.start_bound() {
            Bound::Included(&index) => index,
            Bound::Excluded(&index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(&index) => index.saturating_add(1),
            Bound::Excluded(&index) => index,
            Bound::Unbounded => u64::MAX,
        };
        self.read(start..end, u64::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start..end, BATCH_BYTES_MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.vote())
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let log = lock(&self.disk.log);
        Ok(LogState {
            last_purged_log_id: log.purged.map(LogId::from),
            last_log_id: log.last.map(LogId::from),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        lock(&self.disk.log).record(JournalRecord::Vote((*vote).into()));
        self.disk.run(Disk::sync).await
    }

    /// Returns before the write, so that the followers write meanwhile.
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries = entries.into_iter().map(Into::into).collect();
        lock(&self.disk.log).record(JournalRecord::Entries(entries));

        if self.disk.appends.push(callback) {
            self.disk.spawn(|disk| {
                while let Some(appends) = disk.appends.take() {
                    let result = disk.sync().inspect_err(|error| disk.fail(error));
                    for append in appends {
                        append.io_completed(result.as_ref().map_err(duplicate).copied());
                    }
                }
                Ok(())
            });
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        lock(&self.disk.log).record(JournalRecord::Truncated(last.map(Into::into)));
        Ok(())
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        lock(&self.disk.log).record(JournalRecord::Purged(last.into()));
        Ok(())
    }
}

/// The first entries among `indices`. Blocks.
pub(super) fn read(disk: &Disk, indices: &Range<u64>, bytes_max: u64) -> io::Result<Vec<Entry>> {
    // A checkpoint may move these into the database meanwhile.
    let log = lock(&disk.log);
    let (stored, recent) = (log.stored(indices), log.recent(indices));
    let recent: Vec<_> = recent.cloned().map(Ok).collect();
    drop(log);

    let table = disk.begin_read()?.open_table(LOG).map_err(io_error)?;
    let [start, end] = [stored.start, stored.end.max(stored.start)].map(u64::to_be_bytes);
    let rows = table.range(&start[..]..&end[..]).map_err(io_error)?;
    let stored = rows.map(|stored| {
        let (row, sealed) = stored.map_err(io_error)?;
        decode(row.value(), sealed.value())
    });
    within(stored.chain(recent), bytes_max)
}

/// The first of `entries` that fit into `bytes_max`, and at least one.
fn within(
    entries: impl Iterator<Item = io::Result<EntryForm>>,
    bytes_max: u64,
) -> io::Result<Vec<Entry>> {
    let (mut taken, mut bytes) = (Vec::new(), 0);
    for entry in entries {
        let entry = entry?;
        bytes += u64::from(entry.size());
        if bytes > bytes_max && !taken.is_empty() {
            break;
        }
        taken.push(entry.try_into()?);
    }
    Ok(taken)
}
