//! The rows and their snapshots, as openraft needs them.
//!
//! The rows are their own snapshot, so building one only begins a [`Scan`].

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, Mutex},
};

use futures::{Stream, StreamExt};
use openraft::{
    RaftSnapshotBuilder, StoredMembership,
    storage::{EntryResponder, RaftStateMachine},
    type_config::alias::{SnapshotOf, StoredMembershipOf},
};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{Disk, INCOMING, PAGE_ROWS_MAX, Row, Scan, apply::apply, io_error};
use crate::{
    command::{StoreTotals, WriteOutcome},
    environment::lock,
    key::RowRange,
    raft::{Entry, LogId, LogIdForm, MembershipForm, SnapshotMeta, Types},
    space::Space,
};

/// Entries for which readers wait at a time.
const BATCH_MAX: usize = 256;
/// The entries for which another copy's digest can be compared.
const DIGESTS_MAX: usize = 1_024;

type Snapshot = SnapshotOf<Types, SnapshotRows>;

/// The state machine of one copy. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Machine {
    pub(super) disk: Arc<Disk>,
    summary: watch::Sender<Summary>,
    /// The latest applied indices, each with its [`Summary::digest`].
    digests: Arc<Mutex<VecDeque<(u64, u64)>>>,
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
    /// The first entries of the latest leaders. They show another history when the log is gone.
    #[serde(default)]
    pub(crate) terms: VecDeque<LogIdForm>,
}

/// Where the rows of a snapshot are.
#[derive(Debug)]
pub(crate) enum SnapshotRows {
    Scan(Arc<Scan>),
    /// They have passed [`Machine::receive`].
    Received(Box<Summary>),
}

impl Summary {
    /// The index of the last applied entry.
    pub(crate) fn index(&self) -> u64 {
        self.applied.map_or(0, LogIdForm::index)
    }

    pub(crate) fn space(&self) -> Space {
        Space {
            quota: self.totals.settings.as_ref().map_or(0, |it| it.bytes_max),
            used: self.totals.bytes,
        }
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
            summary: watch::Sender::new(disk.run(|disk| Ok(disk.summary())).await?),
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
        let store = move |writing: &redb::WriteTransaction| {
            if is_first {
                writing.delete_table(INCOMING).map_err(io_error)?;
            }

            let mut incoming = writing.open_table(INCOMING).map_err(io_error)?;
            for (row, sealed) in &page {
                incoming.insert(&row[..], &sealed[..]).map_err(io_error)?;
            }
            Ok(())
        };

        self.disk.run(|disk| disk.change(store)).await
    }

    pub(crate) async fn discard_pages(&self) -> io::Result<()> {
        self.receive(true, Vec::new()).await
    }

    async fn apply_batch(&self, entries: Vec<Entry>) -> io::Result<Vec<Option<WriteOutcome>>> {
        let applied = self.disk.run(|disk| {
            let applied = apply(disk, entries)?;
            // The export of a process that was killed must have each acknowledged write.
            disk.write().map(|()| (disk.summary(), applied))
        });
        let (summary, applied) = applied.await?;

        self.summary.send_replace(summary);
        let mut digests = lock(&self.digests);
        digests.extend(applied.iter().map(|entry| (entry.index, entry.digest)));
        let surplus = digests.len().saturating_sub(DIGESTS_MAX);
        digests.drain(..surplus);
        Ok(applied.into_iter().map(|entry| entry.outcome).collect())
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
        let summary = match rows {
            SnapshotRows::Received(summary) => *summary,
            SnapshotRows::Scan(scan) => {
                let mut next = Some(bytes::Bytes::new());
                while let Some(after) = next {
                    let page = scan.page(&after, PAGE_ROWS_MAX)?;
                    let page = page.map_err(|fault| io::Error::other(fault.msg))?;
                    self.receive(after.is_empty(), page.rows).await?;
                    next = page.next;
                }
                scan.summary.clone()
            }
        };

        let installed = summary.clone();
        self.disk.run(|disk| disk.install(installed)).await?;
        self.summary.send_replace(summary);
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
            .run(|disk| Scan::open(disk, RowRange::replicated()))
            .await?;
        Ok(Snapshot {
            meta: scan.summary.meta()?,
            snapshot: SnapshotRows::Scan(Arc::new(scan)),
        })
    }
}
