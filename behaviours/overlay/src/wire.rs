//! What two overlay machines say to each other, and the limits of it.
//!
//! All delays are round trips in whole microseconds. Every number is clamped when decoded, lists
//! over their limit are refused. A message fits into 8 KiB with every list full and every hint at
//! its longest but one kind: senders therefore drop the hints of all but the nearest ancestors.

use opus_core::{Contact, Hint, NodeId, OverlayId};
use opus_model::{Bearings, Position};
use serde::{Deserialize, Serialize};

use crate::{command::Sums, price::Price, spanner::words::Mesh};

mod check;

/// Most nodes on a path to the root.
pub const HOPS_MAX: usize = 64;
/// Ancestors whose address hints travel with a path: whom an orphan asks before the root.
pub const HINTED_HOPS: usize = 6;
/// Most ancestors that one flip turns round.
pub const HOPS_FLIPPED_MAX: usize = 40;
/// Most view entries in one gossip.
pub const ENTRIES_MAX: usize = 16;
/// Most contacts that a refusal names.
pub const HINTS_MAX: usize = 4;
/// A minute: no round trip that can be used is longer.
pub const RTT_US_MAX: u32 = 60_000_000;
/// 64 hops of a quarter of a minute; far from overflow when an edge is added.
pub const DELAY_US_MAX: u32 = 1_000_000_000;
/// Largest magnitude of a slack: the bound times the largest delay.
pub const SLACK_US_MAX: i64 = 16 * DELAY_US_MAX as i64;
/// Smallest and largest knob, thousandths.
pub const ALPHA_MILLI: std::ops::RangeInclusive<u32> = 1_000..=16_000;
/// In place of a knob: any delay will do. Trees beneath a spanner have it.
pub const UNBOUNDED: u32 = u32::MAX;
/// Most members that sums may speak of.
pub const COVERED_MAX: u32 = 1_000_000;

/// One message, of one overlay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// Which overlay.
    pub overlay: OverlayId,
    /// The knob's epoch, as the sender knows it.
    pub epoch: u32,
    /// The content.
    pub body: Body,
}

/// The content of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// Views and standings between any two members.
    Gossip(Box<Gossip>),
    /// Please become my parent.
    Offer(Box<Offer>),
    /// May this node come into your branch? From child to parent, up to the root.
    Claim(Claim),
    /// The answer to an offer or a claim.
    Verdict(Box<Verdict>),
    /// A path to the root may turn round.
    Flip(Box<Flip>),
    /// Life sign on an edge.
    Beat(Box<Beat>),
    /// This edge ends.
    Leave(Leave),
    /// Of the spanner.
    Mesh(Box<Mesh>),
}

/// What a gossip is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// Entries both ways.
    Exchange,
    /// Only the standing of the other is wanted.
    Ask,
    /// The answer to either.
    Answer,
}

/// A member's standing and what it knows of others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gossip {
    /// Whether and how to answer.
    pub purpose: Purpose,
    /// Round trip between both, as the sender measured it.
    pub rtt_us: Option<u32>,
    /// The sender.
    pub me: Standing,
    /// At most [`ENTRIES_MAX`].
    pub entries: Vec<Entry>,
}

/// Where a member stands in the tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// How to reach it.
    pub hint: Hint,
    /// Its network coordinate.
    pub position: Option<Position>,
    /// How far it is from landmarks.
    pub bearings: Option<Bearings>,
    /// Its direct delay to the root, if measured.
    pub direct_us: Option<u32>,
    /// Its delay over the tree.
    pub delay_us: u32,
    /// Whether it hangs, over its ancestors, on the root.
    pub rooted: bool,
    /// Children that it would still take; an eighth of its capacity is not counted here.
    pub slots: u8,
    /// Rises with each new parent.
    pub version: u32,
    /// From its parent to the root, folded; at most [`HOPS_MAX`].
    pub path: Vec<u64>,
    /// What it asks for a link, if anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub price: Option<Price>,
    /// Most children of the sender, if its owner's limits reduce that number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cap: Option<u8>,
    /// The sender's owner lets it forward for no other member of this overlay.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaf: bool,
}

