//! Applies committed entries to the rows, and replaces them with a snapshot.
//!
//! The rows are their own snapshot, so building one only begins a [`Scan`].

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, Mutex},
};

use futures::{Stream, StreamExt};
use openraft::{
    EntryPayload, RaftSnapshotBuilder, StoredMembership,
    storage::{EntryResponder, RaftStateMachine},
    type_config::alias::{SnapshotOf, StoredMembershipOf},
};
use opus_core::codec;
use redb::{ReadableTable, WriteTransaction};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{
    Commit, Disk, INCOMING, JournalRecord, LOG, PAGE_ROWS_MAX, ROWS, ReadView, Row, Scan, Scans,
    damaged, get, io_error, log, put, seal,
    view::{pack, stored_value, value_length},
};
use crate::{
    command::{Command, OUTCOME_WINDOW, StoreTotals, Write, WriteId, WriteOutcome, decide},
    environment::lock,
    key::{EntryKey, OUTCOME_ROW, RowRange, SECRET_ROW, SUMMARY_ROW},
    raft::{Entry, EntryForm, LogId, LogIdForm, MembershipForm, SnapshotMeta, Types},
    wire,
};

/// Entries of one transaction.
const BATCH_MAX: usize = 256;
/// The entries for which another copy's digest can be compared.
const DIGESTS_MAX: usize = 1_024;

type Snapshot = SnapshotOf<Types, SnapshotRows>;
type Table<'a> = redb::Table<'a, &'static [u8], &'static [u8]>;

/// The state machine of one copy. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Machine {
    pub(super) disk: Arc<Disk>,
    summary: watch::Sender<Summary>,
    /// The latest applied indices, each with its [`Summary::digest`].
    digests: Arc<Mutex<VecDeque<(u64, u64)>>>,
}

/// The rows during a change.
struct ChangedRows<'a> {
    table: Table<'a>,
    scans: &'a Scans,
    summary: Summary,
}

/// The state of the rows as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) applied: Option<LogIdForm>,
    pub(crate) membership: Option<(LogIdForm, MembershipForm)>,
    pub(crate) totals: StoreTotals,
    /// The sum of the checksums of all keys and secrets, which cover their revisions.
    #[serde(default)]
    pub(crate) digest: u64,
}

/// Where the rows of a snapshot are.
#[derive(Debug)]
pub(crate) enum SnapshotRows {
    Scan(Arc<Scan>),
    /// They have passed [`Machine::receive`].
    Received,
}

impl Summary {
    /// The index of the last applied entry.
    pub(crate) fn index(&self) -> u64 {
        self.applied.map_or(0, LogIdForm::index)
    }

    pub(crate) fn meta(&self) -> io::Result<SnapshotMeta> {
        let last_membership = match self.membership.clone() {
            Some((id, members)) => StoredMembership::new(Some(id.into()), members.try_into()?),
            None => StoredMembership::default(),
        };

        Ok(SnapshotMeta {
            last_log_id: self.applied.map(LogId::from),
            last_membership,
        })
    }
}

impl Machine {
    pub(crate) async fn open(disk: &Arc<Disk>) -> io::Result<Self> {
        Ok(Self {
            summary: watch::Sender::new(disk.run(ReadView::open).await?.summary),
            disk: Arc::clone(disk),
            digests: Arc::default(),
        })
    }

    /// Changes after the rows have.
    pub(crate) fn summary(&self) -> watch::Receiver<Summary> {
        self.summary.subscribe()
    }

    /// Whether this copy is known to have had another digest after entry `index`.
    pub(crate) fn differs(&self, index: u64, digest: u64) -> bool {
        let summary = self.summary.borrow().clone();
        let digests = lock(&self.digests);
        let mut known = digests
            .iter()
            .copied()
            .chain([(summary.index(), summary.digest)]);
        known.any(|(own_index, own)| own_index == index && own != digest)
    }

    /// Stores a page of a snapshot. The first one discards those of an earlier attempt.
    pub(crate) async fn receive(&self, is_first: bool, page: Vec<Row>) -> io::Result<()> {
        let store = move |writing: &WriteTransaction| {
            if is_first {
                writing.delete_table(INCOMING).map_err(io_error)?;
            }

            let mut incoming = writing.open_table(INCOMING).map_err(io_error)?;
            for (row, sealed) in &page {
                incoming.insert(&row[..], &sealed[..]).map_err(io_error)?;
            }
            Ok(())
        };

        let stored = self.disk.run(|disk| disk.transact(Commit::Synced, store));
        stored.await
    }

