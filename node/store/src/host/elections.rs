//! When a copy gives its leader up, and stands for election.
//!
//! openraft's timeouts are fixed. So its lease is long, and a copy ends it once the leader has been
//! silent for longer than the round trips explain, or has closed its connections. No read relies on
//! that lease.

use std::{convert::Infallible, time::Duration};

use openraft::{async_runtime::watch::WatchReceiver as _, raft::TransferLeaderRequest};
use opus_core::NodeId;
use tokio::time::{sleep, timeout};

use super::RunningCopy;
use crate::{environment::lock, peers::Peers, trust::Trust};

/// A candidate's wait for its ballots between near hosts.
const ELECTION_TIME: Duration = Duration::from_secs(1);
/// The longest draw that keeps two candidates apart.
const ELECTION_DRAW_MS: u64 = 300;

impl RunningCopy {
    /// The longest round trip to a voter.
    pub(crate) fn round_trip(&self) -> Duration {
        let voters = self.voter_nodes();
        lock(&self.transport.peers).round_trip(&voters)
    }

    /// `node` has no connection any more.
    pub(crate) fn on_closed(&self, node: NodeId) {
        if self.leader() == Ok(node) {
            self.led_at.send_replace(None);
        }
    }

    /// This copy has taken a leader's message, or given a vote.
    pub(super) fn renew_loyalty(&self) {
        // Only the loss of a leader wakes `stand_for_elections`.
        self.led_at.send_if_modified(|led_at| {
            *led_at = Some(self.env().now());
            false
        });
    }

    /// Ends openraft's lease, unless the leader may be alive.
    pub(super) async fn drop_silent_leader(&self) {
        if self.loyalty_left().is_zero() && !self.raft.is_leader() {
            let vote = self.raft.metrics().borrow_watched().vote;
            let nobody = !self.disk().id();
            let request = TransferLeaderRequest::new(vote, nobody, None);
            // `maintain` notices a core that has failed.
            self.raft.handle_transfer_leader(request).await.ok();
        }
    }

    #[expect(clippy::infinite_loop, reason = "its caller cancels it")]
    pub(super) async fn stand_for_elections(&self) -> Infallible {
        let mut led_at = self.led_at.subscribe();
        // A lone voter need not wait for a leader.
        sleep(ELECTION_TIME).await;
        loop {
            while !self.loyalty_left().is_zero() && self.voter_nodes().len() > 1 {
                timeout(self.loyalty_left(), led_at.changed()).await.ok();
            }
            let before = *led_at.borrow_and_update();
            sleep(Duration::from_millis(
                self.env().random() % ELECTION_DRAW_MS,
            ))
            .await;

            if *led_at.borrow() == before {
                if self.transport.trust() == Trust::Full && !self.raft.is_leader() {
                    self.drop_silent_leader().await;
                    self.raft.trigger().elect(true).await.ok();
                }
                // A trial and a vote take a round trip each.
                sleep(ELECTION_TIME + 3 * self.round_trip()).await;
            }
        }
    }

    fn loyalty_left(&self) -> Duration {
        let silence_max = Peers::leader_silence_max(self.round_trip());
        let end = self.led_at.borrow().map(|led_at| led_at + silence_max);
        end.unwrap_or_default().saturating_sub(self.env().now())
    }
}
