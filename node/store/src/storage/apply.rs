//! Applies committed entries to the rows in memory.

use std::io;

use openraft::EntryPayload;
use opus_core::codec;

use super::{
    Disk, JournalRecord, ROWS, RecentRows, Scans, StoredRows, damaged, decode, io_error, log, seal,
    view::{pack, stored_value, value_length},
};
use crate::{
    command::{Command, Write, WriteOutcome, decide},
    environment::lock,
    key::{EntryKey, RowRange, SECRET_ROW},
    raft::{Entry, LogIdForm},
    wire,
};

/// See [`super::Summary::terms`]. Overflow: the oldest is forgotten.
const TERMS_MAX: usize = 32;

/// The result of one entry.
pub(super) struct AppliedEntry {
    pub(super) outcome: Option<WriteOutcome>,
    pub(super) index: u64,
    /// See [`super::Summary::digest`].
    pub(super) digest: u64,
}

/// The rows during a change.
struct ChangedRows<'a> {
    stored: StoredRows,
    recent: &'a mut RecentRows,
    scans: &'a Scans,
}

/// Applies `entries`, and lets the journal record that. Blocks.
pub(super) fn apply(disk: &Disk, entries: Vec<Entry>) -> io::Result<Vec<AppliedEntry>> {
    let mut recent = disk.rows_mut();
    let applied = apply_to(disk, &mut recent, entries)?;
    // Under the lock, so that a checkpoint has both or neither.
    lock(&disk.log).record(JournalRecord::Applied(recent.summary.index()));
    Ok(applied)
}

/// Repeats what the journal has recorded. Blocks.
pub(super) fn replay(disk: &Disk, records: Vec<JournalRecord>) -> io::Result<()> {
    for record in records {
        lock(&disk.log).repeat(&record);
        if let JournalRecord::Applied(last) = record {
            let mut recent = disk.rows_mut();
            let first = recent.summary.applied.map_or(0, |last| last.index() + 1);
            let entries = log::read(disk, &(first..last.saturating_add(1)), u64::MAX)?;
            if !(entries.iter().map(|entry| entry.log_id.index)).eq(first..=last) {
                return Err(damaged("its log lacks an applied entry"));
            }
            apply_to(disk, &mut recent, entries)?;
        }
    }
    Ok(())
}

/// Applies all entries, if this copy is the only voter. Its own sync has then committed them, and a
/// power cut may have lost the record that they were applied. Blocks.
pub(super) fn apply_own_commits(disk: &Disk) -> io::Result<()> {
    let mut recent = disk.rows_mut();
    let summary = &recent.summary;
    if (summary.meta()?.last_membership.voter_ids()).eq([disk.id()]) {
        let entries = log::read(disk, &(summary.index() + 1..u64::MAX), u64::MAX)?;
        apply_to(disk, &mut recent, entries)?;
    }
    Ok(())
}

/// A row's part of [`super::Summary::digest`].
pub(super) fn digest_of(row: &[u8], sealed: Option<&[u8]>) -> u64 {
    let checksum = sealed
        .and_then(<[u8]>::last_chunk)
        .filter(|_| *row >= [SECRET_ROW][..]);
    checksum.map_or(0, |&checksum| u32::from_be_bytes(checksum).into())
}

fn apply_to(
    disk: &Disk,
    recent: &mut RecentRows,
    entries: Vec<Entry>,
) -> io::Result<Vec<AppliedEntry>> {
    recent.require_whole()?;
    let mut rows = ChangedRows {
        stored: disk.begin_read()?.open_table(ROWS).map_err(io_error)?,
        recent,
        scans: &disk.scans,
    };

    rows.recent.is_torn = true;
    let applied = entries.into_iter().map(|entry| {
        Ok(AppliedEntry {
            index: entry.log_id.index,
            outcome: rows.apply_entry(entry)?,
            digest: rows.recent.summary.digest,
        })
    });
    let applied = applied.collect::<io::Result<_>>()?;
    rows.recent.is_torn = false;
    Ok(applied)
}

impl ChangedRows<'_> {
    fn apply_entry(&mut self, entry: Entry) -> io::Result<Option<WriteOutcome>> {
        let summary = &mut self.recent.summary;
        let id = LogIdForm::from(entry.log_id);
        summary.applied = Some(id);

        match entry.payload {
            EntryPayload::Blank => {
                summary.terms.push_front(id);
                summary.terms.truncate(TERMS_MAX);
            }
            EntryPayload::Membership(members) => summary.membership = Some((id, (&members).into())),
            EntryPayload::Normal(proposal) => match wire::decode(&proposal.0) {
                Ok(Command::Configure(settings)) => summary.totals.configure(settings),
                Ok(Command::Write(write)) => return self.apply_write(&write, id.index()).map(Some),
                Err(_) => {
                    let cause = "its log has an entry of a newer release; upgrade this node";
                    return Err(io::Error::other(cause));
                }
            },
        }
        Ok(None)
    }

    fn apply_write(&mut self, write: &Write, index: u64) -> io::Result<WriteOutcome> {
        if write.id.is_expired_at(index) {
            return Ok(WriteOutcome::Expired);
        }
        let row = write.id.row();
        let earlier = |sealed: Option<&[u8]>| sealed.map(|sealed| decode(&row, sealed));
        if let Some(earlier) = self.recent.with_row(&self.stored, &row, earlier)? {
            return earlier;
        }

        let stored = |key: &_| stored_value(self.recent, &self.stored, key);
        let outcome = match decide(write, &self.recent.summary.totals, stored)? {
            Ok(effect) => {
                let (rev, sums) = (effect.totals.rev, effect.sums);
                self.recent.summary.totals = effect.totals;
                for (key, value) in effect.values {
                    let row = key.row();
                    self.set(&row, value.map(|value| pack(&row, rev, &value)).as_deref())?;
                }
                if let Some(prefix) = write.deleted_prefix() {
                    self.clear(&prefix.row())?;
                }
                WriteOutcome::Done { rev, sums }
            }
            Err(fault) => WriteOutcome::Refused(fault),
        };

        // A refusal is kept too, or a late duplicate could still succeed.
        self.scans.save(&row, None);
        let sealed = seal(&row, codec::encode(&outcome));
        self.recent.active.set(&row, Some(&sealed));
        Ok(outcome)
    }

    /// `None` removes the row.
    fn set(&mut self, row: &[u8], sealed: Option<&[u8]>) -> io::Result<()> {
        let earlier = self.recent.with_row(&self.stored, row, |earlier| {
            self.scans.save(row, earlier);
            digest_of(row, earlier)
        })?;

        let digest = &mut self.recent.summary.digest;
        *digest = (digest.wrapping_add(digest_of(row, sealed))).wrapping_sub(earlier);
        self.recent.active.set(row, sealed);
        Ok(())
    }

    fn clear(&mut self, prefix: &[u8]) -> io::Result<()> {
        let mut summary = self.recent.summary.clone();
        let remove = |row: &[u8], sealed: &[u8]| {
            self.scans.save(row, Some(sealed));
            summary.digest = summary.digest.wrapping_sub(digest_of(row, Some(sealed)));
            if let Some(key) = EntryKey::from_row(row) {
                (summary.totals).replace(&key, Some(value_length(sealed)), None);
            }
            true
        };
        (self.recent).visit(&self.stored, None, &RowRange::under(prefix), remove)?;

        let removed = self.recent.summary.totals.bytes - summary.totals.bytes;
        self.recent.summary = summary;
        self.recent.active.clear(prefix, removed);
        Ok(())
    }
}
