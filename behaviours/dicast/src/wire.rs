//! The messages between dicast machines.
//!
//! A message is one byte for its kind and a packed body ([`opus_core::pack`]). Frequent messages
//! identify their sender by cluster tag and slot; rare ones carry contacts and rosters. Decoding
//! clamps numbers and bounds lists, so the machine can trust the result.

mod audit;
mod beat;
mod check;
mod renew;
mod values;

use std::time::Duration;

use opus_core::{
    ClusterRef, Contact, Limits, Malformed, NodeId, Wire,
    pack::{self, Few, Pack, Reader, Writer},
    packed,
};
use opus_model::Place;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    aggregate::Roll,
    cluster::{DEPUTIES, Path, Seat, View},
    label::{Gather, Kin},
    track::Echo,
};

pub(crate) use self::audit::{AUDIT_KEYS_MAX, BARRED_MAX};
pub(crate) use self::values::PUSH_MAX;
pub use self::values::{Got, Push, Specs, Widths};
pub use self::{
    audit::{Audit, Audited, Liar},
    beat::Beat,
    renew::{Compare, Renewed},
};

/// Maximum number of child clusters in a redirect.
pub(crate) const PLACES_MAX: usize = 12;

/// Redirects that a join search follows before it restarts: a descent of the tallest tree, with one
/// outdated agent on each level.
pub(crate) const HOPS_MAX: u8 = 12;

/// Maximum number of remote contacts in a role transfer.
pub(crate) const OFFICE_FAR_MAX: usize = 8;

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
    pub seat: Seat,
}

packed!(Join {
    target,
    at,
    moves,
    counted,
    seat
});

/// Redirects a join request or a claim to other agents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Places {
    /// Level of the listed clusters.
    pub level: u8,
    /// Whether all contacts belong to one cluster, so that any will do. Otherwise the nearest is
    /// best.
    pub same: bool,
    /// Contacts with the positions of their clusters.
    pub agents: Few<(Contact, Place), PLACES_MAX>,
}

packed!(Places {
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
pub struct Pulse {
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
    pub beside_age: Duration,
    /// Snapshot of the members' values, sent to each member in turn.
    pub roll: Option<Roll>,
}

packed!(Pulse {
    tag,
    view,
    path,
    number,
    echo,
    pushed,
    own_age,
    above_age,
    beside_age,
    roll
});

/// Asks the parent for the next epoch of a cluster, on behalf of a deputy. The reply is `Grant`,
/// `Fenced` if the agent is alive, or `Redirect` to a newer parent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The cluster under its current agent.
    pub cluster: ClusterRef,
    /// The deputy.
    pub seat: Seat,
    /// Whether the agent asks for its successor. Otherwise the deputy asks for itself.
    pub yields: bool,
}

packed!(Claim {
    cluster,
    seat,
    yields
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
pub struct Twin {
    /// The cluster's current name and epoch.
    pub cluster: ClusterRef,
    /// For a split: the new sibling.
    pub add: Option<Seat>,
    /// For a merge: the absorbed sibling.
    pub absorb: Option<ClusterRef>,
}

packed!(Twin {
    cluster,
    add,
    absorb
});

/// The parent's reply to [`Twin`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Twinned {
    /// The requesting cluster as the parent knew it.
    pub old: ClusterRef,
    /// Its new name and epoch.
    pub cluster: ClusterRef,
    /// Slot of the new sibling.
    pub slot: Option<u8>,
}

packed!(Twinned { old, cluster, slot });

/// Asks the members of a splitting cluster to measure their delay to two poles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Poles {
    /// Tag of the cluster.
    pub tag: u16,
    /// The first pole.
    pub one: Contact,
    /// The second pole.
    pub other: Contact,
}

packed!(Poles { tag, one, other });

/// A member's reply to [`Poles`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sides {
    /// Tag of the cluster.
    pub tag: u16,
    /// The member's slot.
    pub slot: u8,
    /// Round-trip time to the first pole, in microseconds.
    pub one_us: u32,
    /// Round-trip time to the second pole, in microseconds.
    pub other_us: u32,
}

packed!(Sides {
    tag,
    slot,
    one_us,
    other_us
});

/// Transfers an agent role to a successor, or to the agent of a new sibling after a split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Office {
    /// The cluster as its members know it.
    pub old: ClusterRef,
    /// The new view, with the receiver as its agent.
    pub view: View,
    /// The membership in the parent cluster; `None` for the root.
    pub up: Option<Welcome>,
    /// The sender's remote contacts, which the new agent needs to find other trees.
    pub far: Few<Contact, OFFICE_FAR_MAX>,
    /// Pending count adjustments of single slots.
    pub books: Few<Entry, { crate::cluster::SEATS_MAX }>,
    /// Missing nodes that belong to no slot.
    pub missing: u32,
    /// Possible duplicates that belong to no particular slot.
    pub double: u32,
    /// Nodes barred from agent roles for misreporting.
    pub barred: Few<NodeId, BARRED_MAX>,
}

packed!(Office {
    old,
    view,
    up,
    far,
    books,
    missing,
    double,
    barred
});

/// A temporary adjustment of how a slot is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The slot.
    pub slot: u8,
    /// Number of possible duplicates. If 0, the whole slot counts as missing instead.
    pub double: u32,
    /// Remaining duration.
    pub left: Duration,
}

packed!(Entry { slot, double, left });

