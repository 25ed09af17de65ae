//! Audits, by which members detect and remove a level-1 agent that misreports values.
//!
//! [`checks`] collects the evidence, one [`round`] at a time. [`removal`] acts on it, and
//! [`barred`] keeps removed agents from returning.

use std::time::Duration;

use opus_core::{ClusterRef, NodeId, Time};

use self::round::{AuditRound, Discrepancy};
use crate::{cluster::MemberEntry, tree::membership::Membership};

pub(crate) mod barred;
pub(crate) mod checks;
mod removal;
mod round;

/// Lifetime of an accusation.
const ACCUSATION_LIFETIME: Duration = Duration::from_secs(60);

/// Lifetime of an unrepeated finding. It exceeds the time for which the parent stores an
/// accusation.
const FINDING_LIFETIME: Duration = Duration::from_secs(90);

/// A node's state for auditing its agent and for judging accusations.
#[derive(Clone, Debug, Default)]
pub(crate) struct Audits {
    /// The audited membership: cluster, folded agent id and slot. `since` is its start.
    membership: Option<(ClusterRef, u64, u8)>,
    since: Time,
    /// Number of the last checked snapshot, and how many in a row misreported this node.
    wrong: (u8, u8),
    next_at: Option<Time>,
    rounds_started: u32,
    /// Whether the next round must ask a member, because another deputy found contradictions there.
    ask_members: bool,
    round: Option<Box<AuditRound>>,
    discrepancy: Option<(Discrepancy, Time)>,
    found: Option<Finding>,
    /// Accusations from the members of child clusters or, in a root cluster, from fellow members.
    accusations: Vec<StoredAccusation>,
    /// When this node takes over a root cluster from its accused agent.
    takeover_at: Option<Time>,
    /// Requests answered since the last heartbeat.
    answered: u8,
}

/// The evidence against an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Evidence {
    /// It misreported this node's own value.
    Own,
    /// Other members contradict its snapshots.
    Members,
    /// The parent's record contradicts its snapshots.
    Parent,
}

/// A confirmed misreport.
#[derive(Clone, Copy, Debug)]
struct Finding {
    at: Time,
    /// The evidence.
    evidence: Evidence,
    /// Number of accusations sent so far.
    transmissions: u8,
}

/// A stored accusation against the agent of a cluster.
#[derive(Clone, Debug)]
struct StoredAccusation {
    cluster: ClusterRef,
    agent: NodeId,
    rank: u8,
    own: bool,
    entry: MemberEntry,
    at: Time,
}

impl Audits {
    /// Whether this node's accusation has requested a grant of this cluster.
    pub(crate) fn awaits(&self, old: ClusterRef) -> bool {
        let ours = self.membership.is_some_and(|(cluster, ..)| cluster == old);
        ours && self.found.is_some()
    }

    /// Drops expired state and resets the reply limit.
    fn sweep(&mut self, now: Time) {
        self.answered = 0;

        self.found
            .take_if(|found| now.since(found.at) > FINDING_LIFETIME);
        self.discrepancy
            .take_if(|(_, at)| now.since(*at) > FINDING_LIFETIME);

        self.forget_old(now);
    }

    fn forget_old(&mut self, now: Time) {
        self.accusations
            .retain(|it| now.since(it.at) < ACCUSATION_LIFETIME);
        if self.accusations.is_empty() {
            self.accusations = Vec::new();
        }
    }

    /// Repeats an inconclusive round immediately while a suspicion remains.
    fn retry_if_suspicious(&mut self, now: Time) {
        if self.discrepancy.is_some() {
            self.next_at = Some(now);
        }
    }

    /// Resets the audit state if the cluster, its agent or this node's slot changed.
    fn sync(&mut self, now: Time, leaf: Option<&Membership>) {
        let current = leaf.map(|it| (it.view.cluster, it.view.agent.id.folded(), it.slot));
        if self.membership != current {
            (self.membership, self.since) = (current, now);
            self.wrong = (0, 0);
            (self.round, self.discrepancy, self.found) = (None, None, None);
            (self.next_at, self.takeover_at) = (None, None);
        }
    }

    /// Number of audit rounds so far.
    #[cfg(test)]
    pub(crate) const fn rounds_started(&self) -> u32 {
        self.rounds_started
    }

    /// Hashes the state that determines future behaviour, except values.
    #[cfg(test)]
    pub(crate) fn digest(&self, to: &mut impl std::hash::Hasher) {
        use std::hash::Hash;
        let asking = self.round.as_ref().map(|round| round.peer.id);
        let found = self.found.map(|found| (found.at, found.transmissions));
        (
            self.membership,
            self.next_at,
            asking,
            found,
            self.takeover_at,
        )
            .hash(to);
        let accusations = self.accusations.iter();
        for it in accusations {
            (it.cluster, it.entry.id(), it.at).hash(to);
        }
    }

    /// Schedules an immediate round after another member's warning. With `others`, the round asks a
    /// member.
    fn audit_soon(&mut self, now: Time, others: bool) {
        self.ask_members |= others;
        if self.round.is_none() && self.next_at.is_some_and(|at| at > now) {
            self.next_at = Some(now);
        }
    }
}
