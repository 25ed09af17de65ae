//! The interface to the local node: commands, events and status.

use std::time::Duration;

use opus_core::{Contact, Hint, NodeId, OverlayId};
use opus_model::coordinate::Coordinate;

use crate::{price::Provider, sums::BranchSums, wire::Rate};

/// A command from the local node. A failed command yields [`Event::Refused`] with the same `id`.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Joins an overlay. On the sender's node, `root` is the node itself.
    Join {
        /// Request id, chosen by the caller.
        id: u64,
        /// The overlay.
        overlay: OverlayId,
        /// Root of the tree: the sender's node for a LAST, or any well-known member for a spanner.
        root: Contact,
        /// Topology and initial knob. The root's knob overrides the knob of other members.
        kind: OverlayKind,
        /// Maximum number of children, 1 to 64.
        cap: u8,
    },
    /// Leaves an overlay and refers the children to this member's parent.
    Leave {
        /// Request id, chosen by the caller.
        id: u64,
        /// The overlay.
        overlay: OverlayId,
    },
    /// Sets the knob and starts a new epoch. Valid only at the root.
    SetKnob {
        /// Request id, chosen by the caller.
        id: u64,
        /// The overlay.
        overlay: OverlayId,
        /// Alpha of a LAST or k of a spanner, in thousandths.
        alpha_milli: u32,
    },
    /// Adds members to this member's view.
    Introduce {
        /// The overlay.
        overlay: OverlayId,
        /// The members; only the first 64 are used.
        members: Vec<Contact>,
        /// Whether they are known to be nearby. Nearby members are measured first.
        near: bool,
    },
    /// Requests an [`Event::Sample`], which follows at once.
    Sample {
        /// The overlay.
        overlay: OverlayId,
    },
    /// Names a member that has reserved a slot for this node. A running parent search tries it
    /// next.
    Try {
        /// The overlay.
        overlay: OverlayId,
        /// The member with the reserved slot.
        parent: Contact,
    },
    /// Marks this node as a helper, which forwards the overlay without a program of its own. Must
    /// precede [`Command::Join`]. Parents have extra slots for helpers, because a helper adds more
    /// slots than it takes.
    Lend {
        /// The overlay.
        overlay: OverlayId,
        /// Initially `false`.
        lends: bool,
    },
    /// Names this member's *guests*: members behind routers that have found no other parent. They
    /// get child slots beyond [`Capacity::cap`], up to [`Capacity::keep`].
    Guests {
        /// The overlay.
        overlay: OverlayId,
        /// All present and expected guests.
        guests: Vec<NodeId>,
    },
    /// Changes how many children this member feeds. Surplus children move to other parents.
    /// Directly before [`Command::Join`], it applies from the first offer on.
    Cap {
        /// The overlay.
        overlay: OverlayId,
        /// The new capacity.
        capacity: Capacity,
    },
    /// At the root: sets the rate that heartbeats carry to all members.
    Rate {
        /// The overlay.
        overlay: OverlayId,
        /// `None`: no member has an upload limit.
        rate: Option<Rate>,
    },
    /// Adds to the price of this node's links while its uplink is busy, in all overlays.
    Surcharge {
        /// Microseconds; 0 at first.
        half_us: u32,
    },
    /// Delivers the result of an [`Event::Measure`], or a new RTT of a monitored edge.
    Measured {
        /// The measured peer.
        peer: NodeId,
        /// Smallest RTT in the measurement window, in microseconds. `None` if the peer is
        /// unreachable.
        rtt_us: Option<u32>,
        /// Estimate of the RTT without queueing, in microseconds; at most `rtt_us`.
        floor_us: u32,
        /// The peer's coordinate if known.
        coordinate: Option<Coordinate>,
    },
    /// Reports a node that may have failed.
    ///
    /// The node is removed from all views, unless an overlay has an edge to it or uses it as root.
    /// For one minute, only a message from the node itself restores it. Edges stay: the caller
    /// checks the node, and sends [`Command::Retire`] if it has failed.
    Suspect(NodeId),
    /// Reports that the keepalives of a tree neighbour are overdue, or no longer are. The edge
    /// stays until another parent has accepted this member, or an orphan needs the child's slot.
    Liveness {
        /// The overlay.
        overlay: OverlayId,
        /// The parent or a child; other peers are ignored.
        peer: NodeId,
        /// Initially `false`.
        is_silent: bool,
    },
    /// Reports a forged frame. The member avoids its sender, and leaves it if it is the parent.
    Forged {
        /// The overlay.
        overlay: OverlayId,
        /// The neighbour that sent the frame.
        peer: NodeId,
    },
    /// Reports that a flow has advanced at this node. Send it about five times a second.
    Progress {
        /// The overlay.
        overlay: OverlayId,
        /// The flow's counters.
        progress: FlowProgress,
        /// The deadline of the overlay's frames; `None` for complete flows.
        deadline: Option<Duration>,
    },
    /// Reports a failed node. Its edges close at once and it is removed from all views. It may
    /// rejoin.
    Retire(NodeId),
    /// Updates this node's network coordinate.
    Coordinate(Coordinate),
    /// Updates this node's address hint, which other members pass on.
    Hint(Hint),
    /// Sets the price of a link at this node, in all overlays; see [`crate::price`].
    Price {
        /// Microseconds, at most [`crate::price::HALF_US_MAX`]; initially 0.
        half_us: u32,
    },
    /// Sets this node's network provider, in all overlays; initially `None`.
    Provider(Option<Provider>),
    /// Overrides the cost of links to one peer, in all overlays.
    LinkCost {
        /// The peer. Overrides beyond [`crate::price::LINKS_MAX`] peers are ignored.
        peer: NodeId,
        /// Microseconds, 1 to [`crate::price::COST_US_MAX`]. `None` removes the override.
        cost_us: Option<u32>,
    },
    /// Replaces the root, because the source has attached to another node.
    Reroot {
        /// The overlay.
        overlay: OverlayId,
        /// The new root.
        root: Contact,
    },
}

