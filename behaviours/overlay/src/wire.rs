//! Messages of the protocol `overlay`, and their limits.
//!
//! All delays are round-trip times (RTTs) in microseconds. Decoding clamps every number and rejects
//! lists over their limit. A message with all lists full fits into 8 KiB, provided that a path
//! carries address hints only for the nearest ancestors.

use opus_core::{Contact, Hint, NodeId, OverlayId};
use opus_model::{Bearings, Position};
use serde::{Deserialize, Serialize};

pub use self::limits::{
    ALPHA_MILLI, COVERED_MAX, DELAY_US_MAX, ENTRIES_MAX, HINTED_HOPS, HINTS_MAX, HOPS_FLIPPED_MAX,
    HOPS_MAX, RTT_US_MAX, SLACK_US_MAX, UNBOUNDED,
};
use crate::{price::Price, spanner::wire::MeshMessage, sums::BranchSums};

mod check;
mod limits;

/// A message for one overlay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The overlay.
    pub overlay: OverlayId,
    /// The sender's knob epoch.
    pub epoch: u32,
    /// The content.
    pub body: Body,
}

/// The content of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// Exchanges tree positions and view entries between any two members.
    Gossip(Box<Gossip>),
    /// Asks the receiver to become the sender's parent.
    Offer(Box<ParentOffer>),
    /// Checks a parent switch hop by hop, from the new parent up to the root.
    Claim(SwitchClaim),
    /// Answers an offer or a claim.
    Verdict(Box<SwitchReply>),
    /// Prepares or performs an edge reversal.
    Flip(Box<Reversal>),
    /// Heartbeat on a tree edge.
    Beat(Box<Heartbeat>),
    /// Closes a tree edge.
    Leave(Leave),
    /// Message of the spanner protocol.
    Mesh(Box<MeshMessage>),
}

/// Role of a gossip message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// Requests the receiver's tree position and view entries.
    Exchange,
    /// Requests only the receiver's tree position.
    Ask,
    /// Replies to either request.
    Answer,
}

/// The sender's tree position, and a sample of the members that it knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gossip {
    /// The reply that the sender expects, if any.
    pub purpose: Purpose,
    /// RTT between sender and receiver, as measured by the sender.
    pub rtt_us: Option<u32>,
    /// The sender's tree position.
    pub me: TreePosition,
    /// At most [`ENTRIES_MAX`].
    pub entries: Vec<GossipEntry>,
}

/// A member's position in the tree, as reported by that member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreePosition {
    /// Its address hint.
    pub hint: Hint,
    /// Its network coordinate.
    pub position: Option<Position>,
    /// Its RTTs to the landmarks.
    pub bearings: Option<Bearings>,
    /// Its direct delay to the root, if measured.
    pub direct_us: Option<u32>,
    /// Its delay to the root along the tree.
    pub delay_us: u32,
    /// Whether its chain of ancestors reaches the root.
    pub rooted: bool,
    /// Its free child slots, excluding the reserve.
    pub slots: u8,
    /// Incremented with each parent switch.
    pub version: u32,
    /// Folded ids of its ancestors, nearest first; at most [`HOPS_MAX`].
    pub path: Vec<u64>,
    /// Its link price, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub price: Option<Price>,
    /// Its maximum number of children, if its owner's limits reduce that number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cap: Option<u8>,
    /// Whether its owner forbids forwarding in this overlay.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaf: bool,
    /// Its newest frame, if that is recent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<NewestFrame>,
}

/// The newest frame that a member has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewestFrame {
    /// See [`crate::FlowProgress::flow`].
    #[serde(rename = "f")]
    pub flow: u64,
    /// The frame's sequence number.
    #[serde(rename = "t")]
    pub top: u64,
    /// Time since its arrival.
    #[serde(rename = "a")]
    pub age_ms: u16,
    /// Percent of the recent frames that the member has missed.
    #[serde(rename = "m")]
    pub missed: u8,
}

/// A third member, as known to the sender of a gossip message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipEntry {
    /// Its id and address hint.
    pub contact: Contact,
    /// The sender's measured RTT to it.
    pub rtt_us: Option<u32>,
    /// Its direct delay to the root.
    pub direct_us: Option<u32>,
    /// Its network coordinate. To save space, only the sender's children have both a coordinate and
    /// bearings.
    pub position: Option<Position>,
    /// Its RTTs to the landmarks.
    pub bearings: Option<Bearings>,
    /// Its link price, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub price: Option<Price>,
}

