//! The messages between dicast machines.
//!
//! A message is one byte for its kind and a packed body ([`opus_core::pack`]). Frequent messages
//! identify their sender by cluster tag and slot; rare ones carry contacts and rosters. Decoding
//! clamps numbers and bounds lists, so the machine can trust the result.
//!
//! The packed format replaces a general one such as `postcard` because it allows one encoding per
//! value. It rejects overlong varints, NaN and trailing bytes, and checks list lengths before it
//! allocates.

mod audit;
mod check;
#[cfg(test)]
mod golden;
mod heartbeat;
mod values;
mod view_sync;

use std::time::Duration;

use opus_core::{
    ClusterRef, Contact, LEVELS_MAX, Limits, Malformed, NodeId, Wire, pack::Few, packed,
    packed_enum, serde_packed,
};
use opus_model::OptionalPosition;

use crate::{
    aggregate::Snapshot,
    cluster::{DEPUTIES, MemberEntry, Path, View},
    collector::Echo,
    label::{Colocate, LabelCount},
};

pub(crate) use self::audit::{AUDIT_KEYS_MAX, BARRED_MAX};
pub(crate) use self::values::PUSH_MAX;
pub use self::values::{Push, PushAck, Specs, Widths};
pub use self::{
    audit::{Accusation, Audit, AuditReply},
    heartbeat::Heartbeat,
    view_sync::{ViewDelta, ViewDigest},
};

/// Maximum number of child clusters in a redirect.
pub(crate) const REDIRECT_CONTACTS_MAX: usize = 12;

/// Redirects that a join search follows before it restarts: a descent of the tallest tree, with one
/// outdated agent on each level.
pub(crate) const HOPS_MAX: u8 = 12;

/// Maximum number of remote contacts in a role transfer.
pub(crate) const TRANSFER_CONTACTS_MAX: usize = 8;

/// Request to join a cluster of level `target`. The reply is `Welcome`, `Redirect` or `Busy`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Join {
    /// Level of the cluster to join; 1 for nodes.
    pub target: u8,
    /// Level of the queried cluster; 0 asks for the root.
    pub at: u8,
    /// Whether the sender is relocating from another cluster of this level.
    pub moves: bool,
    /// Whether its previous cluster may still count it.
    pub counted: bool,
    /// The sender's member entry.
    pub entry: MemberEntry,
}

packed!(Join {
    target,
    at,
    moves,
    counted,
    entry
});

/// Redirects a join request or a claim to other agents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// Level of the listed clusters.
    pub level: u8,
    /// Whether all contacts belong to one cluster, so that any will do. Otherwise the nearest is
    /// best.
    pub same: bool,
    /// Contacts with the positions of their clusters.
    pub agents: Few<(Contact, OptionalPosition), REDIRECT_CONTACTS_MAX>,
}

packed!(Redirect {
    level,
    same,
    agents
});

/// Confirms a membership with the complete view and path. Also the reply to `GetView`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// The cluster.
    pub view: View,
    /// The receiver's slot.
    pub slot: u8,
    /// The cluster's ancestors.
    pub path: Path,
}

packed!(Welcome { view, slot, path });

/// An agent's heartbeat to a member, with digests of its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentHeartbeat {
    /// Tag of the cluster.
    pub tag: u16,
    /// Digest of the view.
    pub view: u16,
    /// Digest of the path.
    pub path: u16,
    /// Increasing message number, which the member's heartbeats echo.
    pub number: u32,
    /// Echo of the member's last heartbeat.
    pub echo: Echo,
    /// Confirms all pushed records up to this number.
    pub pushed: u32,
    /// Maximum age of the values in the cluster's own records.
    pub own_age: Duration,
    /// Maximum age of the values in the ancestors' records.
    pub above_age: Duration,
    /// Maximum age of the values in the sibling records.
    pub sibling_age: Duration,
    /// Snapshot of the members' values, sent to each member in turn.
    pub snapshot: Option<Snapshot>,
}

