//! The types with which messages describe members and senders.

use opus_core::NodeId;
use opus_model::Position;
use serde::{Deserialize, Serialize};

/// The role in which a program attaches (`as` in `docs/reference/ipc.md`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// A sender.
    Source,
    /// A receiver.
    Sink,
    /// Both sender and receiver, in an application with many senders or as a replica of a service.
    /// Other nodes see it as a source.
    #[serde(skip)]
    Peer,
}

/// The state of a member of an overlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MemberState {
    /// Admitted by the root, but not yet attached to the tree.
    Joining,
    /// Attached to the tree. Every later frame is due to it.
    Joined,
    /// Announced that it is leaving.
    Leaving,
    /// Disappeared without notice.
    Gone,
}

/// The reported state of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRow {
    /// The member.
    pub member: NodeId,
    /// Its role.
    pub role: Role,
    /// Its state.
    pub state: MemberState,
    /// The attachment to the tree that the row refers to. Rows of older generations are ignored.
    pub generation: u64,
    /// Its position, if known.
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    pub place: Option<Position>,
    /// Frames that its sinks recently missed, per ten thousand.
    #[serde(rename = "m", default, skip_serializing_if = "is_zero")]
    pub missed: u16,
    /// Whether its sinks keep missing the application's target.
    #[serde(rename = "f", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_failing: bool,
}

impl MemberRow {
    /// A row without a position or delivery figures.
    pub(crate) const fn new(
        member: NodeId,
        role: Role,
        state: MemberState,
        generation: u64,
    ) -> Self {
        Self {
            member,
            role,
            state,
            generation,
            place: None,
            missed: 0,
            is_failing: false,
        }
    }
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
const fn is_zero(count: &u16) -> bool {
    *count == 0
}

/// The restrictions of a member, as it reports them to the root.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uplink {
    /// The lower of its upload limit and its measured line, bytes per second; 0: it forwards for no
    /// other member.
    #[serde(rename = "b")]
    pub bytes_per_s: u64,
    /// Whether its owner has set no limit.
    #[serde(rename = "d")]
    pub is_default: bool,
    /// Whether `bytes_per_s` is the rate of its line.
    #[serde(rename = "l", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_line: bool,
    /// While its line is unmeasured: the rate that it has carried, or is presumed to carry.
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    pub proven: Option<u64>,
}

impl Uplink {
    /// The restrictions of a member with this limit, and no known line.
    pub const fn limit(bytes_per_s: u64, is_default: bool) -> Self {
        Self {
            bytes_per_s,
            is_default,
            is_line: false,
            proven: None,
        }
    }

    /// The rate that the member is known or presumed to carry.
    pub fn known(self) -> u64 {
        self.bytes_per_s.min(self.proven.unwrap_or(u64::MAX))
    }

    /// The uplink by which the member counts its children at `rate`.
    ///
    /// An unmeasured line earns more by delivering: it gets two children beyond its proven rate.
    pub fn usable(self, rate: u64) -> u64 {
        let budget = self.proven.map_or(u64::MAX, |proven| {
            proven.saturating_add(rate.saturating_mul(2))
        });
        // Children get four fifths of an uplink.
        self.bytes_per_s
            .min(budget.saturating_add(budget.div_ceil(4)))
    }
}

/// Identifies one version of the sender list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Edition {
    /// Epoch of the root that created the list.
    pub epoch: u64,
    /// Folded id of that root, because two roots can have the same epoch.
    pub root: u64,
    /// Increases with each list of that root.
    pub number: u64,
    /// Truncated hash of the list, which exposes a forged list with a valid number.
    pub digest: u64,
}
