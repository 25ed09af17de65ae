//! Writes the journal, and saves its changes into the database.
//!
//! A checkpoint *freezes* the changes so far, and saves them while later ones go to the journal's
//! other side. A copy only waits if that side fills up too. All methods block.

use std::{
    convert::Infallible,
    io,
    sync::{Arc, atomic::Ordering},
};

use redb::WriteTransaction;

use super::{
    Disk, FORMAT, FrozenLog, IDENTITY_ROW, INCOMING, Identity, JournalEnd, JournalStart, LOCAL,
    ROWS, RecentRows, RowLayer, Summary, closed, io_error, put,
};
use crate::{
    command::{OUTCOME_WINDOW, WriteId},
    environment::lock,
    key::{OUTCOME_ROW, SUMMARY_ROW},
    raft::{CopyId, LogId},
    trust::Doubt,
};

/// A doubted copy skips so many syncs, so that its peers take it for newer than its earlier file.
const SYNCS_SKIPPED: u64 = 1 << 32;

/// The state of a copy at one record of its journal.
pub(super) struct Checkpoint {
    /// Where the later records are.
    start: JournalStart,
    doubt: Option<Doubt>,
    log: FrozenLog,
    rows: Arc<RowLayer>,
    summary: Summary,
}

impl Disk {
    /// Makes this the oldest backup of the copy `id`.
    pub(crate) fn succeed(&self, id: CopyId) -> io::Result<()> {
        *lock(&self.doubt) = Some(Doubt::Restored);
        self.checkpoint(|start| {
            start.copy = id;
            start.number = start.number.saturating_add(SYNCS_SKIPPED);
        })
    }

    /// Stores `doubt`. `seen`: the most syncs that a peer has seen of this copy.
    pub(crate) fn set_doubt(&self, doubt: Option<Doubt>, seen: u64) -> io::Result<()> {
        *lock(&self.doubt) = doubt;
        self.checkpoint(|start| start.number = start.number.max(seen).saturating_add(SYNCS_SKIPPED))
    }

    /// Empties the journal. Damage then costs single values, instead of all later writes.
    pub(crate) fn settle(&self) -> io::Result<()> {
        self.checkpoint(|_| ())
    }

    /// [`Self::settle`] for a running copy, whose writes then wait only for those made meanwhile.
    pub(crate) fn settle_while_serving(&self) -> io::Result<()> {
        self.at_end(|end| self.begin_checkpoint(end))?;
        self.finish_checkpoint()?;
        self.settle()
    }

    /// Drops the rows and the log, and stops the copy. It keeps its id and its vote, and the last
    /// entry that it had as a [`Doubt::Emptied`].
    pub(crate) fn make_room(&self) -> io::Result<Infallible> {
        self.at_end(|end| {
            let mut checkpoint = self.freeze_last(end)?;
            let last = lock(&self.log).last.map(LogId::from);
            checkpoint.doubt = Some(Doubt::after_emptying(checkpoint.doubt, last));
            checkpoint.log = checkpoint.log.emptied();

            let mut rows = self.rows_mut();
            rows.is_torn = true;
            self.replace_rows(checkpoint, Summary::default(), |writing| {
                writing.delete_table(INCOMING).map(drop).map_err(io_error)
            })?;
            let cause = "it has dropped its rows, to make room for the leader's later ones";
            Err(io::Error::new(io::ErrorKind::Interrupted, cause))
        })
    }

    /// Replaces the rows with those of the snapshot that has arrived.
    pub(super) fn install(&self, summary: Summary) -> io::Result<()> {
        self.at_end(|end| {
            let checkpoint = self.freeze_last(end)?;
            let (start, mut rows) = (checkpoint.start, self.rows_mut());
            rows.is_torn = true;
            self.replace_rows(checkpoint, summary.clone(), |writing| {
                writing.rename_table(INCOMING, ROWS).map_err(io_error)
            })?;

            *rows = RecentRows::new(summary);
            self.journal.restart(end, start);
            Ok(())
        })
    }

    /// Makes all changes so far durable.
    pub(super) fn sync(self: &Arc<Self>) -> io::Result<()> {
        self.write()?;
        self.journal.sync()
    }

    /// Passes all changes so far to the system, and begins a checkpoint if one is due.
    pub(super) fn write(self: &Arc<Self>) -> io::Result<()> {
        self.at_end(|end| {
            let records = std::mem::take(&mut lock(&self.log).unwritten);
            self.journal.append(end, &records)?;

            let log_bytes = lock(&self.log).bytes();
            if self.rows().needs_checkpoint(end.bytes(), log_bytes) {
                self.begin_checkpoint(end)?;
                self.spawn(|disk| disk.finish_checkpoint());
                self.checkpoint_begun.notify_one();
            }
            Ok(())
        })
    }

    /// Freezes a copy that is repeating its journal, and has reached the other side at `start`.
    pub(super) fn resume_checkpoint(&self, start: JournalStart) {
        let log = lock(&self.log).freeze();
        *lock(&self.unfinished) = Some(self.frozen(start, log, &mut self.rows_mut()));
    }

    /// Saves the checkpoint that has begun, or waits for the job that does.
    pub(super) fn finish_checkpoint(&self) -> io::Result<()> {
        let mut unfinished = lock(&self.unfinished);
        if let Some(checkpoint) = &*unfinished {
            self.save_rows(checkpoint)?;
            *unfinished = None;
            // redb frees the replaced pages in the first commit that no earlier reader overlaps.
            self.commit(|_| Ok(()))?;
        }
        Ok(())
    }