/// A member as another one knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Who, and how to reach it.
    pub contact: Contact,
    /// Round trip that the sender measured to it.
    pub rtt_us: Option<u32>,
    /// Its direct delay to the root.
    pub direct_us: Option<u32>,
    /// Its network coordinate; with bearings too, of the sender's children only: a full message
    /// has no room for more.
    pub position: Option<Position>,
    /// How far it is from landmarks.
    pub bearings: Option<Bearings>,
    /// What it asks for a link, if anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub price: Option<Price>,
}

/// Why a member offers itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OfferKind {
    /// A cheaper edge.
    Cheaper,
    /// It is over its bound.
    Violator,
    /// It has no parent.
    Orphan,
    /// Its path turns round: the receiver was its child, or begins the turn.
    Turned,
}

/// Please become my parent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent wire fields")]
pub struct Offer {
    /// Of this change; the verdict names it.
    pub serial: u32,
    /// Why.
    pub kind: OfferKind,
    /// The sender has no child, so that no loop can come of it.
    pub leaf: bool,
    /// Round trip between both, as the sender measured it.
    pub rtt_us: Option<u32>,
    /// The slack of the sender's branch after the change.
    pub slack_us: i64,
    /// The receiver's delay that the sender reckons with.
    pub seen_us: u32,
    /// How to reach the sender.
    pub hint: Hint,
    /// The sender's coordinate.
    pub position: Option<Position>,
    /// The sender only forwards for others, and brings more slots than it takes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lends: bool,
    /// Most children of the sender, if its owner's limits reduce that number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cap: Option<u8>,
    /// The sender's branch has no free child slot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub full: bool,
    /// The sender has a parent, which asked it to leave.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub moving: bool,
}

/// A change below asks for its passage; from child to parent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// Who changes its parent.
    pub of: NodeId,
    /// Its offer's serial.
    pub serial: u32,
    /// The slack of the branch that comes.
    pub slack_us: i64,
    /// The receiver's delay as the sender, its child, knows it.
    pub seen_us: u32,
}

/// A path to the root may turn round; see `flip.rs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Flip {
    /// From child to parent: would you hold below me?
    Climb(Climb),
    /// From parent to child: so far it may turn.
    Fall(Fall),
    /// From a child that has another parent now: become my child.
    Turn(Turn),
}

/// A token on its way up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Climb {
    /// Whose path it is.
    pub of: NodeId,
    /// Of this token; numbered with the offers.
    pub serial: u32,
    /// Delay of the sender, once the path is turned.
    pub delay_us: u32,
    /// How many ancestors may turn.
    pub hops: u8,
    /// Which ancestor of `of` the receiver is; the parent is 1.
    pub hop: u8,
    /// The ancestor whose edge to its parent is the dearest so far; 0: none is dear enough.
    pub best: u8,
    /// What that edge costs; at first what it must cost.
    pub best_us: u32,
}

/// A token on its way down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fall {
    /// Whose path it is.
    pub of: NodeId,
    /// Of the token.
    pub serial: u32,
    /// How many ancestors shall turn; 0: none.
    pub hops: u8,
}

/// Become my child.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    /// The receiver, and who shall follow it; at most [`HOPS_FLIPPED_MAX`].
    pub chain: Vec<NodeId>,
    /// The sender's delay.
    pub delay_us: u32,
}

/// The answer to an offer or a claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// Who offered itself.
    pub of: NodeId,
    /// The offer's serial.
    pub serial: u32,
    /// Yes or no.
    pub answer: Answer,
}

