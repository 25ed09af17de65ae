//! Requests to other nodes, and Raft's messages among them.

use std::{
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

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
use tokio::{sync::watch, time::timeout};

use crate::{
    app::StoreId,
    environment::{Environment, LinkError, StoreLane, lock},
    peers::{Peers, is_outdated},
    raft::{CopyId, MemberNode, Types, Vote},
    storage::{Disk, PAGE_ROWS_MAX, Scan, ScanPage, SnapshotRows},
    trust::Trust,
    wire::{self, Answer, Ask, Header, RaftAnswer, RaftAsk, Reply, Stamp, unavailable, unknown},
};

mod appends;

/// Appends or pages without a reply. A write then need not wait for the previous one's round trip.
const PIPELINE_DEPTH: usize = 8;

/// The link of one copy to the other members.
pub(crate) struct Transport {
    pub(crate) env: Arc<dyn Environment>,
    pub(crate) store: StoreId,
    pub(crate) disk: Arc<Disk>,
    pub(crate) peers: Mutex<Peers>,
    /// The highest commit that a member is known to wait for.
    awaited: watch::Sender<u64>,
    /// The first entry that the log keeps.
    kept_from: watch::Sender<u64>,
    trust: Mutex<Trust>,
    opened_with: Stamp,
    /// A higher stamp that a member has seen of this copy's earlier file.
    outdated_by: OnceLock<Stamp>,
}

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

/// Sends a request now, and awaits its reply.
pub(crate) fn request(
    env: &dyn Environment,
    store: StoreId,
    peer: NodeId,
    lane: StoreLane,
    ask: &Ask,
) -> BoxFuture<'static, Reply> {
    let request = wire::encode(&(store, ask));
    exchange(env, peer, lane, request, Duration::ZERO)
}

fn exchange(
    env: &dyn Environment,
    peer: NodeId,
    lane: StoreLane,
    request: Bytes,
    round_trip: Duration,
) -> BoxFuture<'static, Reply> {
    let near = Duration::from_millis(match lane {
        StoreLane::Urgent => 2_500,
        StoreLane::Calls => 8_000,
        // Installing a large snapshot takes long. The urgent lane notices a dead connection.
        StoreLane::Log => 90_000,
    });
    // The peer may have to ask a majority.
    let patience = near + 2 * round_trip;
    // A broken link fails its requests sooner. This catches a peer that only answers others.
    let reply = timeout(patience * 5 / 4, env.send(peer, lane, request, patience));

    Box::pin(async move {
        match reply.await.unwrap_or(Err(LinkError::Lost)) {
            Ok(reply) => wire::decode::<Reply>(&reply).map_err(unknown)?,
            Err(error @ LinkError::Lost) => Err(unknown(error)),
            Err(error @ LinkError::NotSent) => Err(unavailable(error)),
        }
    })
}

impl Transport {
    pub(crate) fn new(env: Arc<dyn Environment>, store: StoreId, disk: Arc<Disk>) -> Self {
        let [low, high, ..] = env.random().to_le_bytes();
        Self {
            opened_with: Stamp(disk.syncs(), u16::from_le_bytes([low, high])),
            trust: Mutex::new(Trust::of(disk.doubt())),
            env,
            store,
            disk,
            peers: Mutex::default(),
            awaited: watch::Sender::default(),
            kept_from: watch::Sender::default(),
            outdated_by: OnceLock::new(),
        }
    }

    pub(crate) fn request(
        &self,
        peer: NodeId,
        lane: StoreLane,
        ask: &Ask,
    ) -> BoxFuture<'static, Reply> {
        let round_trip = lock(&self.peers).round_trip(&[peer]);
        let request = wire::encode(&(self.store, ask));
        exchange(&*self.env, peer, lane, request, round_trip)
    }

    /// Lets the members learn at once that the entry `index` is committed.
    pub(crate) fn hurry(&self, index: u64) {
        raise(&self.awaited, index);
    }

    /// Fails the appends of entries up to `last`. openraft keeps these while it sends them, so a
    /// member that is slower than the writes would let the log grow for ever.
    pub(crate) fn give_up(&self, last: u64) {
        raise(&self.kept_from, last + 1);
    }

    pub(crate) fn stamp(&self) -> Stamp {
        Stamp(self.disk.syncs(), self.opened_with.1)
    }

    pub(crate) fn outdated_by(&self) -> Option<Stamp> {
        self.outdated_by.get().copied()
    }

    pub(crate) fn trust(&self) -> Trust {
        *lock(&self.trust)
    }

    /// Has no effect if a new doubt has come in between.
    pub(crate) fn change_trust(&self, from: Trust, to: Trust) {
        let mut trust = lock(&self.trust);
        if *trust == from && self.outdated_by().is_none() {
            *trust = to;
        }
    }

    pub(crate) fn mark_diverged(&self) {
        *lock(&self.trust) = Trust::Diverged;
    }

    /// Errors: the reply of a copy that takes no part in Raft.
    pub(crate) fn require_voice(&self) -> Result<(), Box<Reply>> {
        match self.trust() {
            Trust::Full | Trust::Behind(_) => Ok(()),
            Trust::Diverged => Err(Box::new(Ok(Answer::Diverged))),
            trust @ Trust::Restored => Err(Box::new(Err(unavailable(
                trust.problem().unwrap_or_default(),
            )))),
        }
    }

    /// Checks the header of a Raft message. Errors: the reply to send instead.
    pub(crate) fn admit(&self, node: NodeId, header: Header) -> Result<(), Box<Reply>> {
        let Header(from, to, stamp, seen, round_trip_ms) = header;
        let heard = self.hear(node, from, Some(stamp));
        // A follower asks too rarely to notice a change.
        lock(&self.peers).time(node, Duration::from_millis(round_trip_ms.into()));
        if to != self.disk.id() {
            return Err(Box::new(Ok(Answer::Stranger(self.disk.id()))));
        }

        self.check_own(seen);
        self.require_voice()?;
        heard.map_err(|highest| Box::new(Ok(Answer::Outdated(highest))))
    }

    /// See [`Peers::hear`].
    pub(crate) fn hear(
        &self,
        node: NodeId,
        copy: CopyId,
        stamp: Option<Stamp>,
    ) -> Result<(), Stamp> {
        lock(&self.peers).hear(self.env.now(), node, copy, stamp)
    }

    /// See [`Peers::time`].
    pub(crate) fn time(&self, node: NodeId, sent_at: Duration) {
        lock(&self.peers).time(node, self.env.now().saturating_sub(sent_at));
    }

    fn check_own(&self, seen: Option<Stamp>) {
        if let Some(seen) = seen.filter(|&seen| is_outdated(self.opened_with, seen)) {
            self.change_trust(Trust::Full, Trust::Restored);
            self.outdated_by.get_or_init(|| seen);
        }
    }
}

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

fn raise(index: &watch::Sender<u64>, to: u64) {
    index.send_if_modified(|index| std::mem::replace(index, to.max(*index)) < to);
}

fn unreachable(fault: Fault) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error(fault.msg)))
}

fn misfit() -> RPCError<Types> {
    unreachable(wire::unexpected())
}