    async fn apply_batch(&self, entries: Vec<Entry>) -> io::Result<Vec<Option<WriteOutcome>>> {
        let summary = self.summary.borrow().clone();
        let last = entries.last().map_or(0, |entry| entry.log_id.index);
        let applied = self.disk.run(move |disk| {
            disk.transact(Commit::Journaled(JournalRecord::Applied(last)), |writing| {
                let mut rows = ChangedRows::open(writing, &disk.scans, summary)?;
                let (mut outcomes, mut digests) = (Vec::new(), Vec::new());
                for entry in entries {
                    outcomes.push(apply_entry(&mut rows, entry)?);
                    digests.push((rows.summary.index(), rows.summary.digest));
                }
                Ok((rows.finish()?, outcomes, digests))
            })
        });
        let (summary, outcomes, new) = applied.await?;

        self.summary.send_replace(summary);
        let mut digests = lock(&self.digests);
        digests.extend(new);
        let surplus = digests.len().saturating_sub(DIGESTS_MAX);
        digests.drain(..surplus);
        Ok(outcomes)
    }
}

impl<'a> ChangedRows<'a> {
    fn open(writing: &'a WriteTransaction, scans: &'a Scans, summary: Summary) -> io::Result<Self> {
        Ok(Self {
            table: writing.open_table(ROWS).map_err(io_error)?,
            scans,
            summary,
        })
    }

    /// `None` removes the row.
    fn set(&mut self, row: &[u8], sealed: Option<&[u8]>) -> io::Result<()> {
        let earlier = match sealed {
            Some(sealed) => self.table.insert(row, sealed),
            None => self.table.remove(row),
        };
        let earlier = earlier.map_err(io_error)?;
        let earlier = earlier.as_ref().map(redb::AccessGuard::value);

        self.scans.save(row, earlier);
        let digest = self.summary.digest.wrapping_add(digest_of(row, sealed));
        self.summary.digest = digest.wrapping_sub(digest_of(row, earlier));
        Ok(())
    }

    fn remove_all(&mut self, range: &RowRange) -> io::Result<()> {
        let (scans, summary) = (self.scans, &mut self.summary);
        let removed = self.table.retain_in(range.bounds(), |row, sealed| {
            scans.save(row, Some(sealed));
            summary.digest = summary.digest.wrapping_sub(digest_of(row, Some(sealed)));
            if let Some(key) = EntryKey::from_row(row) {
                summary
                    .totals
                    .replace(&key, Some(value_length(sealed)), None);
            }
            false
        });
        removed.map_err(io_error)
    }

