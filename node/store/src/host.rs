//! A running copy: the writes and reads of its callers.
//!
//! Each method makes one attempt, and fails at once without a leader. [`crate::caller`] retries.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::StreamExt;
use openraft::{
    Instant as _, ReadPolicy, ServerState, async_runtime::watch::WatchReceiver as _,
    raft::WriteOption,
};
use opus_core::NodeId;
use opus_ipc::message::{Code, Fault};
use tokio::{
    sync::{Notify, Semaphore, watch},
    time::timeout,
};

use crate::{
    app::{StoreApp, StoreId},
    backlog::Backlog,
    command::{Command, Settings, Write, WriteOutcome},
    environment::{Environment, StoreLane, lock},
    freshness::Freshness,
    peers::Peers,
    raft::{self, CopyId, MemberNode, Proposal, Raft, Runtime},
    storage::{Disk, Log, Machine, ReadView, Summary},
    transport::{Links, Transport},
    trust::Trust,
    wire::{self, Age, Answer, Ask, Query, Reply, unavailable, unexpected, unknown},
};

mod elections;
mod follower;
mod recovery;
mod survey;
mod upkeep;

/// Limit of one attempt. It exceeds a caller's patience, so that a slow write is not sent again.
const ATTEMPT_TIME_MAX: Duration = Duration::from_millis(7_500);

/// The application of a copy. `None` between the founding and the first spec.
pub(crate) type AppWatch = watch::Receiver<Option<Arc<StoreApp>>>;

pub(crate) struct RunningCopy {
    raft: Raft,
    log: Log,
    machine: Machine,
    summary: watch::Receiver<Summary>,
    transport: Arc<Transport>,
    app: AppWatch,
    backlog: Mutex<Backlog>,
    freshness: Mutex<Freshness>,
    /// When this copy last took a leader's message or gave a vote, or else when it started.
    /// `None`: that leader has closed its connections.
    led_at: watch::Sender<Option<Duration>>,
    read_begun: Notify,
    round_confirmed: Notify,
    /// The snapshot that is arriving. Its pages take this lock in order.
    incoming: Arc<tokio::sync::Mutex<Option<follower::Transfer>>>,
}

impl RunningCopy {
    /// Starts Raft on `disk`. The copy is complete once [`Self::run`] is polled too.
    pub(crate) async fn start(
        env: Arc<dyn Environment>,
        store: StoreId,
        disk: &Arc<Disk>,
        app: AppWatch,
    ) -> io::Result<Self> {
        let (log, machine) = (Log::new(disk), Machine::open(disk).await?);
        let seed = env.random();
        let transport = Arc::new(Transport::new(env, store, Arc::clone(disk)));

        let links = Links(Arc::clone(&transport));
        let config = Arc::new(raft::config(disk.doubt().is_none()));
        let raft = Raft::new(disk.id(), config, links, log.clone(), machine.clone());
        let raft = Runtime::scope(seed, Box::pin(raft)).await;

        Ok(Self {
            led_at: watch::Sender::new(Some(transport.env.now())),
            raft: raft.map_err(io::Error::other)?,
            summary: machine.summary(),
            log,
            machine,
            transport,
            app,
            backlog: Mutex::default(),
            freshness: Mutex::default(),
            read_begun: Notify::new(),
            round_confirmed: Notify::new(),
            incoming: Arc::default(),
        })
    }

    pub(crate) async fn stop(&self) {
        // A core that has failed is stopped already.
        self.raft.shutdown().await.ok();
    }

    /// Makes this new copy the only voter of its group.
    pub(crate) async fn found(&self, settings: Settings) -> Result<(), Fault> {
        let me = (self.disk().id(), MemberNode(self.env().me()));
        let members = std::collections::BTreeMap::from([me]);
        self.raft.initialize(members).await.map_err(unavailable)?;

        let waiting = self.raft.wait(Some(ATTEMPT_TIME_MAX));
        let elected = waiting.state(ServerState::Leader, "founding").await;
        elected.map_err(unavailable)?;
        self.commit(&[Command::Configure(settings)]).await?;
        self.disk().flush().await.map_err(unavailable)
    }

    /// Passes writes to the leader.
    pub(crate) async fn write(&self, writes: Vec<Write>) -> Reply {
        self.require_trust()?;
        let leader = self.leader()?;
        if leader == self.env().me() {
            return self.propose(writes).await;
        }

        let reply = self
            .transport
            .request(leader, StoreLane::Calls, &Ask::Propose(writes));
        let written = async {
            let answer = reply.await?;
            if let Answer::Written(index, _) = answer
                && self.is_lax()
            {
                self.await_applied(index).await;
            }
            Ok(answer)
        };
        self.under_one_leader(written).await
    }

    /// [`Self::propose`] for another member.
    pub(crate) async fn propose_for_member(&self, writes: Vec<Write>) -> Reply {
        let answer = self.propose(writes).await?;
        if let Answer::Written(index, _) = answer
            && self.is_lax()
        {
            self.transport.hurry(index);
        }
        Ok(answer)
    }

