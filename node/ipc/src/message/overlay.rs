//! `overlay.*`: the state of this node's overlays, and its link prices.
//!
//! Every metric states its coverage and age. A member reports its subtree, so the root reports the
//! whole overlay.

use opus_core::Malformed;
use serde::{Deserialize, Serialize};

use super::app::appref;
use crate::body::{bodies, maybe_num, num};

/// `overlay.list`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverlayList {}

/// `overlay.show`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverlayShow {
    /// `name.owner`, or `name` when no other owner has it.
    pub app: String,
}

/// Metrics aggregated over a subtree.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OverlaySums {
    /// Whether the sums cover the whole overlay, which is only the case at the root.
    pub whole: bool,
    /// Number of members covered.
    pub covered: u64,
    /// At the root, the known members that are not covered because they are new or have no parent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unattached: Option<u64>,
    /// Age of the oldest part, ms.
    pub age_ms: u64,
    /// Total RTT of the edges from these members to their parents, ms.
    #[serde(with = "num")]
    pub cost: f64,
    /// Estimated lower bound on the cost within the delay bound, ms. It is too high while members
    /// are still discovering each other.
    #[serde(with = "num")]
    pub floor: f64,
    /// Estimated maximum ratio of the cost to the optimum. Absent without edges, or if one member
    /// in twenty switched parents in the last minute.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub times: Option<f64>,
    /// Maximum relative delay penalty. Absent without edges.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub rdp_max: Option<f64>,
    /// Mean relative delay penalty.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub rdp_mean: Option<f64>,
    /// Members over the bound.
    pub violators: u64,
    /// Changes of parent within the last minute.
    pub moves: u64,
    /// Delay measurements requested within the last minute.
    pub probes: u64,
    /// The metrics of a spanner's edges. The other fields then describe the tree that distributes
    /// its knob.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh: Option<MeshSums>,
}

/// Sums over the edges of a spanner, of the same members and age.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MeshSums {
    /// Edges, each counted once.
    pub edges: u64,
    /// Sum of their round trips, ms.
    #[serde(with = "num")]
    pub cost: f64,
    /// Maximum number of edges at one member.
    pub degree_max: u64,
    /// Pairs with a measured delay and a known path, counted once per end that measured it.
    pub pairs: u64,
    /// Pairs whose path is longer than `knob` times their RTT plus 5 ms.
    pub late: u64,
    /// Maximum stretch, computed as the path delay minus 5 ms, divided by the RTT. Absent without
    /// pairs.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub stretch_max: Option<f64>,
}

/// One element of the result of `overlay.list`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OverlayLine {
    /// `name.owner`.
    pub app: String,
    /// `tree` or `spanner`.
    pub kind: String,
    /// Peer id of the root.
    pub root: String,
    /// The current LAST alpha or spanner k on this node.
    #[serde(with = "num")]
    pub knob: f64,
    /// Incremented when the knob changes.
    pub epoch: u64,
    /// Metrics of the whole overlay or of this node's subtree.
    pub sums: OverlaySums,
    /// Whether frames carry their sender's signature.
    pub signed: bool,
}

/// A child of this node in a tree.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ChildLine {
    /// Peer id.
    pub peer: String,
    /// Round trip of the edge, ms.
    #[serde(with = "num")]
    pub rtt_ms: f64,
    /// Size of its subtree, including itself.
    pub covered: u64,
}

/// This node's position in a tree.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Place {
    /// Peer ids from the parent to the root; empty at the root, and while there is no parent.
    pub path: Vec<String>,
    /// Round trip of the edge to the parent, ms.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub rtt_ms: Option<f64>,
    /// Round trip to the root over the tree, ms.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub delay_ms: Option<f64>,
    /// Direct round trip to the root, ms.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub direct_ms: Option<f64>,
    /// Relative delay penalty: `delay_ms / direct_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub rdp: Option<f64>,
    /// Extra delay that the subtree tolerates within its bounds, ms. Absent at the root.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub slack_ms: Option<f64>,
    /// Its children, sorted by id.
    pub children: Vec<ChildLine>,
    /// The members that it takes as a parent only as a last resort.
    pub avoided: Vec<AvoidedLine>,
    /// Forged frames that it has received and discarded.
    pub forged: u64,
}

/// An avoided member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AvoidedLine {
    /// Its peer id.
    pub peer: String,
    /// `starved`: it starved this node. `reported`: its children reported that it starved them.
    /// `forged`: it sent a frame with an invalid signature.
    pub why: String,
    /// Seconds until it is no longer avoided.
    pub for_s: u64,
}

/// Result of `overlay.show`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OverlayView {
    /// As in `overlay.list`.
    pub line: OverlayLine,
    /// This node's position.
    pub place: Place,
}

/// `overlay.prices`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverlayPrices {}

/// `overlay.price_set`: changes link prices. Omitted fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct OverlayPriceSet {
    /// Restore the startup prices before applying the other fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reset: Option<bool>,
    /// Cost of an additional link at this node, ms.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub link_price_ms: Option<f64>,
    /// The node's network provider. An empty string clears it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provider: Option<String>,
    /// Cost of a link within the provider, as a multiple of its RTT.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub inside: Option<f64>,
    /// Costs of links to specific peers. Other peers keep their costs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub link: Vec<LinkCost>,
}

/// A fixed cost for links to one peer, independent of delay.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LinkCost {
    /// Peer id of the far end.
    pub peer: String,
    /// The cost in ms. If absent, it follows from the delay and both nodes' prices.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub cost_ms: Option<f64>,
}

/// A node's link prices, named as in the configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LinkPrices {
    /// Cost of an additional link, ms.
    #[serde(with = "num")]
    pub link_price_ms: f64,
    /// The node's network provider.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provider: Option<String>,
    /// Cost of a link within the provider, as a multiple of its RTT.
    #[serde(with = "num")]
    pub inside: f64,
    /// Costs of links to specific peers, sorted by peer.
    pub link: Vec<LinkCost>,
}

/// Result of `overlay.prices` and `overlay.price_set`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PricesView {
    /// The current prices. Not persisted.
    pub now: LinkPrices,
    /// The prices configured at startup.
    pub start: LinkPrices,
}

bodies!(
    OverlayList,
    OverlayShow => show,
    OverlayView,
    OverlayPrices,
    OverlayPriceSet,
    PricesView,
);

fn show(params: &OverlayShow) -> Result<(), Malformed> {
    appref(&params.app)
}