/// Reason for an offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OfferKind {
    /// The new edge is cheaper.
    Cheaper,
    /// The sender is over its delay bound.
    Violator,
    /// The sender has no parent.
    Orphan,
    /// The switch is a step of an edge reversal.
    Turned,
}

/// A request to become the receiver's child.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent wire fields")]
pub struct ParentOffer {
    /// Serial number, echoed in the reply.
    pub serial: u32,
    /// The reason for the offer.
    pub kind: OfferKind,
    /// Whether the sender has no children, so that the switch cannot close a loop.
    pub leaf: bool,
    /// RTT between sender and receiver, as measured by the sender.
    pub rtt_us: Option<u32>,
    /// Slack of the sender's branch after the switch.
    pub slack_us: i64,
    /// The receiver's tree delay, as assumed by the sender.
    pub seen_us: u32,
    /// The sender's address hint.
    pub hint: Hint,
    /// The sender's coordinate.
    pub position: Option<Position>,
    /// Whether the sender is a helper, which adds more slots than it takes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lends: bool,
    /// The sender's maximum number of children, if its owner's limits reduce that number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cap: Option<u8>,
    /// The sender's branch has no free child slot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub full: bool,
    /// The sender has a parent, which asked it to leave.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub moving: bool,
    /// Present if the sender is stranded in an overlay that limits its senders: the size of its
    /// branch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stranded: Option<u32>,
    /// The sender has just lost its parent, or the parent is silent. The switch needs no claim, and
    /// may take the slot of a silent child.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub urgent: bool,
    /// The sender's parent that seems to have failed. Its descendants refuse the offer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<NodeId>,
    /// Present if that parent starves the sender: the size of the sender's branch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub starved: Option<u32>,
    /// Present if the sender has frames, and leaves its parent by choice: the highest percentage
    /// that it has missed recently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missed: Option<u8>,
}

/// A request that an ancestor of the new parent approve a parent switch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwitchClaim {
    /// The member that switches its parent.
    pub of: NodeId,
    /// Serial number of its offer.
    pub serial: u32,
    /// Slack of the arriving branch.
    pub slack_us: i64,
    /// The receiver's tree delay, as assumed by the sending child.
    pub seen_us: u32,
}

/// A message of the edge reversal protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reversal {
    /// From child to parent: checks whether the parent could become a child of the sender.
    Climb(Climb),
    /// From parent to child: returns the result of that check.
    Fall(Fall),
    /// From a former child: asks the receiver to become its child.
    Turn(Turn),
}

/// A reversal token on its way up the tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Climb {
    /// The origin of the token.
    pub of: NodeId,
    /// Serial number, from the same sequence as the origin's offers.
    pub serial: u32,
    /// The sender's tree delay after the reversal.
    pub delay_us: u32,
    /// Maximum number of ancestors to reverse.
    pub hops: u8,
    /// The receiver's distance from the origin in hops; 1 for the parent.
    pub hop: u8,
    /// The hop with the most expensive parent edge so far; 0 if no edge is expensive enough.
    pub best: u8,
    /// Cost of that edge. Initially the cost that an edge must exceed.
    pub best_us: u32,
}

/// A reversal token on its way back to the origin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fall {
    /// The origin of the token.
    pub of: NodeId,
    /// Serial number of the token.
    pub serial: u32,
    /// Number of ancestors to reverse; 0 if the reversal is not worthwhile.
    pub hops: u8,
}

/// A request to a former parent to become the sender's child.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    /// The receiver, and the ancestors that follow it; at most [`HOPS_FLIPPED_MAX`].
    pub chain: Vec<NodeId>,
    /// The sender's tree delay.
    pub delay_us: u32,
}

/// The reply to an offer or a claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwitchReply {
    /// The member that sent the offer.
    pub of: NodeId,
    /// Serial number of the offer.
    pub serial: u32,
    /// The decision.
    pub answer: SwitchDecision,
}

/// The decision on an offer or a claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SwitchDecision {
    /// Accepts an offer. The receiver is now a child, and this is its first heartbeat.
    Accept(Box<Down>),
    /// Approves a claim: no ancestor up to the root objects.
    Clear,
    /// Refuses an offer or a claim.
    Refuse {
        /// The cause.
        reason: Reason,
        /// With [`Reason::Full`]: children that may have a free slot; at most [`HINTS_MAX`].
        hints: Vec<Contact>,
        /// Tree position of the refusing member.
        standing: Option<Box<TreePosition>>,
    },
}