    /// Removes the outcomes of the writes that have expired, and stores the summary.
    fn finish(mut self) -> io::Result<Summary> {
        if let Some(floor) = self.summary.index().checked_sub(OUTCOME_WINDOW) {
            let first_kept = WriteId {
                floor,
                ..WriteId::default()
            };
            let (end, scans) = (first_kept.row(), self.scans);
            let removed = self
                .table
                .retain_in(&[OUTCOME_ROW][..]..&end[..], |row, sealed| {
                    scans.save(row, Some(sealed));
                    false
                });
            removed.map_err(io_error)?;
        }

        let sealed = seal(&[SUMMARY_ROW], codec::encode(&self.summary));
        self.set(&[SUMMARY_ROW], Some(&sealed))?;
        Ok(self.summary)
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = SnapshotRows;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembershipOf<Types>)> {
        let meta = self.summary.borrow().meta()?;
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        let mut batches = entries.chunks(BATCH_MAX);
        while let Some(batch) = batches.next().await {
            let (entries, responders): (Vec<_>, Vec<_>) =
                batch.into_iter().collect::<io::Result<_>>()?;
            let outcomes = self.apply_batch(entries).await?;

            for (responder, outcome) in responders.into_iter().zip(outcomes) {
                if let Some(responder) = responder {
                    responder.send(outcome);
                }
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, _: &SnapshotMeta, rows: SnapshotRows) -> io::Result<()> {
        if let SnapshotRows::Scan(scan) = rows {
            let mut next = Some(bytes::Bytes::new());
            while let Some(after) = next {
                let is_first = after.is_empty();
                let page = scan
                    .page(&after, PAGE_ROWS_MAX)?
                    .map_err(|fault| io::Error::other(fault.msg))?;
                self.receive(is_first, page.rows).await?;
                next = page.next;
            }
        }

        let view = self.disk.run(|disk| {
            disk.transact(Commit::Synced, |writing| {
                disk.scans.fail_all();
                writing.delete_table(ROWS).map_err(io_error)?;
                writing.rename_table(INCOMING, ROWS).map_err(io_error)
            })?;
            ReadView::open(disk)
        });
        self.summary.send_replace(view.await?.summary);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let snapshot = self.build_snapshot().await?;
        Ok(snapshot.meta.last_log_id.is_some().then_some(snapshot))
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = SnapshotRows;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let scan = self
            .disk
            .run(|disk| Scan::open(disk, RowRange::all()))
            .await?;
        Ok(Snapshot {
            meta: scan.summary.meta()?,
            snapshot: SnapshotRows::Scan(Arc::new(scan)),
        })
    }
}

/// Repeats what the journal has recorded. The database may have some of it already.
pub(super) fn replay(writing: &WriteTransaction, records: Vec<JournalRecord>) -> io::Result<()> {
    let mut applied = None;
    for record in records {
        match record {
            JournalRecord::Entries(entries) => drop(log::insert(writing, &entries)?),
            JournalRecord::Applied(index) => applied = Some(index),
        }
    }

    let (log, scans) = (writing.open_table(LOG).map_err(io_error)?, Scans::default());
    let mut rows = ChangedRows::open(writing, &scans, Summary::default())?;
    let Some(applied) = applied else {
        return Ok(());
    };

    rows.summary = get(&rows.table, &[SUMMARY_ROW])?.unwrap_or_default();
    for index in rows.summary.applied.map_or(0, |last| last.index() + 1)..=applied {
        let entry: Option<EntryForm> = get(&log, &index.to_be_bytes())?;
        let entry = entry.ok_or_else(|| damaged("its log lacks an applied entry"))?;
        apply_entry(&mut rows, entry.try_into()?)?;
    }
    rows.finish().map(drop)
}

/// Migrates the rows of format 1.
pub(super) fn add_digest(writing: &WriteTransaction) -> io::Result<()> {
    let mut rows = writing.open_table(ROWS).map_err(io_error)?;
    let Some(mut summary) = get::<Summary>(&rows, &[SUMMARY_ROW])? else {
        return Ok(());
    };

    summary.digest = 0;
    for stored in rows.iter().map_err(io_error)? {
        let (row, sealed) = stored.map_err(io_error)?;
        summary.digest =
            (summary.digest).wrapping_add(digest_of(row.value(), Some(sealed.value())));
    }
    put(&mut rows, &[SUMMARY_ROW], &summary).map(drop)
}

/// A row's part of [`Summary::digest`].
pub(super) fn digest_of(row: &[u8], sealed: Option<&[u8]>) -> u64 {
    let checksum = sealed
        .and_then(<[u8]>::last_chunk)
        .filter(|_| *row >= [SECRET_ROW][..]);
    checksum.map_or(0, |&checksum| u32::from_be_bytes(checksum).into())
}

fn apply_entry(rows: &mut ChangedRows<'_>, entry: Entry) -> io::Result<Option<WriteOutcome>> {
    let summary = &mut rows.summary;
    let id = LogIdForm::from(entry.log_id);
    summary.applied = Some(id);

    match entry.payload {
        EntryPayload::Blank => {}
        EntryPayload::Membership(members) => summary.membership = Some((id, (&members).into())),
        EntryPayload::Normal(proposal) => match wire::decode(&proposal.0) {
            Ok(Command::Configure(settings)) => summary.totals.configure(settings),
            Ok(Command::Write(write)) => {
                return apply_write(rows, &write, id.index()).map(Some);
            }
            Err(_) => {
                let cause = "its log has an entry of a newer release; upgrade this node";
                return Err(io::Error::other(cause));
            }
        },
    }
    Ok(None)
}

fn apply_write(rows: &mut ChangedRows<'_>, write: &Write, index: u64) -> io::Result<WriteOutcome> {
    if write.id.is_expired_at(index) {
        return Ok(WriteOutcome::Expired);
    }
    let outcome_row = write.id.row();
    if let Some(earlier) = get(&rows.table, &outcome_row)? {
        return Ok(earlier);
    }

    let outcome = match decide(write, &rows.summary.totals, |key| {
        stored_value(&rows.table, key)
    })? {
        Ok(effect) => {
            let (rev, sums) = (effect.totals.rev, effect.sums);
            rows.summary.totals = effect.totals;
            for (key, value) in effect.values {
                let row = key.row();
                rows.set(&row, value.map(|value| pack(&row, rev, &value)).as_deref())?;
            }
            if let Some(prefix) = write.deleted_prefix() {
                rows.remove_all(&RowRange::of(prefix, None))?;
            }
            WriteOutcome::Done { rev, sums }
        }
        Err(fault) => WriteOutcome::Refused(fault),
    };

    // A refusal is kept too, or a late duplicate could still succeed.
    rows.set(
        &outcome_row,
        Some(&seal(&outcome_row, codec::encode(&outcome))),
    )?;
    Ok(outcome)
}