    /// [`Self::read_index`] for another member, which then waits for that entry.
    pub(crate) async fn read_index_for_member(&self) -> Reply {
        let index = self.read_index().await?;
        self.transport.hurry(index);
        Ok(Answer::Index(index))
    }

    /// Appends writes in their order, if this copy leads.
    pub(crate) async fn propose(&self, writes: Vec<Write>) -> Reply {
        if !self.is_leading() || self.is_founder_alone() {
            return Err(no_majority());
        }

        let index = self.index();
        if (writes.iter()).all(|write| write.id.floor < index && write.id.is_expired_at(index)) {
            return Ok(Answer::Written(
                index,
                vec![WriteOutcome::Expired; writes.len()],
            ));
        }

        let last = self.raft.metrics().borrow_watched().last_log_index;
        let (now, round_trip) = (self.env().now(), self.round_trip());
        if !lock(&self.backlog).admits(now, index, last.unwrap_or(0), round_trip) {
            let cause = "writes arrive faster than the other hosts receive them";
            return Err(Fault::new(Code::Busy, cause));
        }
        let commands: Vec<_> = writes.into_iter().map(Command::Write).collect();
        self.commit(&commands).await
    }

    /// `turns` bounds the results that are in memory before their caller takes them.
    pub(crate) async fn read(
        &self,
        query: Query,
        age: Age,
        after: u64,
        turns: &Semaphore,
    ) -> Reply {
        self.await_fresh(age, after).await?;

        let _turn = turns.acquire().await.map_err(unavailable)?;
        let answer = self.disk().read(move |disk| {
            let view = ReadView::open(disk)?;
            Ok(match query {
                Query::Values(keys) => {
                    let values = view.values(&keys)?;
                    values.map_or_else(Answer::Refused, Answer::Values)
                }
                Query::Secrets => Answer::Secrets(view.secrets()?),
            })
        });
        answer.await.map_err(unavailable)
    }

    /// Waits until the copy is as fresh as `age` demands, and includes the index `after`.
    pub(crate) async fn await_fresh(&self, age: Age, after: u64) -> Result<(), Fault> {
        if !self.has_data() {
            return Err(no_data());
        }
        let Age::Within(staleness_ms) = age else {
            return Ok(());
        };
        self.require_trust()?;
        if !self.is_voter() {
            return Err(unavailable("it does not vote"));
        }

        let fresh = async {
            if let Some(staleness_ms) = staleness_ms {
                self.await_round(Duration::from_millis(staleness_ms)).await;
            }
            // A round covers `after` too, and ends even if a restore has shortened the log.
            if staleness_ms != Some(0) && self.index() < after {
                tokio::select! {
                    biased;
                    () = self.await_applied(after) => {}
                    () = self.await_round(Duration::ZERO) => {}
                }
            }
        };
        let fresh = timeout(ATTEMPT_TIME_MAX, fresh).await;
        fresh.map_err(|_| no_majority())
    }

    /// The commit index, after a majority has confirmed that this copy leads.
    pub(crate) async fn read_index(&self) -> Result<u64, Fault> {
        self.require_trust()?;
        let confirmed = self.raft.get_read_log_id(ReadPolicy::ReadIndex).await;
        let (read, _) = confirmed.map_err(|_| no_majority())?;
        Ok(read.index())
    }

    /// The last applied entry.
    pub(crate) fn index(&self) -> u64 {
        self.summary.borrow().index()
    }

    pub(crate) fn has_data(&self) -> bool {
        self.summary.borrow().totals.settings.is_some()
    }

    /// Whether it votes, and has had all that its last leader had committed.
    pub(crate) fn is_whole(&self) -> bool {
        self.has_data() && self.is_voter() && self.require_trust().is_ok()
    }

    pub(crate) fn disk(&self) -> &Arc<Disk> {
        &self.transport.disk
    }

    /// Whether the spec or the log lists `node`. Either may be ahead of the other.
    pub(crate) fn knows(&self, node: NodeId) -> bool {
        if self.app().is_some_and(|app| app.table.has_member(node)) {
            return true;
        }

        let metrics = self.raft.metrics();
        let members = Arc::clone(&metrics.borrow_watched().membership_config);
        members
            .membership()
            .nodes()
            .any(|(_, member)| member.0 == node)
    }

    fn env(&self) -> &dyn Environment {
        &*self.transport.env
    }

    fn app(&self) -> Option<Arc<StoreApp>> {
        self.app.borrow().clone()
    }

    /// Whether a copy answers reads when it is cut off. It then applies its node's writes before it
    /// acknowledges them.
    fn is_lax(&self) -> bool {
        self.app()
            .is_some_and(|app| app.table.staleness_ms.is_none())
    }

    fn require_trust(&self) -> Result<(), Fault> {
        let problem = self.transport.trust().problem();
        problem.map_or(Ok(()), |problem| Err(unavailable(problem)))
    }

