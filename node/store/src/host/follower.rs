//! Passes the Raft messages of other members to openraft.

use std::{io, sync::Arc};

use openraft::{
    async_runtime::watch::WatchReceiver as _,
    raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest},
    type_config::alias::SnapshotOf,
};
use opus_core::NodeId;

use super::RunningCopy;
use crate::{
    raft::{Entry, Types, Vote},
    storage::{Row, SnapshotRows, Summary},
    trust::Trust,
    wire::{Answer, Header, RaftAnswer, RaftAsk, Reply, unavailable},
};

/// A follower takes no entries while its log is larger. It compacts what it has applied, so this
/// bounds what one commit loads into memory. An honest leader's backlog is far smaller.
const LOG_BYTES_MAX: u64 = 96 << 20;

/// The next page of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Transfer {
    id: u64,
    number: u64,
}

impl RunningCopy {
    /// Deletes the pages of a snapshot that entries have overtaken.
    pub(super) async fn drop_transfer(&self) -> io::Result<()> {
        let Ok(mut expected) = self.incoming.try_lock() else {
            return Ok(());
        };
        if expected.take().is_some() {
            self.machine.discard_pages().await?;
        }
        Ok(())
    }

    /// Messages keep their order if their futures are first polled in that order.
    pub(crate) async fn on_raft(&self, node: NodeId, header: Header, ask: RaftAsk) -> Reply {
        // A copy that is catching up may pass the time when it was the only voter.
        if let RaftAsk::Append(_, _, _, Some(committed)) = &ask
            && (header.1 != self.disk().id() || self.transport.trust() == Trust::Full)
        {
            self.require_latest(committed.index(), true)?;
        }
        if let Err(reply) = self.transport.admit(node, header) {
            return *reply;
        }

        let answer = self.answer(ask).await.map_err(unavailable)?;
        Ok(Answer::Raft(self.transport.stamp(), answer))
    }

    async fn answer(&self, ask: RaftAsk) -> io::Result<RaftAnswer> {
        match ask {
            RaftAsk::Append(vote, previous, entries, committed) => {
                let entries = entries.into_iter().map(Entry::try_from);
                let rpc = AppendEntriesRequest {
                    vote: vote.into(),
                    prev_log_id: previous.map(Into::into),
                    entries: entries.collect::<io::Result<_>>()?,
                    leader_commit: committed.map(Into::into),
                };
                self.append(rpc).await
            }
            RaftAsk::Vote {
                is_trial,
                vote,
                last,
                handed_over_by,
            } => {
                let rpc = VoteRequest {
                    vote: vote.into(),
                    last_log_id: last.map(Into::into),
                    leadership_transfer_from: handed_over_by.map(Into::into),
                };
                self.vote(rpc, is_trial).await
            }
            RaftAsk::HandOver { .. } if self.transport.trust() != Trust::Full => {
                Err(io::Error::other("it is catching up"))
            }
            RaftAsk::HandOver { vote, to, last } => {
                let rpc = TransferLeaderRequest::new(vote.into(), to, last.map(Into::into));
                let handled = self.raft.handle_transfer_leader(rpc).await;
                // After a refusal, the members elect a leader as usual.
                handled
                    .map(|_| RaftAnswer::HandedOver)
                    .map_err(io::Error::other)
            }
            RaftAsk::Page {
                vote,
                transfer,
                number,
                rows,
                summary,
                is_last,
            } => {
                let page = Transfer {
                    id: transfer,
                    number,
                };
                let vote = self
                    .receive(vote.into(), page, rows, (summary, is_last))
                    .await?;
                Ok(RaftAnswer::Vote(vote.into()))
            }
        }
    }