/// Reason for refusing an offer or a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Reason {
    /// No slot is free.
    Full,
    /// The switch would close a loop.
    Loop,
    /// A member on the path to the root has a pending switch.
    Busy,
    /// The delay that the request assumes is off by more than 1 %.
    Stale,
    /// The path would exceed [`HOPS_MAX`].
    Depth,
    /// The refusing member is cut off from the root, or misses more of its frames than the sender.
    NoRoot,
    /// The refusing node is not a member, or the claim did not come from its child.
    NotMember,
}

/// A heartbeat on a tree edge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Heartbeat {
    /// From parent to child.
    Down(Down),
    /// From child to parent.
    Up(Up),
}

/// A heartbeat from a parent to its child.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Down {
    /// The knob, in thousandths.
    pub alpha_milli: u32,
    /// The parent's tree delay.
    pub delay_us: u32,
    /// Number of the parent's own parent switches.
    pub version: u32,
    /// Whether the parent's chain of ancestors reaches the root.
    pub rooted: bool,
    /// Whether, and how urgently, the child should find another parent.
    pub pressure: Pressure,
    /// Size of the overlay, as counted by the root.
    pub members: u32,
    /// Serial number of the current path.
    pub path_serial: u32,
    /// The parent's ancestors, nearest first. Sent until the child acknowledges `path_serial`.
    pub path: Option<Vec<Hop>>,
    /// Identifier of the current landmark set; 0 if there are no landmarks.
    pub landmarks_serial: u32,
    /// At most [`opus_model::bearings::LANDMARKS_MAX`] landmarks. Sent until the child acknowledges
    /// `landmarks_serial`.
    pub landmarks: Option<Vec<Contact>>,
    /// The parent's link price, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub price: Option<Price>,
    /// Cost of the edge above the parent, if it differs from the RTT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edge_us: Option<u32>,
    /// The rate that the root announces, if a member has an upload limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<Rate>,
    /// The parent cannot keep the receiver, which must search for another parent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub evicts: bool,
}

/// The rate of an overlay's frames, from which members compute how many children they can feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rate {
    /// Bytes per second to one child, headers included.
    #[serde(rename = "b")]
    pub bytes_per_s: u32,
    /// Whether it is based on frames that flow. Otherwise the root presumes it.
    #[serde(rename = "m")]
    pub measured: bool,
}

/// A request from a crowded parent that a child find another parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Pressure {
    /// No request.
    None,
    /// Reserved slots are in use. Switch, even to a more expensive parent.
    Move,
    /// A member over its bound was refused. Switch, even if descendants then have to switch too.
    Yield,
    /// No child could yield. Switch to the shortest path with a free slot, even beyond the bound.
    Leave,
}

/// An ancestor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hop {
    /// Its id. Only the nearest [`HINTED_HOPS`] ancestors have an address hint.
    pub contact: Contact,
    /// Its tree delay when the path was sent.
    pub delay_us: u32,
    /// Number of its parent switches.
    pub version: u32,
    /// Cost of the edge to its parent, if it differs from the RTT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cost_us: Option<u32>,
}

/// A heartbeat from a child to its parent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Up {
    /// Extra delay that the child's branch tolerates.
    pub slack_us: i64,
    /// Totals for the child's branch.
    #[serde(with = "opus_core::pack")]
    pub sums: BranchSums,
    /// Cost of the child's second cheapest possible parent edge, if the current edge is the
    /// cheapest. [`crate::price::COST_US_MAX`] if the child knows no other.
    pub next_best_us: Option<u32>,
    /// Acknowledges the path with this serial number.
    pub path_serial: u32,
    /// Acknowledges the landmark set with this identifier.
    pub landmarks_serial: u32,
    /// The child's free slots, excluding the reserve.
    pub slots: u8,
    /// RTT of the edge.
    pub rtt_us: u32,
    /// The child's direct delay to the root.
    pub direct_us: Option<u32>,
    /// The child's network coordinate.
    pub position: Option<Position>,
    /// Number of the child's parent switches.
    pub version: u32,
    /// The child's maximum number of children, if its owner's limits reduce that number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cap: Option<u8>,
    /// Whether the child's branch has a free slot although `slots` is 0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub room: bool,
}

/// A notice that a tree edge is closed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leave {
    /// The cause.
    pub why: LeaveReason,
    /// The member that an orphaned child should try first.
    pub to: Option<Contact>,
}

/// Reason for closing a tree edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaveReason {
    /// The sender has another parent.
    Moved,
    /// The sender leaves the overlay.
    Goodbye,
    /// The sender has no such edge.
    NoEdge,
}