packed!(AgentHeartbeat {
    tag,
    view,
    path,
    number,
    echo,
    pushed,
    own_age,
    above_age,
    sibling_age,
    snapshot
});

/// Asks the parent for the next epoch of a cluster, on behalf of a deputy. The reply is `Grant`,
/// `Fenced` if the agent is alive, or `Redirect` to a newer parent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoleClaim {
    /// The cluster under its current agent.
    pub cluster: ClusterRef,
    /// The deputy, with the number of nodes in its copy of the roster.
    pub entry: MemberEntry,
    /// Whether the agent asks for its successor. Otherwise the deputy asks for itself.
    pub voluntary: bool,
}

packed!(RoleClaim {
    cluster,
    entry,
    voluntary
});

/// The parent's grant of an agent role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The cluster as it was claimed.
    pub old: ClusterRef,
    /// The cluster's new name and epoch, which are granted only once.
    pub cluster: ClusterRef,
    /// Its membership in the parent cluster.
    pub up: Welcome,
}

packed!(Grant { old, cluster, up });

/// Informs a node that acts on an outdated epoch of the current one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fenced {
    /// The cluster as the receiver knows it.
    pub old: ClusterRef,
    /// Its current name and epoch.
    pub cluster: ClusterRef,
    /// Its current agent.
    pub agent: Contact,
}

packed!(Fenced {
    old,
    cluster,
    agent
});

/// Announces a new agent or epoch to the members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Takeover {
    /// The cluster as the member knows it.
    pub old: ClusterRef,
    /// Its new name and epoch.
    pub cluster: ClusterRef,
    /// Its agent.
    pub agent: Contact,
    /// The member's slot, which changes only in a merge.
    pub slot: u8,
}

packed!(Takeover {
    old,
    cluster,
    agent,
    slot
});

/// Asks the parent for the next epoch, together with adding or removing a sibling.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reshape {
    /// The cluster's current name and epoch.
    pub cluster: ClusterRef,
    /// For a split: the new sibling.
    pub add: Option<MemberEntry>,
    /// For a merge: the absorbed sibling.
    pub absorb: Option<ClusterRef>,
}

packed!(Reshape {
    cluster,
    add,
    absorb
});

/// The parent's reply to [`Reshape`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reshaped {
    /// The requesting cluster as the parent knew it.
    pub old: ClusterRef,
    /// Its new name and epoch.
    pub cluster: ClusterRef,
    /// Slot of the new sibling.
    pub slot: Option<u8>,
}

packed!(Reshaped { old, cluster, slot });

/// Asks the members of a splitting cluster to measure their delay to two poles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitProbe {
    /// Tag of the cluster.
    pub tag: u16,
    /// The first pole.
    pub one: Contact,
    /// The second pole.
    pub other: Contact,
}

packed!(SplitProbe { tag, one, other });

/// A member's reply to [`SplitProbe`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitDelays {
    /// Tag of the cluster.
    pub tag: u16,
    /// The member's slot.
    pub slot: u8,
    /// Round-trip time to the first pole, in microseconds.
    pub one_us: u32,
    /// Round-trip time to the second pole, in microseconds.
    pub other_us: u32,
}

packed!(SplitDelays {
    tag,
    slot,
    one_us,
    other_us
});

/// Transfers an agent role to a successor, or to the agent of a new sibling after a split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoleTransfer {
    /// The cluster as its members know it.
    pub old: ClusterRef,
    /// The new view, with the receiver as its agent.
    pub view: View,
    /// The membership in the parent cluster; `None` for the root.
    pub up: Option<Welcome>,
    /// The sender's remote contacts, which the new agent needs to find other trees.
    pub far: Few<Contact, TRANSFER_CONTACTS_MAX>,
    /// Pending count adjustments of single slots.
    pub adjustments: Few<SlotAdjustment, { crate::cluster::SLOTS_MAX }>,
    /// The members that are late.
    pub silences: Silences,
    /// Missing nodes that belong to no slot.
    pub missing: u32,
    /// Possible duplicates that belong to no particular slot.
    pub double: u32,
    /// Nodes barred from agent roles for misreporting.
    pub barred: Few<NodeId, BARRED_MAX>,
}