/// Asks a sibling's agent to absorb an undersized cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merge {
    /// View of the merging cluster.
    pub view: View,
    /// Its missing nodes that belong to no slot.
    pub missing: u32,
    /// Its pending count adjustments.
    pub books: Few<Entry, { crate::cluster::SEATS_MAX }>,
}

packed!(Merge {
    view,
    missing,
    books
});

/// The reply to [`Merge`], with the members' new slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merged {
    /// The absorbed cluster.
    pub old: ClusterRef,
    /// The absorbing cluster.
    pub cluster: ClusterRef,
    /// Pairs of old and new slot.
    pub seats: Few<(u8, u8), { crate::cluster::SEATS_MAX }>,
}

packed!(Merged {
    old,
    cluster,
    seats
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
    pub posts: Few<Contact, { DEPUTIES + 1 }>,
    /// Whether the message was forwarded. It is forwarded at most once.
    pub relayed: bool,
}

packed!(Hello {
    root,
    height,
    size,
    posts,
    relayed
});

/// Announces a change of one member entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Moved {
    /// Tag of the cluster.
    pub tag: u16,
    /// The changed slot.
    pub slot: u8,
    /// The new entry, or `None` if the slot is free.
    pub seat: Option<Seat>,
    /// The deputies after the change.
    pub deputies: Few<u8, { crate::cluster::SEATS_MAX }>,
}

packed!(Moved {
    tag,
    slot,
    seat,
    deputies
});

/// A member's notice to its agent that it leaves.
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

/// Asks another member to ping a suspect (SWIM's indirect ping).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accuse {
    /// Chosen by the requester.
    pub nonce: u64,
    /// The suspect.
    pub about: Contact,
}

packed!(Accuse { nonce, about });

/// The reply to [`Accuse`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Nonce of the request.
    pub nonce: u64,
    /// Whether the suspect replied.
    pub alive: bool,
}

packed!(Verdict { nonce, alive });

macro_rules! messages {
    ($($(#[$doc:meta])* $kind:literal $name:ident($body:ty)),* $(,)?) => {
        /// A dicast message. The module documentation describes its encoding.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Message {
            $($(#[$doc])* $name($body)),*
        }

        impl Pack for Message {
            fn pack(&self, to: &mut Writer) {
                match self {
                    $(Self::$name(body) => {
                        let kind: u8 = $kind;
                        kind.pack(to);
                        body.pack(to);
                    })*
                }
            }

            fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
                match from.byte()? {
                    $($kind => <$body>::unpack(from).map(Self::$name),)*
                    _ => Err(Malformed::Invalid("unknown message kind")),
                }
            }
        }
    };
}

messages! {
    /// See [`Beat`].
    0 Beat(Beat),
    /// See [`Pulse`].
    1 Pulse(Pulse),
    /// Direct ping. The reply is `Pong` with the same nonce.
    2 Check(u64),
    /// Reply to `Ping`.
    3 Alive(u64),
    /// See [`Accuse`].
    4 Accuse(Accuse),
    /// See [`Verdict`].
    5 Verdict(Verdict),
    /// See [`Join`].
    6 Join(Join),
    /// See [`Places`].
    7 Places(Places),
    /// See [`Welcome`].
    8 Welcome(Welcome),
    /// Refuses a request at this level, with the delay before a retry.
    9 Busy((u8, Duration)),
    /// Requests view, slot and path of the cluster with this tag.
    10 Ask(u16),
    /// The receiver is not a member of the cluster with this tag.
    11 Stranger(u16),
    /// See [`Leave`].
    12 Leave(Leave),
    /// See [`Moved`].
    13 Moved(Moved),
    /// See [`Claim`].
    14 Claim(Claim),
    /// See [`Grant`].
    15 Grant(Grant),
    /// See [`Fenced`].
    16 Fenced(Fenced),
    /// See [`Takeover`].
    17 Takeover(Takeover),
    /// See [`Twin`].
    18 Twin(Twin),
    /// See [`Twinned`].
    19 Twinned(Twinned),
    /// See [`Poles`].
    20 Poles(Poles),
    /// See [`Sides`].
    21 Sides(Sides),
    /// See [`Office`].
    22 Office(Box<Office>),
    /// See [`Merge`].
    23 Merge(Merge),
    /// See [`Merged`].
    24 Merged(Merged),
    /// Dissolves the given root cluster and makes the receiver's cluster the root.
    25 Crown(ClusterRef),
    /// See [`Hello`].
    26 Hello(Hello),
    /// See [`Push`].
    27 Push(Push),
    /// See [`Got`].
    28 Got(Got),
    /// See [`Widths`].
    29 Widths(Widths),
    /// Requests a full report for the cluster with this tag.
    30 Full(u16),
    /// See [`Specs`].
    31 Specs(Specs),
    /// Requests the path of the cluster with this tag.
    32 AskPath(u16),
    /// The path of the cluster with this tag.
    33 Path((u16, Path)),
    /// See [`Kin`].
    34 Kin(Kin),
    /// See [`Gather`].
    35 Gather(Gather),
    /// See [`Audit`].
    36 Audit(Audit),
    /// See [`Audited`].
    37 Audited(Audited),
    /// See [`Liar`].
    38 Liar(Liar),
    /// See [`Compare`].
    39 Compare(Compare),
    /// See [`Renewed`].
    40 Renewed(Renewed),
}

impl Serialize for Message {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        pack::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for Message {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        pack::deserialize(deserializer)
    }
}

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
        check::lawful(self)
    }
}

#[cfg(test)]
mod tests;
