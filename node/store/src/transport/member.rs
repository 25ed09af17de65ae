//! Raft's messages to one member, as openraft needs them.

use std::sync::Arc;

use bytes::Bytes;
use futures::{
    FutureExt, Stream, StreamExt,
    future::BoxFuture,
    stream::{BoxStream, FuturesOrdered},
};
use openraft::{
    AnyError, RaftNetworkFactory, RaftNetworkV2,
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
    type_config::alias::SnapshotOf,
};
use opus_core::NodeId;
use opus_ipc::message::Fault;

use super::{PIPELINE_DEPTH, Transport, appends};
use crate::{
    environment::{StoreLane, lock},
    raft::{CopyId, MemberNode, Types, Vote},
    storage::{PAGE_ROWS_MAX, Scan, ScanPage, SnapshotRows},
    trust::Trust,
    wire::{self, Answer, Ask, Header, RaftAnswer, RaftAsk, unavailable},
};

/// openraft's factory of [`MemberLink`].
pub(crate) struct Links(pub(crate) Arc<Transport>);

#[derive(Clone)]
pub(crate) struct MemberLink {
    transport: Arc<Transport>,
    copy: CopyId,
    node: NodeId,
    lane: StoreLane,
}

type Rpc<T> = Result<T, RPCError<Types>>;

impl Links {
    fn to(&self, copy: CopyId, node: MemberNode, lane: StoreLane) -> MemberLink {
        MemberLink {
            transport: Arc::clone(&self.0),
            copy,
            node: node.0,
            lane,
        }
    }
}

impl RaftNetworkFactory<Types> for Links {
    type Network = MemberLink;

    async fn new_client(&mut self, copy: CopyId, node: &MemberNode) -> MemberLink {
        self.to(copy, *node, StoreLane::Log)
    }

    async fn new_heartbeat_client(&mut self, copy: CopyId, node: &MemberNode) -> MemberLink {
        self.to(copy, *node, StoreLane::Urgent)
    }
}

impl MemberLink {
    fn send(&self, lane: StoreLane, ask: RaftAsk) -> BoxFuture<'static, Rpc<RaftAnswer>> {
        let Self {
            transport,
            copy,
            node,
            ..
        } = self.clone();
        if transport.trust() != Trust::Full {
            return futures::future::err(misfit()).boxed();
        }
        let seen = lock(&transport.peers).stamp(node, copy);
        let round_trip = lock(&transport.peers).round_trip(&[node]);
        let round_trip_ms = round_trip.as_millis().try_into().unwrap_or(u16::MAX);
        let header = Header(
            transport.disk.id(),
            copy,
            transport.stamp(),
            seen,
            round_trip_ms,
        );
        let reply = transport.request(node, lane, &Ask::Raft(header, ask));
        let sent_at = (lane == StoreLane::Urgent).then(|| transport.env.now());