packed!(RoleTransfer {
    old,
    view,
    up,
    far,
    adjustments,
    silences,
    missing,
    double,
    barred
});

/// Slots with the time since their leases were renewed. A lease runs on under a new agent.
pub type Silences = Few<(u8, Duration), { crate::cluster::SLOTS_MAX }>;

/// A temporary adjustment of how a slot is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotAdjustment {
    /// The slot.
    pub slot: u8,
    /// Number of possible duplicates. If 0, the whole slot counts as missing instead.
    pub double: u32,
    /// Remaining duration.
    pub left: Duration,
}

packed!(SlotAdjustment { slot, double, left });

/// Asks a sibling's agent to absorb an undersized cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merge {
    /// View of the merging cluster.
    pub view: View,
    /// Its missing nodes that belong to no slot.
    pub missing: u32,
    /// Its pending count adjustments.
    pub adjustments: Few<SlotAdjustment, { crate::cluster::SLOTS_MAX }>,
    /// Its members that are late.
    pub silences: Silences,
}

packed!(Merge {
    view,
    missing,
    adjustments,
    silences
});

/// The reply to [`Merge`], with the members' new slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merged {
    /// The absorbed cluster.
    pub old: ClusterRef,
    /// The absorbing cluster.
    pub cluster: ClusterRef,
    /// Pairs of old and new slot.
    pub slot_map: Few<(u8, u8), { crate::cluster::SLOTS_MAX }>,
}

packed!(Merged {
    old,
    cluster,
    slot_map
});

/// Announces a tree to a node that may belong to another one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The sender's root cluster.
    pub root: ClusterRef,
    /// Its level.
    pub height: u8,
    /// Number of nodes in the tree; 0 if the sender is not the root's agent.
    pub size: u32,
    /// The root's agent and deputies.
    pub contacts: Few<Contact, { DEPUTIES + 1 }>,
    /// Whether the message was forwarded. It is forwarded at most once.
    pub relayed: bool,
}

packed!(Hello {
    root,
    height,
    size,
    contacts,
    relayed
});

/// Announces a change of one member entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryUpdate {
    /// Tag of the cluster.
    pub tag: u16,
    /// The changed slot.
    pub slot: u8,
    /// The new entry, or `None` if the slot is free.
    pub entry: Option<MemberEntry>,
    /// The deputies after the change.
    pub deputies: Few<u8, { crate::cluster::SLOTS_MAX }>,
}

packed!(EntryUpdate {
    tag,
    slot,
    entry,
    deputies
});

/// A member's notice to its agent that it leaves. If it is lost, the lease ends a little later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leave {
    /// Tag of the cluster.
    pub tag: u16,
    /// The sender's slot.
    pub slot: u8,
    /// Whether the member is counted elsewhere in the same tree or has left permanently. Otherwise
    /// it may be in a tree that the agent does not know.
    pub known: bool,
}

packed!(Leave { tag, slot, known });

/// The tags of the clusters that a node is a member of, at most one per level.
pub type ClusterTags = Few<u16, { LEVELS_MAX as usize }>;

/// The reply to a ping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pong {
    /// Nonce of the ping.
    pub nonce: u64,
    /// The clusters in which the sender renews its lease.
    pub clusters: ClusterTags,
}

packed!(Pong { nonce, clusters });

/// Asks another member to ping a suspect (SWIM's indirect ping).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndirectPing {
    /// Chosen by the requester.
    pub nonce: u64,
    /// The suspect.
    pub about: Contact,
}

packed!(IndirectPing { nonce, about });

/// The reply to [`IndirectPing`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PingResult {
    /// Nonce of the request.
    pub nonce: u64,
    /// The clusters in the suspect's reply, or `None` if it is silent.
    pub clusters: Option<ClusterTags>,
}

packed!(PingResult { nonce, clusters });

