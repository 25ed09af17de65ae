//! The standing tasks of a copy: rounds, greetings, compaction, and following the spec.

use std::{collections::BTreeSet, convert::Infallible, io, pin::pin, time::Duration};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use openraft::{ChangeMembers, RaftMetrics, ServerState, async_runtime::watch::WatchReceiver as _};
use opus_ipc::message::Fault;
use tokio::time::{sleep, timeout};

use super::RunningCopy;
use crate::{
    command::{Command, Settings},
    environment::lock,
    members::{GroupMember, MemberChange, RaftGroup},
    raft::{MemberNode, Types},
    trust::{Doubt, Trust},
    wire::{Stamp, unknown},
};

const TICK: Duration = Duration::from_millis(250);
const ROUND_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Interval of a leader's greetings to hosts that it does not hear.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// Interval of a follower's greetings. They compare the copies, and keep its links open, so that an
/// election needs no dial.
const GREETING_INTERVAL: Duration = Duration::from_secs(20);
/// Entries that a member may lack when it begins to vote.
const LAG_MAX: u64 = 128;

impl RunningCopy {
    /// Runs until the copy cannot go on. Returns the cause.
    pub(crate) async fn run(&self) -> io::Error {
        tokio::select! {
            biased;
            failure = self.maintain() => failure,
            Err(failure) = self.recover() => failure,
            failure = self.replace_lost_voter() => failure,
            never = self.stand_for_elections() => match never {},
            never = self.serve_rounds() => match never {},
            never = self.greet_members() => match never {},
            never = self.follow_spec() => match never {},
        }
    }

    /// The group, if this copy leads it and no change is under way.
    pub(super) fn group(&self) -> Option<RaftGroup> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let stored = &metrics.membership_config;
        let is_committed = stored.log_id() == metrics.committed_membership_config.log_id();
        if metrics.state != ServerState::Leader || !is_committed {
            return None;
        }

        let (now, nodes) = (self.env().now(), self.member_nodes());
        let peers = lock(&self.transport.peers);
        let live = nodes
            .into_iter()
            .filter_map(|node| Some((node, peers.live_copy(now, node)?)));

        let membership = stored.membership();
        let matched = metrics.replication.as_ref()?;
        let applied = self.index();
        let members = membership.nodes().map(|(&copy, node)| {
            let matched = matched.get(&copy).copied().flatten();
            GroupMember {
                copy,
                node: node.0,
                is_voter: membership.voter_ids().any(|voter| voter == copy),
                has_caught_up: matched.is_some_and(|last| last.index + LAG_MAX >= applied),
            }
        });