/// The frames of one flow that have reached this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowProgress {
    /// Identifies the flow at all members.
    pub flow: u64,
    /// The highest sequence number.
    pub top: u64,
    /// Timed flows: all frames that have arrived in time.
    pub in_time: Option<u64>,
    /// Payload of all frames.
    pub bytes: u64,
}

/// The number of children that a member can feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// Maximum number of children, from 0 to the `cap` of [`Command::Join`]. Surplus children are
    /// evicted, and leave once another parent has accepted them.
    pub cap: u8,
    /// Maximum number of children that may stay if they find no other parent; raised to at least
    /// `cap`. Further children are dropped after `config::EVICTION_DELAY`.
    pub keep: u8,
    /// Whether the owner's policy forbids forwarding. Other members then send no offers.
    pub leaf: bool,
    /// Upload that the search for a better parent may use.
    pub exploration: Exploration,
    /// Present if the overlay limits the neighbours of its senders.
    pub sender_limit: Option<SenderLimit>,
}

/// The limit on the neighbours of senders. An overlay with this limit is a LAST, whatever its
/// [`OverlayKind`], and its members prepare for the failure of their parents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SenderLimit {
    /// Maximum number of neighbours of the root and of each member that `sends`.
    pub copies: u8,
    /// Whether a local program sends.
    pub sends: bool,
}

/// Effort that an attached member spends on finding a better parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exploration {
    /// Full speed. A new member initially sends over 20 kB/s.
    Full,
    /// No early ticks, one measurement per tick, and no view entries in gossip replies.
    Slow,
    /// No exploration. At 160 kbit/s, one new connection per second is enough to stall the
    /// acknowledgements of frames. The member switches parents only when it loses its parent or is
    /// evicted.
    Off,
}

impl Capacity {
    /// Maximum number of children of a member with `cap` slots, including a quarter of extra slots.
    ///
    /// Helpers need them. Otherwise members that cannot be dialled could fill all slots, and no
    /// further member could attach.
    pub const fn with_extra_slots(cap: u8) -> u8 {
        cap.saturating_add(cap.div_ceil(4))
    }

    /// The capacity of a member without limits that joined with `cap`.
    pub const fn unlimited(cap: u8) -> Self {
        Self {
            cap,
            keep: u8::MAX,
            leaf: false,
            exploration: Exploration::Full,
            sender_limit: None,
        }
    }
}

/// Topology of an overlay. All members of an overlay must use the same kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OverlayKind {
    /// One sender, the root: a LAST tree.
    Last {
        /// The knob in thousandths, 1000 to 16000, or [`crate::wire::UNBOUNDED`].
        alpha_milli: u32,
    },
    /// Every member sends: a k-spanner. An underlying tree without a delay bound carries the knob.
    Spanner {
        /// The knob in thousandths, 1000 to 16000.
        k_milli: u32,
    },
}

