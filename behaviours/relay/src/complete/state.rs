//! The small parts of a complete flow's state: its role, its upstream neighbours and its positions.

use opus_core::{NodeId, Time};

use super::{opening::Opening, receipts::FlowReceipts};
use crate::{peer::PeerIndex, predecessor::Statement, segments::Segments};

/// This node's role in a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Frames arrive from one upstream neighbour.
    Relay,
    /// Frames originate from a local application.
    Source,
    /// The flow belongs to a former source, so any neighbour may supply frames.
    Former,
    /// This node is the root of a group and knows no way to the sender, so it serves what it has.
    Origin,
}

/// An upstream neighbour, which sends frames and receives digests.
#[derive(Debug)]
pub(super) struct Upstream {
    pub(super) id: NodeId,
    pub(super) peer: PeerIndex,
    /// Whether a top has arrived since it became the parent.
    pub(super) confirmed: bool,
    pub(super) segments: Segments,
    pub(super) start: Option<u64>,
    /// Our position as echoed in its last top.
    pub(super) echoed_position: Option<u64>,
    /// Hop sequence number of its last top, to detect reordered ones.
    pub(super) last_hop: Option<u32>,
    /// Whether a digest is in its control queue.
    pub(super) digest_queued: bool,
    /// Whether its last digest limited it to a credit.
    pub(super) is_limited: bool,
    /// Digests sent since its last top.
    pub(super) unanswered: u32,
    /// Ticks to wait before repeating an unanswered digest.
    pub(super) backoff_ticks: u32,
}

impl Upstream {
    pub(super) fn new(id: NodeId, peer: PeerIndex) -> Self {
        Self {
            id,
            peer,
            confirmed: false,
            segments: Segments::default(),
            start: None,
            echoed_position: None,
            last_hop: None,
            digest_queued: false,
            is_limited: false,
            unanswered: 0,
            backoff_ticks: 0,
        }
    }
}

/// What this node reports upstream.
#[derive(Debug, Default)]
pub(super) struct FlowReports {
    pub(super) last_digest: LastDigest,
    pub(super) receipts: FlowReceipts,
}

/// Contents of the last digest sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LastDigest {
    pub(super) position: Option<u64>,
    pub(super) requested_start: Option<u64>,
    pub(super) acked: u64,
    pub(super) stable: u64,
    /// Number of descendants listed.
    pub(super) branches: usize,
}

/// Send window of a complete flow at its source.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SourceWindow {
    /// Bytes of frames after the stable position.
    pub(super) bytes: usize,
    /// Whether `send` refused frames, so that the application awaits `Event::WindowOpen`.
    pub(super) blocked: bool,
    /// When the first frame was sent that followed an empty ring.
    pub(super) started: Time,
    /// When the latest frame was sent.
    pub(super) last_sent: Option<Time>,
    pub(super) opening: Opening,
}

/// State of gap reports.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct GapState {
    /// Whether the gap timer is set.
    pub(super) is_set: bool,
    /// Whether the gap timer sends a digest even without a gap.
    pub(super) digest_due: bool,
    /// The position at the last tick, and for how many ticks a gap has kept it there.
    pub(super) stuck: (u64, u32),
    /// Whether the way upstream ends at a [`Role::Origin`]. The ring then skips what the tree
    /// lacks, so that new sinks are served, but a sink that misses those frames awaits them.
    pub(super) is_detached: bool,
}

/// The ends of the source's streams, as it has announced them.
#[derive(Debug, Default)]
pub(super) struct SourceEnds {
    /// The statement of the latest incarnation that has made one.
    pub(super) statement: Option<Statement>,
    /// The source's next sequence number when its program last stopped. A crash leaves it unset.
    pub(super) stopped_at: Option<u64>,
}

/// How far back the ring may begin.
#[derive(Debug, Default)]
pub(super) struct StartBounds {
    /// Lower bound for rewinds: earlier frames are unavailable upstream too.
    pub(super) rewind_min: u64,
    /// Earliest start that any parent has promised while the flow has no position. A later parent
    /// must honour it.
    pub(super) promised: Option<u64>,
}
