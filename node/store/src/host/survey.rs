//! The roles and the progress of all members, for `state show` and `status`.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use opus_core::NodeId;
use opus_ipc::message::Fault;
use tokio::time::timeout;

use super::{RunningCopy, no_data};
use crate::{
    environment::{LinkError, StoreLane},
    raft::CopyId,
    wire::{Answer, Ask, CopyRole, Reply, Survey, SurveyedMember, unavailable, unexpected},
};

/// A near member that takes longer is shown as down.
const HELLO_TIMEOUT: Duration = Duration::from_millis(1_200);
/// Time for a near leader's own survey.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// A member's report on itself.
pub(super) struct Greeting {
    copy: CopyId,
    index: u64,
    role: CopyRole,
}

impl RunningCopy {
    pub(crate) fn hello(&self) -> Reply {
        if let Err(reply) = self.transport.require_voice() {
            return *reply;
        }
        let summary = self.summary.borrow().clone();
        let (index, digest) = (summary.index(), summary.digest);
        let role = if self.is_leading() {
            CopyRole::Leader
        } else if self.require_trust().is_ok() {
            CopyRole::Follower
        } else {
            CopyRole::Joining
        };
        Ok(Answer::Hello(self.disk().id(), index, digest, role))
    }

    /// The leader's survey, since it has links to all members; or else this copy's own.
    ///
    /// Errors: the leader is silent, and this copy is too new to know who votes.
    pub(crate) async fn best_survey(&self) -> Result<Survey, Fault> {
        let of_leader = async {
            let leader = self.leader().ok().filter(|&node| node != self.env().me())?;
            let reply = self
                .transport
                .request(leader, StoreLane::Urgent, &Ask::Survey);
            timeout(LEADER_TIMEOUT + 2 * self.round_trip(), reply)
                .await
                .ok()?
                .ok()
        };

        match tokio::join!(of_leader, self.survey()) {
            (Some(Answer::Survey(survey)), _) => Ok(*survey),
            (_, own) if self.has_data() => Ok(own),
            _ => Err(no_data()),
        }
    }

    pub(crate) async fn survey(&self) -> Survey {
        let nodes = self.member_nodes();
        let patience = HELLO_TIMEOUT + 2 * self.round_trip();
        let greet = async |node| {
            let greeting = timeout(patience, self.greet(node)).await;
            greeting.map_err(|_| unavailable(LinkError::Lost))?
        };
        let greetings = join_all(nodes.iter().copied().map(greet));
        let confirmed = timeout(patience, self.read_index());
        let (greetings, confirmed) = tokio::join!(greetings, confirmed);

        let voters: BTreeSet<CopyId> = self.raft.voter_ids().collect();
        let role = |greeting: &Greeting| {
            if greeting.role == CopyRole::Leader || voters.contains(&greeting.copy) {
                greeting.role
            } else {
                CopyRole::Joining
            }
        };
        let members = nodes.into_iter().zip(greetings).map(|(node, greeting)| {
            let state = greeting.map(|greeting| (role(&greeting), greeting.index));
            let state = state.map_err(|fault| fault.msg);
            SurveyedMember { node, state }
        });

        let totals = self.summary.borrow().totals.clone();
        let hosts = totals.settings.as_ref().map(|settings| &settings.hosts);
        let is_final =
            |(group, hosts): (crate::members::RaftGroup, &Vec<_>)| group.is_settled(hosts);
        Survey {
            is_settled: matches!(confirmed, Ok(Ok(_)))
                && self.group().zip(hosts).is_some_and(is_final),
            members: members.collect(),
            totals,
        }
    }

    /// The nodes of the group and the hosts of the spec.
    pub(super) fn member_nodes(&self) -> BTreeSet<NodeId> {
        let members =
            std::sync::Arc::clone(&self.raft.metrics().borrow_watched().membership_config);
        let mut nodes: BTreeSet<_> = members
            .membership()
            .nodes()
            .map(|(_, node)| node.0)
            .collect();
        if let Some(app) = self.app() {
            nodes.extend(app.table.hosts.iter().map(|host| host.0));
        }
        nodes
    }

    pub(super) async fn greet(&self, node: NodeId) -> Result<Greeting, Fault> {
        let sent_at = self.env().now();
        let answer = if node == self.env().me() {
            self.hello()?
        } else {
            let reply = self.transport.request(node, StoreLane::Urgent, &Ask::Hello);
            reply.await.map_err(|fault| unavailable(fault.msg))?
        };

        let differs = if let Answer::Hello(copy, index, digest, _) = answer {
            self.raft.voter_ids().any(|voter| voter == copy) && self.machine.differs(index, digest)
        } else {
            matches!(answer, Answer::Diverged)
        };
        if differs {
            self.transport.mark_diverged();
            self.require_trust()?;
        }

        let Answer::Hello(copy, index, _, role) = answer else {
            return Err(unexpected());
        };
        self.require_latest(index, role == CopyRole::Leader)?;
        self.transport.hear(node, copy, None).ok();
        self.transport.time(node, sent_at);
        Ok(Greeting { copy, index, role })
    }
}