macro_rules! messages {
    ($($(#[$doc:meta])* $kind:literal $name:ident($body:ty)),* $(,)?) => {
        /// A dicast message. The module documentation describes its encoding.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Message {
            $($(#[$doc])* $name($body)),*
        }

        #[cfg(test)]
        impl Message {
            /// The name of the variant.
            pub(crate) const fn kind(&self) -> &'static str {
                match self {
                    $(Self::$name(_) => stringify!($name)),*
                }
            }
        }

        packed_enum!(Message, "unknown message kind" { $($kind => $name(body)),* });
    };
}

messages! {
    /// See [`Heartbeat`].
    0 Heartbeat(Heartbeat),
    /// See [`AgentHeartbeat`].
    1 AgentHeartbeat(AgentHeartbeat),
    /// Direct ping. The reply is `Pong` with the same nonce.
    2 Ping(u64),
    /// See [`Pong`].
    3 Pong(Pong),
    /// See [`IndirectPing`].
    4 IndirectPing(IndirectPing),
    /// See [`PingResult`].
    5 PingResult(PingResult),
    /// See [`Join`].
    6 Join(Join),
    /// See [`Redirect`].
    7 Redirect(Redirect),
    /// See [`Welcome`].
    8 Welcome(Welcome),
    /// Refuses a request at this level, with the delay before a retry.
    9 Busy((u8, Duration)),
    /// Requests view, slot and path of the cluster with this tag.
    10 GetView(u16),
    /// The receiver is not a member of the cluster with this tag.
    11 NotMember(u16),
    /// See [`Leave`].
    12 Leave(Leave),
    /// See [`EntryUpdate`].
    13 EntryUpdate(EntryUpdate),
    /// See [`RoleClaim`].
    14 RoleClaim(RoleClaim),
    /// See [`Grant`].
    15 Grant(Grant),
    /// See [`Fenced`].
    16 Fenced(Fenced),
    /// See [`Takeover`].
    17 Takeover(Takeover),
    /// See [`Reshape`].
    18 Reshape(Reshape),
    /// See [`Reshaped`].
    19 Reshaped(Reshaped),
    /// See [`SplitProbe`].
    20 SplitProbe(SplitProbe),
    /// See [`SplitDelays`].
    21 SplitDelays(SplitDelays),
    /// See [`RoleTransfer`].
    22 RoleTransfer(Box<RoleTransfer>),
    /// See [`Merge`].
    23 Merge(Merge),
    /// See [`Merged`].
    24 Merged(Merged),
    /// Dissolves the given root cluster and makes the receiver's cluster the root.
    25 BecomeRoot(ClusterRef),
    /// See [`Hello`].
    26 Hello(Hello),
    /// See [`Push`].
    27 Push(Push),
    /// See [`PushAck`].
    28 PushAck(PushAck),
    /// See [`Widths`].
    29 Widths(Widths),
    /// Requests a full report for the cluster with this tag.
    30 GetFullReport(u16),
    /// See [`Specs`].
    31 Specs(Specs),
    /// Requests the path of the cluster with this tag.
    32 GetPath(u16),
    /// The path of the cluster with this tag.
    33 Path((u16, Path)),
    /// See [`LabelCount`].
    34 LabelCount(LabelCount),
    /// See [`Colocate`].
    35 Colocate(Colocate),
    /// See [`Audit`].
    36 Audit(Audit),
    /// See [`AuditReply`].
    37 AuditReply(AuditReply),
    /// See [`Accusation`].
    38 Accusation(Accusation),
    /// See [`ViewDigest`].
    39 ViewDigest(ViewDigest),
    /// See [`ViewDelta`].
    40 ViewDelta(ViewDelta),
}

serde_packed!(Message);

impl Wire for Message {
    /// 36 KiB: a role transfer of 64 members with a parent of as many, all with labels and full
    /// address hints.
    const LIMITS: Limits = Limits {
        bytes: 36 << 10,
        depth: 1,
        items: 1,
        text_keys: false,
    };

    fn check(&mut self) -> Result<(), Malformed> {
        check::validate(self)
    }
}

#[cfg(test)]
mod tests;