    fn voters(&self) -> Vec<(CopyId, NodeId)> {
        let members = Arc::clone(&self.raft.metrics().borrow_watched().membership_config);
        let members = members.membership();
        let voters = members.voter_ids();
        voters
            .filter_map(|copy| Some((copy, members.get_node(&copy)?.0)))
            .collect()
    }

    fn voter_nodes(&self) -> Vec<NodeId> {
        self.voters().into_iter().map(|(_, node)| node).collect()
    }

    /// Whether the store is new, and most of its hosts have yet to vote.
    fn is_founder_alone(&self) -> bool {
        if !self.summary.borrow().totals.is_unwritten() {
            return false;
        }
        self.app().is_some_and(|app| {
            let voting = self.voter_nodes().into_iter();
            2 * voting.filter(|&node| app.table.has_host(node)).count() <= app.table.hosts.len()
        })
    }

    fn is_voter(&self) -> bool {
        self.raft.voter_ids().any(|voter| voter == self.disk().id())
    }

    /// Whether this copy leads, and a majority has answered it recently.
    fn is_leading(&self) -> bool {
        let silence_max = Peers::leader_silence_max(self.round_trip());
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let is_alone = metrics.membership_config.membership().voter_ids().count() == 1;
        let answered_at = metrics.last_quorum_acked.as_ref();

        metrics.state == ServerState::Leader
            && self.transport.trust() == Trust::Full
            && (is_alone || answered_at.is_some_and(|at| at.elapsed() < silence_max))
    }

    /// The node of the leader, unless that has gone silent.
    fn leader(&self) -> Result<NodeId, Fault> {
        let leader = self.raft.metrics().borrow_watched().current_leader;
        let leader = leader.ok_or_else(no_majority)?;
        if leader == self.disk().id() {
            return Ok(self.env().me());
        }

        let peers = lock(&self.transport.peers);
        let node = peers.node_of(leader).ok_or_else(no_majority)?;
        let is_live = peers.live_copy(self.env().now(), node).is_some();
        is_live.then_some(node).ok_or_else(no_majority)
    }

    /// Ends `attempt` when the leader changes, because a dead one never replies.
    async fn under_one_leader<T>(
        &self,
        attempt: impl Future<Output = Result<T, Fault>>,
    ) -> Result<T, Fault> {
        let mut server = self.raft.server_metrics();
        let leader = server.borrow_watched().current_leader;
        let replaced = async {
            while server.borrow_watched().current_leader == leader {
                if server.changed().await.is_err() {
                    break;
                }
            }
        };

        tokio::select! {
            biased;
            result = attempt => result,
            _ = timeout(ATTEMPT_TIME_MAX, replaced) => Err(unknown(no_majority().msg)),
        }
    }

    async fn commit(&self, commands: &[Command]) -> Reply {
        let proposals: Vec<_> = commands.iter().map(wire::encode).map(Proposal).collect();
        let written = async {
            let results = self
                .raft
                .client_write_many(proposals, WriteOption::default());
            let mut results = results.await.ok()?;
            let (mut index, mut outcomes) = (0, Vec::new());
            while let Some(result) = results.next().await {
                let written = result.ok()?.ok()?;
                index = written.log_id.index;
                outcomes.extend(written.response);
            }
            Some(Answer::Written(index, outcomes))
        };

        // Even an entry that this copy has dropped may be committed by another.
        let written = async { written.await.ok_or_else(|| unknown(no_majority().msg)) };
        self.under_one_leader(written).await
    }

    async fn await_applied(&self, index: u64) {
        let mut summary = self.summary.clone();
        // `self.machine` holds the sender.
        summary
            .wait_for(|summary| summary.index() >= index)
            .await
            .ok();
    }

    async fn await_round(&self, staleness: Duration) {
        let read = lock(&self.freshness).begin_read(self.env().now(), staleness);
        self.read_begun.notify_one();

        loop {
            let confirmed = self.round_confirmed.notified();
            if lock(&self.freshness).allows(read) {
                return;
            }
            confirmed.await;
        }
    }

    /// See [`crate::freshness`].
    async fn run_round(&self) -> Result<(), Fault> {
        let leader = self.leader()?;
        let round = lock(&self.freshness).begin_round(self.env().now());

        let index = if leader == self.env().me() {
            self.read_index().await?
        } else {
            let reply = self
                .transport
                .request(leader, StoreLane::Urgent, &Ask::ReadIndex);
            let Answer::Index(index) = reply.await? else {
                return Err(unexpected());
            };
            index
        };
        self.await_applied(index).await;

        lock(&self.freshness).confirm(round);
        self.round_confirmed.notify_waiters();
        Ok(())
    }
}

fn no_majority() -> Fault {
    unavailable("it reaches no majority")
}

fn no_data() -> Fault {
    unavailable("it has not received the store yet")
}
