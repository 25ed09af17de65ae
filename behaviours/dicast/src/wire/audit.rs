//! Messages for auditing an agent and removing one that misreports.

use opus_core::{ClusterRef, NodeId, pack::Few, packed};

use crate::{
    aggregate::{AuditRow, KeyId},
    cluster::MemberEntry,
};

/// Maximum number of keys in one request.
pub(crate) const AUDIT_KEYS_MAX: usize = 8;

/// Barred agents that a node remembers. Overflow: the oldest is dropped.
pub(crate) const BARRED_MAX: usize = 8;

/// Asks the parent's agent for its record of a cluster, or a member for its own recent values. The
/// reply is [`AuditReply`]; invalid requests get none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Audit {
    /// A level-1 cluster. Knowing its name and epoch counts as proof of membership.
    pub cluster: ClusterRef,
    /// Whether a member is asked for its own values.
    pub member: bool,
    /// The requested keys.
    pub keys: Few<KeyId, AUDIT_KEYS_MAX>,
}

packed!(Audit {
    cluster,
    member,
    keys
});

/// The reply to [`Audit`], a few times the size of the request.
#[derive(Clone, Debug, PartialEq)]
pub struct AuditReply {
    /// Copied from the request.
    pub cluster: ClusterRef,
    /// Copied from the request.
    pub member: bool,
    /// One row for each requested key that is a sum.
    pub rows: Few<AuditRow, AUDIT_KEYS_MAX>,
}

packed!(AuditReply {
    cluster,
    member,
    rows
});

/// A member's accusation of its agent, sent to the parent and the deputies. It also claims the
/// role: the parent replies with `Grant` once enough members agree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accusation {
    /// The cluster.
    pub cluster: ClusterRef,
    /// Its agent.
    pub agent: NodeId,
    /// The sender's rank among the deputies; 255 for other members.
    pub rank: u8,
    /// Whether the only evidence is a wrong report of the sender's own value.
    pub own: bool,
    /// Whether the evidence comes from the replies of other members.
    pub others: bool,
    /// Whether the finding is confirmed. Otherwise it only prompts the receiver to audit too.
    pub sure: bool,
    /// The sender's entry as the prospective agent.
    pub entry: MemberEntry,
}

packed!(Accusation {
    cluster,
    agent,
    rank,
    own,
    others,
    sure,
    entry
});
