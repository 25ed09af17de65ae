//! The log as it is now: the entries in the database that still count, and the later ones.

use std::{collections::VecDeque, io, ops::Range};

use redb::{ReadTransaction, ReadableTable, WriteTransaction};

use super::{JournalRecord, LOCAL, LOG, decode, get, io_error, put};
use crate::raft::{EntryForm, LogIdForm, Vote, VoteForm};

const VOTE_ROW: &[u8] = b"vote";
const PURGED_ROW: &[u8] = b"purged";

#[derive(Debug, Default)]
pub(super) struct LogTail {
    pub(super) vote: Option<VoteForm>,
    pub(super) purged: Option<LogIdForm>,
    /// The last entry, or else the last one that was purged.
    pub(super) last: Option<LogIdForm>,
    /// The index from which on the database has no entry that counts.
    stored_end: u64,
    recent: VecDeque<EntryForm>,
    /// The size of each entry, whether stored or recent, and their sum.
    sizes: VecDeque<u32>,
    bytes: u64,
    /// The records that the journal has yet to receive.
    pub(super) unwritten: Vec<JournalRecord>,
}

/// The log at the beginning of a checkpoint.
#[derive(Debug, Default)]
pub(super) struct FrozenLog {
    vote: Option<VoteForm>,
    purged: Option<LogIdForm>,
    stored: Range<u64>,
    recent: Vec<EntryForm>,
}

impl LogTail {
    /// Reads all of the database's log.
    pub(super) fn open(reading: &ReadTransaction) -> io::Result<Self> {
        let local = reading.open_table(LOCAL).map_err(io_error)?;
        let purged = get(&local, PURGED_ROW)?;
        let mut tail = Self {
            vote: get(&local, VOTE_ROW)?,
            purged,
            last: purged,
            ..Self::default()
        };

        let log = reading.open_table(LOG).map_err(io_error)?;
        for stored in log.iter().map_err(io_error)? {
            let (row, sealed) = stored.map_err(io_error)?;
            let entry: EntryForm = decode(row.value(), sealed.value())?;
            tail.count(&entry);
            tail.stored_end = entry.index() + 1;
        }
        Ok(tail)
    }

    /// For an export, which must not depend on entries that it does not apply.
    pub(super) fn unread() -> Self {
        Self {
            stored_end: u64::MAX,
            ..Self::default()
        }
    }

    /// The size of all entries.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Takes effect at once, and waits for the journal.
    pub(super) fn record(&mut self, record: JournalRecord) {
        self.repeat(&record);
        self.unwritten.push(record);
    }

    pub(super) fn repeat(&mut self, record: &JournalRecord) {
        match *record {
            JournalRecord::Entries(ref entries) => {
                if let Some(first) = entries.first() {
                    self.drop_from(first.index());
                }
                for entry in entries {
                    self.count(entry);
                    self.recent.push_back(entry.clone());
                }
            }
            JournalRecord::Truncated(last) => {
                self.drop_from(after(last));
                if after(last) < after(self.last) {
                    self.last = last.or(self.purged);
                }
            }
            JournalRecord::Purged(last) => self.drop_up_to(last),
            JournalRecord::Vote(vote) => self.vote = Some(vote),
            JournalRecord::Applied(_) => {}
        }
    }

    /// Forgets that the vote has won. A restored leader would otherwise go on at once, and give new
    /// entries the ids of those that it has lost.
    pub(super) fn withdraw_lead(&mut self) {
        let withdraw = |vote: VoteForm| Vote {
            committed: false,
            ..vote.into()
        };
        self.vote = self.vote.map(withdraw).map(VoteForm::from);
    }

    /// The part of `indices` that is in the database.
    pub(super) fn stored(&self, indices: &Range<u64>) -> Range<u64> {
        indices.start.max(after(self.purged))..indices.end.min(self.stored_end)
    }

    /// The entries among `indices` that are in memory.
    pub(super) fn recent(&self, indices: &Range<u64>) -> impl Iterator<Item = &EntryForm> {
        let place = |index| self.recent.partition_point(|it| it.index() < index);
        let (first, end) = (place(indices.start), place(indices.end));
        self.recent.range(first..end.max(first))
    }

    pub(super) fn freeze(&self) -> FrozenLog {
        FrozenLog {
            vote: self.vote,
            purged: self.purged,
            stored: self.stored(&(0..u64::MAX)),
            recent: self.recent.iter().cloned().collect(),
        }
    }

    /// Forgets the entries that a checkpoint has stored, unless others have replaced them since.
    pub(super) fn on_saved(&mut self, saved: &FrozenLog) {
        let first = self.recent.front().map_or(u64::MAX, EntryForm::index);
        for entry in saved.recent.iter().skip_while(|it| it.index() < first) {
            if self
                .recent
                .pop_front_if(|it| it.id() == entry.id())
                .is_none()
            {
                break;
            }
            self.stored_end = entry.index() + 1;
        }
    }

    fn count(&mut self, entry: &EntryForm) {
        self.last = Some(entry.id());
        self.bytes += u64::from(entry.size());
        self.sizes.push_back(entry.size());
    }

    fn drop_from(&mut self, index: u64) {
        self.stored_end = self.stored_end.min(index);
        while self.recent.pop_back_if(|it| it.index() >= index).is_some() {}

        for _ in index..after(self.last) {
            let Some(size) = self.sizes.pop_back() else {
                break;
            };
            self.bytes -= u64::from(size);
        }
    }

    fn drop_up_to(&mut self, last: LogIdForm) {
        self.purged = Some(last);
        if after(self.last) <= after(self.purged) {
            self.last = self.purged;
        }
        while (self.recent.pop_front_if(|it| it.index() <= last.index())).is_some() {}

        while self.sizes.len() as u64 > after(self.last) - after(self.purged) {
            self.bytes -= u64::from(self.sizes.pop_front().unwrap_or(0));
        }
    }
}

impl FrozenLog {
    pub(super) fn save(&self, writing: &WriteTransaction) -> io::Result<()> {
        let mut log = writing.open_table(LOG).map_err(io_error)?;
        let [start, end] = [self.stored.start, self.stored.end].map(u64::to_be_bytes);
        log.retain_in(..&start[..], |_, _| false)
            .map_err(io_error)?;
        log.retain_in(&end[..].., |_, _| false).map_err(io_error)?;
        for entry in &self.recent {
            put(&mut log, &entry.index().to_be_bytes(), entry)?;
        }

        let mut local = writing.open_table(LOCAL).map_err(io_error)?;
        if let Some(vote) = &self.vote {
            put(&mut local, VOTE_ROW, vote)?;
        }
        match &self.purged {
            Some(purged) => put(&mut local, PURGED_ROW, purged),
            None => local.remove(PURGED_ROW).map(drop).map_err(io_error),
        }
    }

    /// The same vote, and no entry.
    pub(super) fn emptied(&self) -> Self {
        Self {
            vote: self.vote,
            ..Self::default()
        }
    }
}

/// The index that follows `last`.
fn after(last: Option<LogIdForm>) -> u64 {
    last.map_or(0, |last| last.index().saturating_add(1))
}
