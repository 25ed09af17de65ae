//! The vote and the log, as openraft needs them.

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use openraft::{
    LogState, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use redb::{ReadableTable, ReadableTableMetadata, WriteTransaction};

use super::{Commit, Disk, JournalRecord, LOCAL, LOG, decode, get, io_error, put};
use crate::raft::{Entry, EntryForm, LogId, LogIdForm, Types, Vote, VoteForm};

/// Bytes of the entries in one message, unless the first is larger. 0.4 s at 5 Mbit/s.
const BATCH_BYTES_MAX: usize = 256 << 10;

const VOTE_ROW: &[u8] = b"vote";
pub(super) const PURGED_ROW: &[u8] = b"purged";

/// The log of one copy. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    disk: Arc<Disk>,
    bytes: Arc<AtomicU64>,
}

impl Log {
    pub(crate) async fn open(disk: &Arc<Disk>) -> io::Result<Self> {
        let bytes = disk.run(|disk| {
            let log = disk.begin_read()?.open_table(LOG).map_err(io_error)?;
            Ok(log.stats().map_err(io_error)?.stored_bytes())
        });

        Ok(Self {
            bytes: Arc::new(bytes.await?.into()),
            disk: Arc::clone(disk),
        })
    }

    /// The size of all entries.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    async fn read(&self, range: impl RangeBounds<u64>, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let start = range.start_bound().map(|index| index.to_be_bytes());
        let end = range.end_bound().map(|index| index.to_be_bytes());

        let entries = self.disk.run(move |disk| {
            let log = disk.begin_read()?.open_table(LOG).map_err(io_error)?;
            let mut entries = Vec::new();
            let mut bytes = 0;

            for stored in log.range((slice(&start), slice(&end))).map_err(io_error)? {
                let (row, sealed) = stored.map_err(io_error)?;
                bytes += sealed.value().len();
                if bytes > bytes_max && !entries.is_empty() {
                    break;
                }
                entries.push(decode::<EntryForm>(row.value(), sealed.value())?.try_into()?);
            }
            Ok(entries)
        });
        entries.await
    }

    /// Removes the entries in `range`, and records `purged`.
    async fn remove(
        &self,
        range: (Bound<u64>, Bound<u64>),
        purged: Option<LogId>,
    ) -> io::Result<()> {
        let (start, end) = (range.0.map(u64::to_be_bytes), range.1.map(u64::to_be_bytes));
        let remove = move |writing: &WriteTransaction| {
            let mut bytes = 0;
            let mut log = writing.open_table(LOG).map_err(io_error)?;
            let removed = log.retain_in((slice(&start), slice(&end)), |row, sealed| {
                bytes += (row.len() + sealed.len()) as u64;
                false
            });
            removed.map_err(io_error)?;

            if let Some(purged) = purged {
                let mut local = writing.open_table(LOCAL).map_err(io_error)?;
                put(&mut local, PURGED_ROW, &LogIdForm::from(purged))?;
            }
            Ok(bytes)
        };

        let bytes = self
            .disk
            .run(move |disk| disk.transact(Commit::Synced, remove));
        let bytes = bytes.await?;
        self.bytes
            .fetch_sub(bytes.min(self.bytes()), Ordering::Relaxed);
        Ok(())
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        self.read(range, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start..end, BATCH_BYTES_MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        let vote = self.disk.run(|disk| {
            let local = disk.begin_read()?.open_table(LOCAL).map_err(io_error)?;
            get::<VoteForm>(&local, VOTE_ROW)
        });
        Ok(vote.await?.map(Vote::from))
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = self.disk.run(|disk| {
            let reading = disk.begin_read()?;
            let local = reading.open_table(LOCAL).map_err(io_error)?;
            let purged = get::<LogIdForm>(&local, PURGED_ROW)?.map(LogId::from);

            let log = reading.open_table(LOG).map_err(io_error)?;
            let last = match log.last().map_err(io_error)? {
                Some((row, sealed)) => {
                    let entry: EntryForm = decode(row.value(), sealed.value())?;
                    Some(Entry::try_from(entry)?.log_id)
                }
                None => purged,
            };

            Ok(LogState {
                last_purged_log_id: purged,
                last_log_id: last,
            })
        });
        state.await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = VoteForm::from(*vote);
        let save = move |writing: &WriteTransaction| {
            let mut local = writing.open_table(LOCAL).map_err(io_error)?;
            put(&mut local, VOTE_ROW, &vote).map(drop)
        };

        let saved = self
            .disk
            .run(move |disk| disk.transact(Commit::Synced, save));
        saved.await
    }

    /// Returns before the sync, so that the followers write meanwhile.
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<EntryForm> = entries.into_iter().map(Into::into).collect();
        let bytes = self.disk.run(move |disk| {
            let record = JournalRecord::Entries(entries.clone());
            disk.transact(Commit::Journaled(record), |writing| {
                insert(writing, &entries)
            })
        });
        self.bytes.fetch_add(bytes.await?, Ordering::Relaxed);

        let disk = Arc::clone(&self.disk);
        tokio::spawn(async move { callback.io_completed(disk.flush().await) });
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let start = last.map_or(Bound::Unbounded, |last| Bound::Excluded(last.index));
        self.remove((start, Bound::Unbounded), None).await
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        let range = (Bound::Unbounded, Bound::Included(last.index));
        self.remove(range, Some(last)).await
    }
}

/// Returns the size of the entries.
pub(super) fn insert(writing: &WriteTransaction, entries: &[EntryForm]) -> io::Result<u64> {
    let mut log = writing.open_table(LOG).map_err(io_error)?;
    let mut bytes = 0;
    for entry in entries {
        let row = entry.index().to_be_bytes();
        bytes += row.len() + put(&mut log, &row, entry)?;
    }
    Ok(bytes as u64)
}

/// Forgets that the stored vote has won. A restored leader would otherwise go on at once, and
/// give new entries the ids of those that it has lost.
pub(super) fn withdraw_lead(writing: &WriteTransaction) -> io::Result<()> {
    let mut local = writing.open_table(LOCAL).map_err(io_error)?;
    if let Some(vote) = get::<VoteForm>(&local, VOTE_ROW)? {
        let vote = Vote {
            committed: false,
            ..vote.into()
        };
        put(&mut local, VOTE_ROW, &VoteForm::from(vote))?;
    }
    Ok(())
}

fn slice(bound: &Bound<[u8; 8]>) -> Bound<&[u8]> {
    bound.as_ref().map(|row| &row[..])
}
