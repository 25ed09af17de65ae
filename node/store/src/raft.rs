//! openraft's types and settings, and our own forms of them for files and messages.
//!
//! The forms are arrays of numbers. They stay the same when the library renames a field, and keep
//! a heartbeat near 100 bytes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
};

use bytes::Bytes;
use openraft::{
    Config, EntryPayload, SnapshotPolicy,
    impls::{TokioRuntime, leader_id_adv::LeaderId},
    rt::deterministic_rng::DeterministicRng,
    type_config::alias,
};
use opus_core::NodeId;
use serde::{Deserialize, Serialize};

use crate::{
    command::WriteOutcome,
    storage::{Machine, damaged},
};

/// Two followers then cost an idle leader less than 1 kB/s, with all headers.
const HEARTBEAT_MS: u64 = 700;
/// openraft's lease is fixed, and must cover the longest round trips. A copy ends it earlier, after
/// [`crate::peers::Peers::leader_silence_max`].
const LEASE_MS: u64 = 6_300;
/// What an entry takes besides its command.
const ENTRY_OVERHEAD_BYTES: usize = 48;

openraft::declare_raft_types!(
    pub(crate) Types:
        D = Proposal,
        R = Option<WriteOutcome>,
        Node = MemberNode,
        AsyncRuntime = Runtime,
);

/// Draws election timeouts from a seed, so that a test repeats.
pub(crate) type Runtime = DeterministicRng<TokioRuntime>;
pub(crate) type Raft = openraft::Raft<Types, Machine>;
pub(crate) type Entry =
    openraft::impls::Entry<LeaderId<u64, CopyId>, EntryPayload<Proposal, Membership>>;
pub(crate) type LogId = openraft::LogId<LeaderId<u64, CopyId>>;
pub(crate) type Vote = openraft::impls::Vote<LeaderId<u64, CopyId>>;
pub(crate) type Membership = openraft::Membership<CopyId, MemberNode>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<Types>;

/// A member of a group. It is drawn for each file, because a new file has made no promises.
pub(crate) type CopyId = u64;

/// An encoded [`crate::command::Command`]. It may hold secrets, so it prints only its size.
#[derive(Clone)]
pub(crate) struct Proposal(pub(crate) Bytes);

/// The node of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemberNode(pub(crate) NodeId);

/// Term, leader and index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogIdForm(u64, CopyId, u64);

/// Term, candidate, and whether it has won.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct VoteForm(u64, CopyId, bool);

/// One set of voters, or two during a change; and all members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MembershipForm(Vec<BTreeSet<CopyId>>, Vec<(CopyId, NodeId)>);

/// The id, and a command, a membership or neither.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct EntryForm(LogIdForm, Option<Bytes>, Option<MembershipForm>);

pub(crate) fn config(may_lead: bool) -> Config {
    Config {
        heartbeat_interval: HEARTBEAT_MS,
        // `host::elections` stands earlier.
        election_timeout_min: LEASE_MS - 300,
        election_timeout_max: LEASE_MS,
        enable_elect: may_lead,
        enable_pre_vote: Some(true),
        // A leader that can send but not receive must let the others elect a new one.
        quorum_loss_probe_interval: Some(2 * LEASE_MS),
        backoff: Some("100ms 100ms 200ms ...500ms".to_owned()),
        // `space` decides.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX / 2,
        // A restored follower has lost entries, and `trust` keeps it from voting without them.
        allow_log_reversion: Some(true),
        api_batch_capacity: Some(256),
        ..Config::default()
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a command of {} bytes", self.0.len())
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// For openraft's suite of storage tests.
impl Default for MemberNode {
    fn default() -> Self {
        Self(NodeId([0; 32]))
    }
}

impl LogIdForm {
    pub(crate) const fn index(self) -> u64 {
        self.2
    }
}

impl MembershipForm {
    pub(crate) fn alone(copy: CopyId, node: NodeId) -> Self {
        Self(vec![[copy].into()], vec![(copy, node)])
    }
}

impl EntryForm {
    pub(crate) const fn index(&self) -> u64 {
        self.0.index()
    }

    pub(crate) const fn id(&self) -> LogIdForm {
        self.0
    }

    /// About its bytes in a file or a message.
    pub(crate) fn size(&self) -> u32 {
        let command = self.1.as_ref().map_or(0, Bytes::len);
        u32::try_from(command + ENTRY_OVERHEAD_BYTES).unwrap_or(u32::MAX)
    }
}

impl From<LogId> for LogIdForm {
    fn from(id: LogId) -> Self {
        Self(id.leader_id.term, id.leader_id.node_id, id.index)
    }
}

impl From<LogIdForm> for LogId {
    fn from(LogIdForm(term, node_id, index): LogIdForm) -> Self {
        Self::new(LeaderId { term, node_id }, index)
    }
}

impl From<Vote> for VoteForm {
    fn from(vote: Vote) -> Self {
        Self(vote.leader_id.term, vote.leader_id.node_id, vote.committed)
    }
}

impl From<VoteForm> for Vote {
    fn from(VoteForm(term, node_id, committed): VoteForm) -> Self {
        Self {
            leader_id: LeaderId { term, node_id },
            committed,
        }
    }
}

impl From<&Membership> for MembershipForm {
    fn from(membership: &Membership) -> Self {
        let nodes = membership.nodes().map(|(id, node)| (*id, node.0));
        Self(membership.get_joint_config().clone(), nodes.collect())
    }
}

impl TryFrom<MembershipForm> for Membership {
    type Error = io::Error;

    fn try_from(MembershipForm(voters, nodes): MembershipForm) -> io::Result<Self> {
        let nodes = nodes.into_iter().map(|(id, node)| (id, MemberNode(node)));
        Self::new(voters, nodes.collect::<BTreeMap<_, _>>()).map_err(damaged)
    }
}

impl From<Entry> for EntryForm {
    fn from(entry: Entry) -> Self {
        let id = entry.log_id.into();
        match entry.payload {
            EntryPayload::Blank => Self(id, None, None),
            EntryPayload::Normal(command) => Self(id, Some(command.0), None),
            EntryPayload::Membership(membership) => Self(id, None, Some((&membership).into())),
        }
    }
}

impl TryFrom<EntryForm> for Entry {
    type Error = io::Error;

    fn try_from(EntryForm(id, command, membership): EntryForm) -> io::Result<Self> {
        let payload = match (command, membership) {
            (Some(command), _) => EntryPayload::Normal(Proposal(command)),
            (None, Some(membership)) => EntryPayload::Membership(membership.try_into()?),
            (None, None) => EntryPayload::Blank,
        };
        let log_id = id.into();
        Ok(Self { log_id, payload })
    }
}