/// An event for the local node.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Requests RTT measurements. The node answers each target with [`Command::Measured`].
    Measure {
        /// At most 64 peers.
        targets: Vec<Contact>,
        /// Maximum age of a cached measurement that may serve as the answer.
        age_max: Duration,
    },
    /// This member's edges have changed. The relay forwards frames along them.
    Edges {
        /// The overlay.
        overlay: OverlayId,
        /// The parent; `None` at the root and while unattached.
        parent: Option<NodeId>,
        /// The children, in ascending order.
        children: Vec<NodeId>,
        /// The ancestors, from the parent to the root.
        path: Vec<NodeId>,
        /// The spanner neighbours, in ascending order; empty in a LAST tree.
        mesh: Vec<NodeId>,
    },
    /// Answers a [`Command::Sample`].
    Sample {
        /// The overlay.
        overlay: OverlayId,
        /// At most 32 other members: the root, then the nearest half, then random ones. Only the
        /// root may be known to be unreachable. Empty if this node is not a member.
        members: Vec<SampledMember>,
    },
    /// The member has no parent and has started a search.
    Unattached {
        /// The overlay.
        overlay: OverlayId,
    },
    /// The member stays over its delay bound, because no known parent satisfies it.
    BoundMissed {
        /// The overlay.
        overlay: OverlayId,
    },
    /// A child has switched to another parent, which is now responsible for it.
    ChildMoved {
        /// The overlay.
        overlay: OverlayId,
        /// The former child.
        child: NodeId,
    },
    /// The parent has begun or ceased to starve this member.
    Starved {
        /// The overlay.
        overlay: OverlayId,
        /// Initially `false`.
        is_starved: bool,
    },
    /// A search for a parent failed, and members refused because of their limits.
    NoRoom {
        /// The overlay.
        overlay: OverlayId,
    },
    /// The root announces another rate.
    Rate {
        /// The overlay.
        overlay: OverlayId,
        /// `None`: no member has an upload limit, or an ancestor does not pass the rate on.
        rate: Option<Rate>,
    },
    /// The root has left the overlay or cannot be reached.
    RootLost {
        /// The overlay.
        overlay: OverlayId,
    },
    /// A command was refused; state is unchanged.
    Refused {
        /// The command's id.
        id: u64,
        /// The cause.
        reason: Refusal,
    },
}

/// A member in an [`Event::Sample`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SampledMember {
    /// Its id, and its address hint if known.
    pub contact: Contact,
    /// RTT to it in microseconds, if measured.
    pub rtt_us: Option<u32>,
}

/// Reason for [`Event::Refused`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// This node is not a member of the overlay.
    #[error("not a member of this overlay")]
    NotMember,
    /// This node is already a member of the overlay.
    #[error("already a member of this overlay")]
    Member,
    /// Only the root may set the knob.
    #[error("only the root may turn the knob")]
    NotRoot,
    /// The knob is outside the range 1 to 16.
    #[error("the knob must be from 1 to 16")]
    Knob,
    /// This node has reached [`crate::Config::overlays_max`].
    #[error("too many overlays on this node")]
    TooMany,
}

/// Current state of one overlay at this node.
#[derive(Clone, Debug, PartialEq)]
pub struct Status {
    /// The overlay.
    pub overlay: OverlayId,
    /// The root.
    pub root: NodeId,
    /// The parent, if attached.
    pub parent: Option<NodeId>,
    /// The children in ascending order, each with the RTT of its edge in microseconds.
    pub children: Vec<(NodeId, u32)>,
    /// Last reported size of each child's branch, in the order of `children`.
    pub branches: Vec<u32>,
    /// The ancestors, from the parent to the root.
    pub path: Vec<NodeId>,
    /// The edge to the parent; all zero without a parent.
    pub parent_edge: EdgeStatus,
    /// RTT to the root along the tree, in microseconds.
    pub delay_us: u32,
    /// Direct RTT to the root, in microseconds; 0 at the root, `None` until measured.
    pub direct_us: Option<u32>,
    /// Extra delay that this member's branch tolerates, in microseconds. Negative if a member of
    /// the branch is over its bound; `None` at the root.
    pub slack_us: Option<i64>,
    /// Parent switches since the member joined.
    pub moves: u32,
    /// Current knob in thousandths: alpha of a LAST, or k of a spanner.
    pub alpha_milli: u32,
    /// The knob's epoch.
    pub epoch: u32,
    /// Totals for this member's branch, including the member. At the root they cover the whole
    /// overlay.
    pub sums: BranchSums,
    /// The edges of a spanner; `None` in a LAST tree.
    pub mesh: Option<MeshStatus>,
}

/// The parents that do not deliver, in one overlay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StarvationStatus {
    /// The parents of last resort.
    pub avoided: Vec<Avoided>,
    /// Whether the parent does not deliver.
    pub is_starved: bool,
    /// Whether the previous parent did not deliver either, so that this node's line is suspect.
    pub suspects_own_line: bool,
}

/// A member that this one avoids as a parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Avoided {
    /// The member.
    pub peer: NodeId,
    /// The cause.
    pub why: AvoidReason,
    /// The remaining time.
    pub left: Duration,
}

/// The reason for avoiding a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AvoidReason {
    /// It starved this member.
    Starved,
    /// It is or was a child, and its own children reported that it starved them.
    Reported,
    /// It sent this member a frame with an invalid signature.
    Forged,
}

/// Delay and cost of a tree edge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EdgeStatus {
    /// RTT in microseconds.
    pub rtt_us: u32,
    /// Cost in microseconds; see [`crate::price`].
    pub cost_us: u32,
}

/// A member's part of a spanner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeshStatus {
    /// The neighbours in ascending order, each with the RTT of its edge in microseconds.
    pub edges: Vec<(NodeId, u32)>,
    /// Number of members reachable over the known edges, including this member.
    pub reached: usize,
}
