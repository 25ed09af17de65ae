//! What our node asks of the overlay, and what the overlay tells it.

use std::time::Duration;

use opus_core::{Contact, Hint, NodeId, OverlayId};
use opus_model::coordinate::Coordinate;

use crate::{spanner::MeshSums, wire::Rate};

/// A wish of our own node. A refusal is [`Event::Refused`] with the same `id`.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Become a member of an overlay. `root` is this node itself at the sender.
    Join {
        /// Chosen by the caller.
        id: u64,
        /// Which overlay.
        overlay: OverlayId,
        /// The sender's node: the root of the LAST tree. Of a spanner: any member that all know.
        root: Contact,
        /// Who sends, and the knob; only the root's value counts.
        kind: Kind,
        /// Most children, 1 to 64.
        cap: u8,
    },
    /// Stop being a member; children are told where to go.
    Leave {
        /// Chosen by the caller.
        id: u64,
        /// Which overlay.
        overlay: OverlayId,
    },
    /// Turn the knob; only at the root. A higher epoch wins everywhere.
    SetKnob {
        /// Chosen by the caller.
        id: u64,
        /// Which overlay.
        overlay: OverlayId,
        /// Alpha, or k of a spanner, thousandths.
        alpha_milli: u32,
    },
    /// Members that this one may not know yet.
    Introduce {
        /// Which overlay.
        overlay: OverlayId,
        /// At most 64.
        members: Vec<Contact>,
        /// Whether they are known to be near, and worth a measurement before all others.
        near: bool,
    },
    /// A member that keeps a slot for this one. Without a parent, this member asks it first.
    Try {
        /// Which overlay.
        overlay: OverlayId,
        /// The member.
        parent: Contact,
    },
    /// Whether this node only forwards the overlay for others, without programs of its own. Said
    /// before [`Command::Join`]. Parents have extra slots for such a member, since it brings more
    /// than it takes.
    Lend {
        /// Which overlay.
        overlay: OverlayId,
        /// At first `false`.
        lends: bool,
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
    /// Answer to [`Event::Measure`], or news of a watched edge.
    Measured {
        /// The far end.
        peer: NodeId,
        /// Round trip in microseconds (the smallest of the window); `None`: unreachable.
        rtt_us: Option<u32>,
        /// What it would be at the best of moments; at most `rtt_us`.
        floor_us: u32,
        /// The peer's coordinate if known.
        coordinate: Option<Coordinate>,
    },
    /// A node that may be dead. Where no overlay relies on it, as an edge or the root, it leaves
    /// all views at once, and nobody's word brings it back within a minute but its own. An edge
    /// stays: whoever suspects checks it, and says [`Command::Retire`] or nothing.
    Suspect(NodeId),
    /// A node that is dead: its edges end at once, and it leaves all views. It may come back.
    Retire(NodeId),
    /// Our own network coordinate.
    Coordinate(Coordinate),
    /// Our own address hint, whenever the node learns a better one: members pass it on.
    Hint(Hint),
    /// What one more link at our end costs, in all overlays; see [`crate::price`].
    Price {
        /// Microseconds, at most [`crate::price::HALF_US_MAX`]; 0 at first.
        half_us: u32,
    },
    /// Which provider we are with, in all overlays; `None` at first.
    Provider(Option<Inside>),
    /// What links to one peer cost by our operator's word, in all overlays.
    LinkCost {
        /// The far end; at most [`crate::price::LINKS_MAX`], a further one is passed over.
        peer: NodeId,
        /// Microseconds, 1 to [`crate::price::COST_US_MAX`]; `None`: what its price says.
        cost_us: Option<u32>,
    },
    /// The root of the overlay moved to another node (the source re-attached elsewhere).
    Reroot {
        /// Which overlay.
        overlay: OverlayId,
        /// The new root.
        root: Contact,
    },
}

/// The number of children that a member can feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// Most children that it accepts, from 0 to the `cap` of [`Command::Join`]. Further children
    /// are asked to move, and leave once another parent has accepted them.
    pub cap: u8,
    /// Most children that may stay when they find no other parent; counts as at least `cap`.
    /// Further children are dropped after [`crate::Config::evict`].
    pub keep: u8,
    /// Whether the owner's policy forbids forwarding. Other members then send no offers.
    pub leaf: bool,
    /// How much upload the search for a better parent may cost.
    pub exploration: Exploration,
}

/// How a member that has a parent looks for a better one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exploration {
    /// As fast as the protocol can. A newcomer sends over 20 kB/s at first.
    Full,
    /// Without early ticks, one measurement per tick, and no view entries in answers.
    Slow,
    /// Not at all: each new connection would delay the acknowledgements of its frames. The member
    /// moves only when it loses its parent or is evicted.
    Off,
}

impl Capacity {
    /// The capacity of a member without limits that joined with `cap`.
    pub const fn unlimited(cap: u8) -> Self {
        Self {
            cap,
            keep: u8::MAX,
            leaf: false,
            exploration: Exploration::Full,
        }
    }
}

/// A provider, inside of which ways are cheap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inside {
    /// Its number, the same at all its nodes; not 0.
    pub label: u32,
    /// What a round trip between two of its nodes costs, thousandths of one outside; 1 to 10,000.
    pub permille: u32,
}

