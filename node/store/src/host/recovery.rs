//! Takes a copy through the states of [`crate::trust`].

use std::{collections::BTreeMap, convert::Infallible, io, time::Duration};

use futures::future::join_all;
use openraft::{async_runtime::watch::WatchReceiver as _, raft::VoteRequest};
use opus_core::NodeId;
use opus_ipc::message::Fault;
use tokio::time::{sleep, timeout};

use super::RunningCopy;
use crate::{
    environment::StoreLane,
    raft::{LogId, Vote},
    storage::damaged,
    trust::{Doubt, Floor, Standing, Trust, contradicts, floor_of},
    wire::{Answer, Ask, unavailable},
};

const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Time for a near leader's confirmation.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);

impl RunningCopy {
    pub(crate) async fn standing(&self) -> Standing {
        let confirmed = timeout(CONFIRMATION_TIMEOUT + self.round_trip(), self.read_index()).await;
        Standing {
            vote: self.log.vote().map(Into::into),
            last: self.log.last().map(Into::into),
            voters: self.voters(),
            leads: matches!(confirmed, Ok(Ok(_))),
        }
    }

    /// Ends the doubt of a restored or emptied copy. Returns only with a failure.
    pub(super) async fn recover(&self) -> io::Result<Infallible> {
        if self.disk().doubt() == Some(Doubt::Restored) {
            let floor = self.await_floor().await;
            self.adopt_vote(floor).await?;
            (self.transport).change_trust(Trust::Restored, Trust::Behind(floor.last));
        }

        if let behind @ Trust::Behind(floor) = self.transport.trust() {
            while self.log.last() < floor {
                sleep(RETRY_DELAY).await;
            }
            if self.transport.trust() == behind {
                self.disk().run(|disk| disk.set_doubt(None, 0)).await?;
                self.transport.change_trust(behind, Trust::Full);
                self.raft.runtime_config().elect(true);
            }
        }
        std::future::pending().await
    }

    /// Of two voters, the other cannot admit a new file alone. But it has every acknowledged write,
    /// so this file may pass for the oldest backup of the lost one. Returns why the copy restarts.
    pub(super) async fn replace_lost_voter(&self) -> io::Error {
        loop {
            sleep(CONFIRMATION_TIMEOUT).await;
            let app = self.app().filter(|app| app.table.members().count() == 2);
            let Some(app) = app.filter(|_| !self.is_voter()) else {
                continue;
            };

            for other in app.table.members().filter(|&node| node != self.env().me()) {
                let standing = self.standing_of(other).await;
                let lost = standing.and_then(|it| it.lost_voter(self.disk().id(), self.env().me()));
                if let Some(lost) = lost {
                    self.transport.change_trust(Trust::Full, Trust::Restored);
                    let cause = "its copy is lost, and it fetches that of the other host";
                    let restart = io::Error::new(io::ErrorKind::Interrupted, cause);
                    let changed = self.disk().run(move |disk| disk.succeed(lost)).await;
                    return changed.err().unwrap_or(restart);
                }
            }
        }
    }

    /// In one history, no copy is ahead of the only voter. If one has applied `index`, this file
    /// comes from a backup. It gives way to a leader, and otherwise waits.
    pub(super) fn require_latest(&self, index: u64, is_leading: bool) -> Result<(), Fault> {
        let last = self.raft.metrics().borrow_watched().last_log_index;
        let is_only_voter = self.raft.voter_ids().eq([self.disk().id()]);
        if Some(index) <= last || !self.has_data() || !is_only_voter {
            return Ok(());
        }

        if is_leading {
            self.transport.change_trust(Trust::Full, Trust::Restored);
            self.disk()
                .fail(&damaged("the store has moved on since its backup"));
        }
        Err(unavailable("the copies come from different backups"))
    }

    /// Stops this copy if a leader with `vote` has `entries` in place of those that it has applied.
    pub(super) fn compare(
        &self,
        vote: Vote,
        mut entries: impl Iterator<Item = LogId>,
    ) -> io::Result<()> {
        let applied = self.summary.borrow().applied.map(LogId::from);
        // A leader that has been replaced may have any entries.
        if entries.any(|entry| contradicts(applied, entry)) && self.log.vote() <= Some(vote) {
            self.transport.mark_diverged();
            return Err(io::Error::other("it has applied other entries"));
        }
        Ok(())
    }

    async fn standing_of(&self, node: NodeId) -> Option<Standing> {
        if node == self.env().me() {
            return Some(self.standing().await);
        }
        let reply = self
            .transport
            .request(node, StoreLane::Calls, &Ask::Standing);
        let Ok(Answer::Standing(standing)) = reply.await else {
            return None;
        };
        Some(standing)
    }

    async fn await_floor(&self) -> Floor {
        loop {
            let Some(app) = self.app() else {
                sleep(RETRY_DELAY).await;
                continue;
            };

            let ask = async |node| Some((node, self.standing_of(node).await?));
            let answers = join_all(app.table.members().map(ask)).await;
            let answers: BTreeMap<_, _> = answers.into_iter().flatten().collect();
            match floor_of(&app.table, &answers) {
                Some(floor) => return floor,
                None => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// openraft stores the vote of a candidate with a long enough log, unless its own is higher.
    async fn adopt_vote(&self, floor: Floor) -> io::Result<()> {
        let Some(vote) = floor.vote else {
            return Ok(());
        };
        let request = VoteRequest {
            vote: Vote {
                committed: false,
                ..vote
            },
            last_log_id: floor.last.max(self.log.last()),
            leadership_transfer_from: None,
        };
        let ballot = self.raft.vote(request).await;
        ballot.map(drop).map_err(io::Error::other)
    }
}