        Box::pin(async move {
            let answer = reply.await.map_err(unreachable)?;
            if let Answer::Raft(stamp, answer) = answer {
                let heard = transport.hear(node, copy, Some(stamp));
                if let Some(sent_at) = sent_at {
                    transport.time(node, sent_at);
                }
                return heard.map(|()| answer).map_err(|_| misfit());
            }

            if let Answer::Stranger(other) = answer {
                transport.hear(node, other, None).ok();
            } else if let Answer::Outdated(seen) = answer {
                transport.check_own(Some(seen));
            } else if matches!(answer, Answer::Diverged) {
                transport.mark_diverged();
            }
            Err(misfit())
        })
    }

    fn append(
        &self,
        rpc: AppendEntriesRequest<Types>,
    ) -> BoxFuture<'static, Rpc<AppendResult<Types>>> {
        let (previous, last) = (rpc.prev_log_id, rpc.last_log_id());
        let ask = RaftAsk::Append(
            rpc.vote.into(),
            previous.map(Into::into),
            rpc.entries.into_iter().map(Into::into).collect(),
            rpc.leader_commit.map(Into::into),
        );

        // openraft asserts that a reply names an entry of its request.
        let result = move |answer| match answer {
            RaftAnswer::Appended(matched) if matched == last.map(Into::into) => Ok(Ok(last)),
            RaftAnswer::Conflict(_) => {
                let log_id = previous.ok_or_else(misfit)?;
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            RaftAnswer::Vote(vote) if Vote::from(vote) > rpc.vote => {
                Ok(Err(AppendError::HigherVote(vote.into())))
            }
            RaftAnswer::Appended(_)
            | RaftAnswer::Vote(_)
            | RaftAnswer::Ballot { .. }
            | RaftAnswer::HandedOver => Err(misfit()),
        };
        let answer = self.send(self.lane, ask);
        answer.map(move |answer| result(answer?)).boxed()
    }

    fn append_while_kept(
        &self,
        rpc: AppendEntriesRequest<Types>,
    ) -> BoxFuture<'static, Rpc<AppendResult<Types>>> {
        if self.lane == StoreLane::Urgent {
            // A heartbeat names the last entry of its member, but needs none.
            return self.append(rpc);
        }
        let first = rpc.prev_log_id.map_or(0, |previous| previous.index + 1);
        let (reply, mut kept_from) = (self.append(rpc), self.transport.kept_from.subscribe());
        Box::pin(async move {
            tokio::select! {
                biased;
                _ = kept_from.wait_for(|&kept| kept > first) => Err(misfit()),
                reply = reply => reply,
            }
        })
    }

    async fn ballot(&self, rpc: VoteRequest<Types>, is_trial: bool) -> Rpc<VoteResponse<Types>> {
        let ask = RaftAsk::Vote {
            is_trial,
            vote: rpc.vote.into(),
            last: rpc.last_log_id.map(Into::into),
            handed_over_by: rpc.leadership_transfer_from.map(Into::into),
        };

        let RaftAnswer::Ballot {
            vote,
            is_granted,
            last,
        } = self.send(StoreLane::Urgent, ask).await?
        else {
            return Err(misfit());
        };
        Ok(VoteResponse::new(
            Vote::from(vote),
            last.map(Into::into),
            is_granted,
        ))
    }

    /// Sends all pages of `scan`. Returns the member's vote.
    async fn send_pages(&self, vote: Vote, scan: Arc<Scan>) -> Rpc<Vote> {
        let transfer = self.transport.env.random();
        let mut replies = FuturesOrdered::new();
        let mut after = Bytes::new();
        let mut their_vote = vote;

        for number in 0.. {
            let source = Arc::clone(&scan);
            let page = scan.disk.run(move |_| {
                let page = source.page(&after, PAGE_ROWS_MAX)?;
                source.release(after);
                page.iter().try_for_each(ScanPage::verify).map(|()| page)
            });
            let page = page.await;
            let page = page.map_err(unavailable).flatten().map_err(unreachable)?;
            let (rows, is_last) = (page.rows, page.next.is_none());
            after = page.next.unwrap_or_default();

            let page = RaftAsk::Page {
                vote: vote.into(),
                transfer,
                number,
                rows,
                summary: Box::new(scan.summary.clone()),
                is_last,
            };
            replies.push_back(self.send(StoreLane::Log, page));

            while is_last || replies.len() == PIPELINE_DEPTH {
                match replies.next().await.transpose()? {
                    Some(RaftAnswer::Vote(vote)) => their_vote = vote.into(),
                    Some(_) => return Err(misfit()),
                    None => break,
                }
            }
            if is_last || their_vote > vote {
                break;
            }
        }
        Ok(their_vote)
    }
}

impl RaftNetworkV2<Types> for MemberLink {
    type SnapshotData = SnapshotRows;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Rpc<AppendResult<Types>> {
        self.append(rpc).await
    }

    fn stream_append<S>(
        &mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'_, Rpc<BoxStream<'_, Rpc<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let awaited = self.transport.awaited.subscribe();
        let replies = appends::gathered(input, awaited, |rpc| self.append_while_kept(rpc));
        futures::future::ok(replies.boxed()).boxed()
    }

    async fn vote(&mut self, rpc: VoteRequest<Types>, _: RPCOption) -> Rpc<VoteResponse<Types>> {
        self.ballot(rpc, false).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _: RPCOption,
    ) -> Rpc<VoteResponse<Types>> {
        self.ballot(rpc, true).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<Types, SnapshotRows>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let SnapshotRows::Scan(scan) = snapshot.snapshot else {
            return Err(misfit().into());
        };

        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            vote = self.send_pages(vote, scan) => Ok(SnapshotResponse::new(vote?)),
        }
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Rpc<TransferLeaderResponse<Types>> {
        let ask = RaftAsk::HandOver {
            vote: (*rpc.from_leader()).into(),
            to: *rpc.to_node_id(),
            last: rpc.last_log_id().copied().map(Into::into),
        };
        self.send(StoreLane::Urgent, ask).await.map(|_| Ok(()))
    }
}

fn unreachable(fault: Fault) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error(fault.msg)))
}

fn misfit() -> RPCError<Types> {
    unreachable(wire::unexpected())
}