    async fn append(&self, rpc: AppendEntriesRequest<Types>) -> io::Result<RaftAnswer> {
        // openraft asserts this.
        let mut previous = rpc.prev_log_id;
        for entry in &rpc.entries {
            let index = previous.map_or(Some(0), |previous| previous.index.checked_add(1));
            if Some(entry.log_id.index) != index || Some(entry.log_id) < previous {
                return Err(io::Error::other("the entries are not consecutive"));
            }
            previous = Some(entry.log_id);
        }
        if !rpc.vote.committed {
            return Err(io::Error::other("the sender has won no election"));
        } else if !rpc.entries.is_empty() && self.log.bytes() > LOG_BYTES_MAX {
            return Err(io::Error::other("it has yet to apply the earlier entries"));
        }

        let ids = rpc.entries.iter().map(|entry| entry.log_id);
        let ids: Vec<_> = rpc.prev_log_id.into_iter().chain(ids).collect();
        self.compare(rpc.vote, ids.into_iter())?;

        let result = self
            .raft
            .append_entries(rpc)
            .await
            .map_err(io::Error::other)?;
        if !matches!(result, Err(AppendError::HigherVote(_))) {
            self.renew_loyalty();
        }
        Ok(match result {
            Ok(matched) => RaftAnswer::Appended(matched.map(Into::into)),
            Err(AppendError::Conflict { log_id, .. }) => RaftAnswer::Conflict(log_id.into()),
            Err(AppendError::HigherVote(vote)) => RaftAnswer::Vote(vote.into()),
        })
    }

    async fn vote(&self, rpc: VoteRequest<Types>, is_trial: bool) -> io::Result<RaftAnswer> {
        if !self.transport.trust().may_support(rpc.last_log_id) {
            return Err(io::Error::other("another host has later entries"));
        }
        self.drop_silent_leader().await;
        let ballot = if is_trial {
            self.raft.pre_vote(rpc).await
        } else {
            self.raft.vote(rpc).await
        };

        let ballot = ballot.map_err(io::Error::other)?;
        if ballot.vote_granted && !is_trial {
            self.renew_loyalty();
        }
        Ok(RaftAnswer::Ballot {
            vote: ballot.vote.into(),
            is_granted: ballot.vote_granted,
            last: ballot.last_log_id.map(Into::into),
        })
    }

    /// Stores a page, and installs the snapshot after the last one. Returns this copy's vote.
    async fn receive(
        &self,
        vote: Vote,
        page: Transfer,
        rows: Vec<Row>,
        (summary, is_last): (Box<Summary>, bool),
    ) -> io::Result<Vote> {
        let mut expected = Arc::clone(&self.incoming).lock_owned().await;
        let own_vote = self.raft.metrics().borrow_watched().vote;
        if own_vote > vote {
            return Ok(own_vote);
        } else if page.number > 0 && *expected != Some(page) {
            return Err(io::Error::other("it lacks the previous page"));
        }

        let known = summary.terms.iter().copied().chain(summary.applied);
        self.compare(vote, known.map(Into::into))?;
        let own = self.summary.borrow().clone();
        if own.index() < summary.index() && !summary.space().fits_beside(own.totals.bytes) {
            match self.disk().run(|disk| disk.make_room()).await? {}
        }

        // The disk goes on if the sender gives up, so the lock must outlive this call. Otherwise
        // the rows of two transfers could mix.
        let (machine, raft) = (self.machine.clone(), self.raft.clone());
        let stored = tokio::spawn(async move {
            *expected = None;
            machine.receive(page.number == 0, rows).await?;
            if !is_last {
                let number = page.number + 1;
                *expected = Some(Transfer { number, ..page });
                return Ok(vote);
            }

            let snapshot = SnapshotOf::<Types, _> {
                meta: summary.meta()?,
                snapshot: SnapshotRows::Received(summary),
            };
            let installed = raft.install_full_snapshot(vote, snapshot).await;
            let vote = installed.map_err(io::Error::other)?.vote;
            // openraft ignores a snapshot that is outdated.
            machine.discard_pages().await.map(|()| vote)
        });
        stored.await.map_err(io::Error::other)?
    }
}
