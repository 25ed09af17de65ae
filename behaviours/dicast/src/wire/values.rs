//! Messages for pushed records, filter widths and the key table. Values travel upward in
//! heartbeats.

use opus_core::{pack::Few, packed};

use crate::{
    Definition, Echo,
    aggregate::{KEYS_MAX, KeyId, PushedRecord},
};

/// Maximum number of records in a push; more would exceed its byte limit.
pub(crate) const PUSH_MAX: usize = 96;

/// Records of a cluster, its ancestors and their siblings, from the agent to a member.
#[derive(Clone, Debug, PartialEq)]
pub struct Push {
    /// Tag of the cluster.
    pub tag: u16,
    /// Message number, shared with agent heartbeats.
    pub number: u32,
    /// Echo of the member's last heartbeat.
    pub echo: Echo,
    /// Whether the member must acknowledge immediately. Otherwise its next heartbeat does.
    pub urgent: bool,
    /// The record number that this push builds on; 0 replaces all records.
    pub base: u32,
    /// Highest record number in this push.
    pub last: u32,
    /// The records that changed in between.
    pub records: Few<PushedRecord, PUSH_MAX>,
}

packed!(Push {
    tag,
    number,
    echo,
    urgent,
    base,
    last,
    records
});

/// A member's acknowledgement of a push.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PushAck {
    /// Tag of the cluster.
    pub tag: u16,
    /// The member's slot.
    pub slot: u8,
    /// Cumulative acknowledgement of pushed records.
    pub pushed: u32,
}

packed!(PushAck { tag, slot, pushed });

/// Filter widths that an agent grants to a member.
#[derive(Clone, Debug, PartialEq)]
pub struct Widths {
    /// Tag of the cluster.
    pub tag: u16,
    /// Increases with each plan; older rounds are ignored.
    pub round: u32,
    /// Widths that the member has not confirmed, in the unit of the error bound.
    pub widths: Few<(KeyId, f32), KEYS_MAX>,
}

packed!(Widths { tag, round, widths });

/// The key table, sent to a neighbour in the tree.
#[derive(Clone, Debug, PartialEq)]
pub struct Specs {
    /// All keys except the member count.
    pub table: Few<(KeyId, Definition), KEYS_MAX>,
}

packed!(Specs { table });
