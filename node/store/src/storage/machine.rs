//! Applies committed entries to the rows, and replaces them with a snapshot.
//!
//! The rows are their own snapshot, so building one only begins a read transaction.

use std::{io, sync::Arc};

use futures::{Stream, StreamExt};
use openraft::{
    EntryPayload, RaftSnapshotBuilder, StoredMembership,
    storage::{EntryResponder, RaftStateMachine},
    type_config::alias::{SnapshotOf, StoredMembershipOf},
};
use redb::WriteTransaction;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{
    Commit, Disk, INCOMING, ROWS, ReadView, Row, get, io_error, put,
    view::{pack, stored_value},
};
use crate::{
    command::{Command, OUTCOME_WINDOW, StoreTotals, Write, WriteId, WriteOutcome, decide},
    key::{OUTCOME_ROW, SUMMARY_ROW},
    raft::{Entry, LogId, LogIdForm, MembershipForm, SnapshotMeta, Types},
    wire,
};

/// Entries of one transaction.
const BATCH_MAX: usize = 256;

type Snapshot = SnapshotOf<Types, SnapshotRows>;
type Table<'a> = redb::Table<'a, &'static [u8], &'static [u8]>;

/// The state machine of one copy. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Machine {
    disk: Arc<Disk>,
    summary: watch::Sender<Summary>,
}

/// The state of the rows as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) applied: Option<LogIdForm>,
    pub(crate) membership: Option<(LogIdForm, MembershipForm)>,
    pub(crate) totals: StoreTotals,
}

/// Where the rows of a snapshot are.
#[derive(Debug)]
pub(crate) enum SnapshotRows {
    View(Arc<ReadView>),
    /// They have passed [`Machine::receive`].
    Received,
}

impl Summary {
    /// The index of the last applied entry.
    pub(crate) fn index(&self) -> u64 {
        self.applied.map_or(0, LogIdForm::index)
    }

    /// The number of voters, before and after a change that is under way.
    pub(crate) fn voters(&self) -> usize {
        let membership = self.membership.as_ref();
        membership.map_or(0, |(_, members)| members.voters())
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
        })
    }

    /// Changes after the rows have.
    pub(crate) fn summary(&self) -> watch::Receiver<Summary> {
        self.summary.subscribe()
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
        let mut summary = self.summary.borrow().clone();
        let apply = move |writing: &WriteTransaction| {
            let mut rows = writing.open_table(ROWS).map_err(io_error)?;
            let outcomes = entries
                .into_iter()
                .map(|entry| apply_entry(&mut rows, &mut summary, entry))
                .collect::<io::Result<Vec<_>>>()?;

            forget_outcomes(&mut rows, summary.index())?;
            put(&mut rows, &[SUMMARY_ROW], &summary)?;
            Ok((summary, outcomes))
        };

        let applied = self.disk.run(|disk| disk.transact(Commit::Lazy, apply));
        let (summary, outcomes) = applied.await?;
        self.summary.send_replace(summary);
        Ok(outcomes)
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
        if let SnapshotRows::View(view) = rows {
            let mut after: Option<bytes::Bytes> = None;
            loop {
                let page = view.page(after.as_deref())?;
                let last = page.last().map(|(row, _)| row.clone());
                self.receive(after.is_none(), page).await?;
                let Some(last) = last else { break };
                after = Some(last);
            }
        }

        let view = self.disk.run(|disk| {
            disk.transact(Commit::Synced, |writing| {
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
        let view = self.disk.run(ReadView::open).await?;
        Ok(Snapshot {
            meta: view.summary.meta()?,
            snapshot: SnapshotRows::View(Arc::new(view)),
        })
    }
}

fn apply_entry(
    rows: &mut Table<'_>,
    summary: &mut Summary,
    entry: Entry,
) -> io::Result<Option<WriteOutcome>> {
    let id = LogIdForm::from(entry.log_id);
    summary.applied = Some(id);

    match entry.payload {
        EntryPayload::Blank => {}
        EntryPayload::Membership(members) => summary.membership = Some((id, (&members).into())),
        EntryPayload::Normal(proposal) => match wire::decode(&proposal.0) {
            Ok(Command::Configure(settings)) => summary.totals.configure(settings),
            Ok(Command::Write(write)) => {
                return apply_write(rows, &mut summary.totals, &write, id.index()).map(Some);
            }
            Err(_) => {
                let cause = "its log has an entry of a newer release; upgrade this node";
                return Err(io::Error::other(cause));
            }
        },
    }
    Ok(None)
}

fn apply_write(
    rows: &mut Table<'_>,
    totals: &mut StoreTotals,
    write: &Write,
    index: u64,
) -> io::Result<WriteOutcome> {
    if write.id.is_expired_at(index) {
        return Ok(WriteOutcome::Expired);
    }
    let outcome_row = write.id.row();
    if let Some(earlier) = get(rows, &outcome_row)? {
        return Ok(earlier);
    }

    let outcome = match decide(write, totals, |key| stored_value(rows, key))? {
        Ok(effect) => {
            *totals = effect.totals;
            for (key, value) in effect.values {
                let row = key.row();
                let changed = match value {
                    Some(value) => rows.insert(&row[..], &pack(&row, totals.rev, &value)[..]),
                    None => rows.remove(&row[..]),
                };
                changed.map_err(io_error)?;
            }

            let (rev, sums) = (totals.rev, effect.sums);
            WriteOutcome::Done { rev, sums }
        }
        Err(fault) => WriteOutcome::Refused(fault),
    };

    // A refusal is kept too, or a late duplicate could still succeed.
    put(rows, &outcome_row, &outcome)?;
    Ok(outcome)
}

/// Removes the outcomes of the writes that are expired after `index`.
fn forget_outcomes(rows: &mut Table<'_>, index: u64) -> io::Result<()> {
    let Some(floor) = index.checked_sub(OUTCOME_WINDOW) else {
        return Ok(());
    };

    let first_kept = WriteId {
        floor,
        ..WriteId::default()
    };
    rows.retain_in(&[OUTCOME_ROW][..]..&first_kept.row()[..], |_, _| false)
        .map_err(io_error)
}