/// Yes or no.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// To an offer: from here on the receiver is a child.
    Accept(Box<Down>),
    /// To a claim: nobody up to the root objects.
    Clear,
    /// No.
    Refuse {
        /// Why.
        reason: Reason,
        /// With [`Reason::Full`]: children that may have room; at most [`HINTS_MAX`].
        hints: Vec<Contact>,
        /// Of the refusing member.
        standing: Option<Box<Standing>>,
    },
}

/// Why an offer or a claim was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Reason {
    /// No slot is free.
    Full,
    /// The change would close a loop.
    Loop,
    /// Another change is pending on the way.
    Busy,
    /// The delays that the sender reckons with are over 1 % off.
    Stale,
    /// The path would exceed [`HOPS_MAX`].
    Depth,
    /// The receiver does not hang on the root.
    NoRoot,
    /// The receiver is no member, or the sender is not its child.
    NotMember,
}

/// Life sign on an edge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Beat {
    /// From parent to child.
    Down(Down),
    /// From child to parent.
    Up(Up),
}

/// What a parent tells a child.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Down {
    /// The knob, thousandths.
    pub alpha_milli: u32,
    /// The parent's delay over the tree.
    pub delay_us: u32,
    /// The parent's version.
    pub version: u32,
    /// Whether the parent hangs on the root.
    pub rooted: bool,
    /// Whether the parent has too many children.
    pub pressure: Pressure,
    /// Members of the overlay, as the root counts them.
    pub members: u32,
    /// Names the path.
    pub path_serial: u32,
    /// From the parent's parent to the root, until the child has confirmed its serial.
    pub path: Option<Vec<Hop>>,
    /// Names the landmarks; 0: there are none.
    pub landmarks_serial: u32,
    /// At most [`opus_model::bearings::LANDMARKS_MAX`], until the child has confirmed their serial.
    pub landmarks: Option<Vec<Contact>>,
    /// What the parent asks for a link, if anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub price: Option<Price>,
    /// What the edge above the parent costs, if not what its round trip says.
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

/// What a parent with too many children asks of one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Pressure {
    /// Nothing.
    None,
    /// What is kept for orphans and violators is in use: move, even to a dearer parent.
    Move,
    /// A violator was refused for want of room: move, even if others in the branch must as well.
    Yield,
    /// Nobody could yield: move to wherever it is least late, even beyond the bound.
    Leave,
}

/// An ancestor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hop {
    /// Who; the hint is empty beyond the nearest [`HINTED_HOPS`].
    pub contact: Contact,
    /// Its delay over the tree when the path was made.
    pub delay_us: u32,
    /// Rises with each of its new parents.
    pub version: u32,
    /// What the edge above it costs, if not what the delays say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cost_us: Option<u32>,
}

/// What a child tells its parent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Up {
    /// How much later the child may hear without breaking anyone in its branch.
    pub slack_us: i64,
    /// Sums over its branch.
    #[serde(with = "opus_core::pack")]
    pub sums: Sums,
    /// What its next best edge costs, if the one to the parent is the cheapest that it could
    /// have; [`crate::price::COST_US_MAX`] if it knows no other.
    pub next_best_us: Option<u32>,
    /// The last path it has.
    pub path_serial: u32,
    /// The last landmarks it has.
    pub landmarks_serial: u32,
    /// Children that it would still take.
    pub slots: u8,
    /// Round trip of the edge.
    pub rtt_us: u32,
    /// Its direct delay to the root.
    pub direct_us: Option<u32>,
    /// Its coordinate.
    pub position: Option<Position>,
    /// Its version.
    pub version: u32,
    /// Most children of the sender, if its owner's limits reduce that number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cap: Option<u8>,
    /// Its branch has a free child slot, although `slots` is 0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub room: bool,
}

/// This edge ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leave {
    /// Why.
    pub why: Parting,
    /// Whom a child left behind should ask first.
    pub to: Option<Contact>,
}

/// Why an edge ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Parting {
    /// The sender has another parent.
    Moved,
    /// The sender leaves the overlay.
    Goodbye,
    /// The sender does not know the edge.
    NoEdge,
}