/// Which edges an overlay needs. A member of the one kind has no edges to members of the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One sender, the root: a LAST tree.
    Last {
        /// The knob, thousandths (1500 = 1.5), 1000 to 16000, or [`crate::wire::UNBOUNDED`].
        alpha_milli: u32,
    },
    /// Every member sends: a k-spanner, over a tree without a bound that carries its knob.
    Spanner {
        /// The knob, thousandths, 1000 to 16000.
        k_milli: u32,
    },
}

/// What the overlay tells our own node.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Please measure these (through `probe`), then say [`Command::Measured`] for each.
    Measure {
        /// At most 64.
        targets: Vec<Contact>,
        /// What was measured longer ago is measured again.
        age_max: Duration,
    },
    /// Our edges changed. The relay forwards along them.
    Edges {
        /// Which overlay.
        overlay: OverlayId,
        /// The parent; `None` at the root and while unattached.
        parent: Option<NodeId>,
        /// The children, rising.
        children: Vec<NodeId>,
        /// From our parent to the root.
        path: Vec<NodeId>,
        /// The other ends of the edges of a spanner, rising; none in a LAST tree.
        mesh: Vec<NodeId>,
    },
    /// The member has no parent and looks for one; again at each change.
    Unattached {
        /// Which overlay.
        overlay: OverlayId,
    },
    /// No parent within the bound exists; the best beyond it was taken.
    BoundMissed {
        /// Which overlay.
        overlay: OverlayId,
    },
    /// A child has another parent and said so: that one answers for it from here on.
    ChildMoved {
        /// Which overlay.
        overlay: OverlayId,
        /// Who.
        child: NodeId,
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
    /// The root says goodbye, or nobody knows it any more.
    RootLost {
        /// Which overlay.
        overlay: OverlayId,
    },
    /// A command was refused; state is unchanged.
    Refused {
        /// The command's id.
        id: u64,
        /// Why.
        reason: Refusal,
    },
}

/// Why a command was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// This node is not a member.
    #[error("not a member of this overlay")]
    NotMember,
    /// This node is a member already.
    #[error("already a member of this overlay")]
    Member,
    /// Only the root may do this.
    #[error("only the root may turn the knob")]
    NotRoot,
    /// Outside 1 to 16.
    #[error("the knob must be from 1 to 16")]
    Knob,
    /// 64 overlays.
    #[error("too many overlays on this node")]
    TooMany,
}

/// What one overlay looks like from here, live.
#[derive(Clone, Debug, PartialEq)]
pub struct Status {
    /// Which overlay.
    pub overlay: OverlayId,
    /// The root.
    pub root: NodeId,
    /// The parent, if attached.
    pub parent: Option<NodeId>,
    /// Children, rising, with the round trip of the edge in microseconds.
    pub children: Vec<(NodeId, u32)>,
    /// Members in the branch of each child, as it last said.
    pub branches: Vec<u32>,
    /// From the parent to the root.
    pub path: Vec<NodeId>,
    /// Round trip of the edge to the parent, microseconds.
    pub parent_rtt_us: u32,
    /// What that edge costs, microseconds; see [`crate::price`].
    pub parent_cost_us: u32,
    /// Tree delay to the root as a round trip, microseconds.
    pub delay_us: u32,
    /// Direct round trip to the root, microseconds; 0 at the root, `None` before it is measured.
    pub direct_us: Option<u32>,
    /// How much later it may hear without breaking anyone in its branch, microseconds; below 0 it
    /// or somebody there is over the bound. `None` at the root.
    pub slack_us: Option<i64>,
    /// Changes of parent since it joined.
    pub moves: u32,
    /// The knob in force, thousandths: alpha, or k of a spanner.
    pub alpha_milli: u32,
    /// The knob's epoch.
    pub epoch: u32,
    /// Sums over the branch below and including this node, from beats: at the root, the overlay.
    pub sums: Sums,
    /// The edges of a spanner; `None` in a LAST tree.
    pub mesh: Option<Mesh>,
}

/// A spanner as one member sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mesh {
    /// The other end of each own edge, rising, with the round trip in microseconds.
    pub edges: Vec<(NodeId, u32)>,
    /// Members that are reached over edges that this one knows, itself included.
    pub reached: usize,
}

/// Sums over a branch, carried up on beats: of `covered` members, at most `age_ms` old.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sums {
    /// Members in the branch.
    pub covered: u32,
    /// Sum of edge costs, microseconds; of round trip, unless operators set prices.
    pub cost_us: u64,
    /// What of it could be saved at most: the cost less the floor ([`Sums::floor_us`]).
    pub excess_us: u64,
    /// Largest relative delay penalty, thousandths.
    pub rdp_max_milli: u32,
    /// Sum of relative delay penalties, thousandths; divide by members with a parent.
    pub rdp_sum_milli: u64,
    /// Members with a parent.
    pub attached: u32,
    /// Members over the bound.
    pub violators: u32,
    /// Changes of parent within the last minute.
    pub moves: u32,
    /// Measurements that members asked for within the last minute.
    pub probes: u32,
    /// Age of the oldest part, milliseconds.
    pub age_ms: u32,
    /// Of a spanner: its own edges. All else is of the tree beneath it.
    pub mesh: Option<MeshSums>,
}
