//! Feature `survey`: `overlay.tree` and `node.ping`, for which the node asks other nodes.

use serde::{Deserialize, Serialize};

use super::node::Via;
use crate::body::{bodies, maybe_num, num};

/// Result of `overlay.tree`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OverlayTree {
    /// `name.owner`.
    pub app: String,
    /// `tree`, or `spanner` if frames use a mesh between the tree's members.
    pub kind: String,
    /// Peer id of the root. It is the first of `nodes`, unless this node is cut off from it.
    pub root: String,
    /// Whether `nodes` begins at the root, and lists every member's own report.
    pub complete: bool,
    /// Age of the oldest report, ms.
    pub age_ms: u64,
    /// The members in depth-first order.
    pub nodes: Vec<TreeMember>,
}

/// A member of an [`OverlayTree`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TreeMember {
    /// Its peer id.
    pub peer: String,
    /// Its label, if this node has admitted it to a closed network.
    pub label: Option<String>,
    /// Peer id of its parent.
    pub parent: Option<String>,
    /// Number of its ancestors.
    pub depth: u8,
    /// `reported`, or why its report is missing: it is `older`, `silent`, or `unasked` behind such
    /// a node.
    pub state: String,
    /// Round trip to its parent, ms.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub rtt_ms: Option<f64>,
    /// Frames that reached it from neighbours or its own programs in the last 10 s, bit/s.
    pub rate_in: Option<u64>,
    /// Payload that it sent in the last 10 s, bit/s.
    pub rate_out: Option<u64>,
    /// Members below it that are counted but not listed.
    pub unlisted: u32,
}

/// `node.ping`: connects to a node if necessary, and measures the round trip.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePing {
    /// A peer id, a label, or the start of a known node's id.
    pub peer: String,
    /// Time limit, ms. The node waits for at most a minute.
    pub wait_ms: u64,
}

/// Result of `node.ping`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Pinged {
    /// The whole peer id.
    pub peer: String,
    /// Its label, if this node has admitted it to a closed network.
    pub label: Option<String>,
    /// The kind of the measured path.
    pub via: Via,
    /// `tcp`, `quic` or `circuit`.
    pub transport: String,
    /// Peer id of the circuit relay.
    pub relay: Option<String>,
    /// The shortest of three round trips, ms.
    #[serde(with = "num")]
    pub rtt_ms: f64,
    /// The longest of them, ms.
    #[serde(with = "num")]
    pub rtt_max_ms: f64,
}

bodies!(OverlayTree, NodePing, Pinged);