    fn begin_checkpoint(&self, end: &mut JournalEnd) -> io::Result<()> {
        let checkpoint = self.freeze(end)?;
        self.journal.restart(end, checkpoint.start);
        *lock(&self.unfinished) = Some(checkpoint);
        Ok(())
    }

    /// Saves all changes, and lets no other follow meanwhile. So `amend` may change their start.
    fn checkpoint(&self, amend: impl FnOnce(&mut JournalStart)) -> io::Result<()> {
        self.at_end(|end| {
            let mut checkpoint = self.freeze_last(end)?;
            amend(&mut checkpoint.start);
            self.save_rows(&checkpoint)?;

            self.id.store(checkpoint.start.copy, Ordering::Relaxed);
            self.journal.restart(end, checkpoint.start);
            self.journal.clear(end)
        })
    }

    /// Runs `job` with the end of the journal. After a failure, a later record would leave a hole.
    fn at_end<T>(&self, job: impl FnOnce(&mut JournalEnd) -> io::Result<T>) -> io::Result<T> {
        let mut end = self.journal.lock();
        if std::mem::replace(&mut end.is_broken, true) {
            return Err(self.failure().unwrap_or_else(closed));
        }
        let result = job(&mut end).inspect_err(|error| self.fail(error))?;
        end.is_broken = false;
        Ok(result)
    }

    /// Until the result is saved, the journal stands for it, and so is durable on return.
    fn freeze(&self, end: &mut JournalEnd) -> io::Result<Checkpoint> {
        self.finish_checkpoint()?;

        let mut rows = self.rows_mut();
        rows.require_whole()?;
        let mut log = lock(&self.log);
        let (records, frozen) = (std::mem::take(&mut log.unwritten), log.freeze());
        drop(log);
        let number = self.journal.written().saturating_add(records.len() as u64);
        let checkpoint = self.frozen(end.start().next(number), frozen, &mut rows);
        drop(rows);

        self.journal.append(end, &records)?;
        self.journal.sync().map(|()| checkpoint)
    }

    /// For a checkpoint that no record follows before it is saved. It counts as a sync of its own.
    fn freeze_last(&self, end: &mut JournalEnd) -> io::Result<Checkpoint> {
        let mut checkpoint = self.freeze(end)?;
        checkpoint.start.number = checkpoint.start.number.saturating_add(1);
        Ok(checkpoint)
    }

    fn frozen(&self, start: JournalStart, log: FrozenLog, rows: &mut RecentRows) -> Checkpoint {
        Checkpoint {
            start,
            doubt: self.doubt(),
            log,
            summary: rows.summary.clone(),
            rows: rows.freeze(),
        }
    }

    fn save_rows(&self, checkpoint: &Checkpoint) -> io::Result<()> {
        self.save(checkpoint, |writing| {
            let mut table = writing.open_table(ROWS).map_err(io_error)?;
            checkpoint.rows.save(&mut table)?;

            let first_kept = |index: u64| WriteId {
                floor: index.saturating_sub(OUTCOME_WINDOW),
                ..WriteId::default()
            };
            // A snapshot needs all outcomes that counted when it began.
            let index = checkpoint.summary.index();
            let oldest = self.scans.oldest_with(&first_kept(index).row());
            let first_kept = first_kept(oldest.map_or(index, |oldest| oldest.min(index)));
            let expired = &[OUTCOME_ROW][..]..&first_kept.row()[..];
            table.retain_in(expired, |_, _| false).map_err(io_error)
        })?;
        self.rows_mut().on_saved();
        Ok(())
    }

    /// `fill` may provide the new rows. The caller keeps readers out.
    fn replace_rows(
        &self,
        checkpoint: Checkpoint,
        summary: Summary,
        fill: impl FnOnce(&WriteTransaction) -> io::Result<()>,
    ) -> io::Result<()> {
        self.scans.fail_all();
        self.save(
            &Checkpoint {
                summary,
                ..checkpoint
            },
            |writing| {
                writing.delete_table(ROWS).map_err(io_error)?;
                fill(writing)
            },
        )
    }

    fn save(
        &self,
        checkpoint: &Checkpoint,
        save_rows: impl FnOnce(&WriteTransaction) -> io::Result<()>,
    ) -> io::Result<()> {
        let identity = Identity {
            format: FORMAT,
            id: checkpoint.start.copy,
            birth: self.birth,
            syncs: checkpoint.start.number,
            is_odd: checkpoint.start.is_odd,
            doubt: checkpoint.doubt,
        };
        self.commit(|writing| {
            save_rows(writing)?;
            checkpoint.log.save(writing)?;
            let mut rows = writing.open_table(ROWS).map_err(io_error)?;
            put(&mut rows, &[SUMMARY_ROW], &checkpoint.summary)?;
            let mut local = writing.open_table(LOCAL).map_err(io_error)?;
            put(&mut local, IDENTITY_ROW, &identity)
        })?;

        lock(&self.log).on_saved(&checkpoint.log);
        Ok(())
    }

    fn commit(&self, change: impl FnOnce(&WriteTransaction) -> io::Result<()>) -> io::Result<()> {
        self.with_database(|database| {
            let mut writing = database.begin_write().map_err(io_error)?;
            // Otherwise redb would take later damage for a torn commit, and go back to the previous
            // one. Nor could it open a damaged file for an export.
            writing.set_quick_repair(true);
            change(&writing)?;
            writing.commit().map_err(io_error)
        })
    }
}