        Some(RaftGroup {
            leader: metrics.id,
            members: members.collect(),
            joint_target: membership.get_joint_config().get(1).cloned(),
            live: live.chain([(self.env().me(), metrics.id)]).collect(),
        })
    }

    async fn maintain(&self) -> io::Error {
        let mut index = self.index();
        loop {
            let checkpoint_begun = self.disk().checkpoint_begun.notified();
            timeout(TICK, checkpoint_begun).await.ok();

            let running = self.raft.metrics().borrow_watched().running_state.clone();
            if let Some(failure) = self.disk().failure() {
                return failure;
            } else if let Err(cause) = self.store_doubt().await {
                return cause;
            } else if let Err(refusal) = self.env().check_size(self.transport.store) {
                return refusal;
            } else if let Err(fatal) = running.and(self.compact().await) {
                return io::Error::other(fatal);
            }

            let result = if std::mem::replace(&mut index, self.index()) == self.index() {
                // While entries arrive, their syncs suffice.
                self.disk().flush().await
            } else {
                self.drop_transfer().await
            };
            if let Err(failure) = result {
                return failure;
            }
        }
    }

    /// Errors: there is a new doubt, with which the copy must start again.
    async fn store_doubt(&self) -> io::Result<()> {
        let (trust, outdated_by) = (self.transport.trust(), self.transport.outdated_by());
        let (doubt, cause) = match (trust, outdated_by) {
            _ if self.disk().doubt() == Some(Doubt::Diverged) => return Ok(()),
            (Trust::Diverged, _) => (Doubt::Diverged, trust.problem()),
            (_, Some(_)) => (
                Doubt::Restored,
                Some("its file is older than what it has confirmed"),
            ),
            (_, None) => return Ok(()),
        };

        let seen = outdated_by.map_or(0, |Stamp(syncs, _)| syncs);
        self.disk()
            .run(move |disk| disk.set_doubt(Some(doubt), seen))
            .await?;
        Err(io::Error::new(
            io::ErrorKind::Interrupted,
            cause.unwrap_or_default(),
        ))
    }

    /// Also shows a core that has panicked, which its metrics do not.
    async fn compact(&self) -> Result<(), openraft::errors::Fatal<Types>> {
        self.raft.is_initialized().await?;
        let Some(last) = self.last_to_drop() else {
            return Ok(());
        };

        // openraft drops only what its last snapshot covers. After a late one, a tick goes on.
        self.raft.trigger().snapshot().await?;
        let covered = |metrics: &RaftMetrics<Types>| metrics.snapshot.map(|last| last.index);
        let waiting = self.raft.wait(Some(TICK));
        let built = waiting.metrics(|it| covered(it) >= Some(last), "snapshot");
        built.await.ok();

        let covered = covered(&self.raft.metrics().borrow_watched());
        if let Some(last) = covered.min(Some(last)) {
            self.raft.trigger().purge_log(last).await?;
            self.transport.give_up(last);
        }
        Ok(())
    }

    fn last_to_drop(&self) -> Option<u64> {
        let space = Some(self.summary.borrow().space()).filter(|it| it.quota > 0)?;
        let metrics = self.raft.metrics().borrow_watched().clone();
        let applied = metrics.purged.map_or(0, |purged| purged.index + 1)..=self.index();

        let now = self.env().now();
        let peers = lock(&self.transport.peers);
        let is_live = |copy| {
            let node = peers.node_of(copy);
            node.is_some_and(|node| peers.live_copy(now, node).is_some())
        };
        let live = metrics
            .replication
            .iter()
            .flatten()
            .filter(|(copy, _)| is_live(**copy));
        let slowest = live
            .map(|(_, matched)| matched.map_or(0, |last| last.index))
            .min();

        space.last_to_drop(&applied, self.log.bytes(), slowest)
    }

    #[expect(clippy::infinite_loop, reason = "its caller cancels it")]
    async fn serve_rounds(&self) -> Infallible {
        loop {
            let wait = lock(&self.freshness).next_round_in(self.env().now());
            match wait {
                None => self.read_begun.notified().await,
                Some(Duration::ZERO) => {
                    if self.under_one_leader(self.run_round()).await.is_err() {
                        sleep(ROUND_RETRY_DELAY).await;
                    }
                }
                Some(wait) => drop(timeout(wait, self.read_begun.notified()).await),
            }
        }
    }

    async fn greet_members(&self) -> Infallible {
        let mut all_due_at = Duration::ZERO;
        let (mut asked, mut greetings) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            let now = self.env().now();
            let mut nodes = self.member_nodes();

            if self.raft.is_leader() {
                let peers = lock(&self.transport.peers);
                nodes.retain(|&node| peers.live_copy(now, node).is_none());
            } else if now >= all_due_at && self.is_voter() {
                all_due_at = now + GREETING_INTERVAL;
            } else {
                nodes.clear();
            }

            // A silent node must not delay the search for the others.
            for node in nodes.into_iter().filter(|&node| asked.insert(node)) {
                greetings.push(self.greet(node).map(move |_| node));
            }
            let mut pause = pin!(sleep(SEARCH_INTERVAL));
            loop {
                tokio::select! {
                    biased;
                    Some(node) = greetings.next() => {
                        asked.remove(&node);
                    }
                    () = &mut pause => break,
                }
            }
        }
    }

    #[expect(clippy::infinite_loop, reason = "its caller cancels it")]
    async fn follow_spec(&self) -> Infallible {
        loop {
            match self.under_one_leader(self.take_step()).await {
                Ok(true) => tokio::task::yield_now().await,
                Ok(false) => sleep(TICK).await,
                Err(fault) => {
                    tracing::debug!(%fault, "failed to change the members of a store");
                    sleep(TICK).await;
                }
            }
        }
    }

    /// Returns whether the next step may follow at once.
    async fn take_step(&self) -> Result<bool, Fault> {
        let settings = self.summary.borrow().totals.settings.clone();
        let (Some(settings), Some(app), true) = (settings, self.app(), self.is_leading()) else {
            return Ok(false);
        };

        // The members follow the log, so a leader with an older spec undoes nothing.
        let is_deployed = settings.version == 0 && app.version > 0;
        let is_outdated = is_deployed || !settings.agree_with(&app.table);
        if app.version >= settings.version && is_outdated {
            let settings = Settings::new(&app.table, app.version);
            return self
                .commit(&[Command::Configure(settings)])
                .await
                .map(|_| true);
        }

        let Some(step) = self
            .group()
            .and_then(|group| group.next_step(&settings.hosts))
        else {
            return Ok(false);
        };
        tracing::debug!(?step, "changing the members of a store");

        let change = match step {
            MemberChange::AddLearner { copy, node } => {
                ChangeMembers::AddNodes([(copy, MemberNode(node))].into())
            }
            MemberChange::RemoveLearner(copy) => ChangeMembers::RemoveNodes(BTreeSet::from([copy])),
            MemberChange::SetVoters(voters) => ChangeMembers::ReplaceAllVoters(voters),
            MemberChange::HandOver(copy) => {
                let begun = self.raft.trigger().transfer_leader(copy).await;
                return begun.map(|()| false).map_err(unknown);
            }
        };
        let changed = self.raft.change_membership(change, false).await;
        changed.map(|_| true).map_err(unknown)
    }
}
