//! Commands to the probe and the events that it emits.

use std::time::Duration;

use opus_core::{NodeId, Time};
use opus_model::coordinate::Coordinate;

use crate::{
    delay::{Liveness, Quantiles},
    hint::Hint,
    loss::LossRates,
    outage::{Acks, Prior},
    state::LinkStates,
};

/// A request from the local node. A refused command emits [`Event::Refused`] with the same `id`.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Requests the round-trip time to each target, from a measurement no older than `age_max`.
    ///
    /// Each target yields one [`Event::Measured`] with this `id`. Fresh values are reported
    /// immediately. Concurrent requests for a peer share one measurement.
    Measure {
        /// Chosen by the caller to match the results.
        id: u64,
        /// At most 64.
        targets: Vec<NodeId>,
        /// Maximum age of a cached result, with microsecond resolution.
        age_max: Duration,
    },
    /// Pings a peer periodically, as for a tree edge. Emits [`Event::Measured`] when the smoothed
    /// round-trip time changes by more than 5 %, and when the peer stops replying. These events and
    /// any refusal carry the id 0.
    Watch(NodeId),
    /// Stops watching a peer.
    Unwatch(NodeId),
    /// Reports that a datagram to this peer was not sent because no address is known.
    NoAddress(NodeId),
    /// Starts estimating loss, outage and delay of the link to this peer, for
    /// [`Event::LinkStates`]. The link is probed while it is connected; the caller keeps the
    /// connection open. A refusal carries the id 0.
    Monitor(NodeId),
    /// Stops monitoring a link and discards its estimates.
    Unmonitor(NodeId),
    /// Reports the frames of one 100 ms slot on a monitored link. Probing pauses while such reports
    /// include round-trip times.
    Frames {
        /// The far end.
        peer: NodeId,
        /// Outcome of the frames.
        frames: Frames,
    },
    /// Reports what the transport has measured on a monitored link. Send it once a second.
    Transport {
        /// The far end.
        peer: NodeId,
        /// `None` if the transport measures nothing.
        sample: Option<TransportSample>,
    },
    /// Sets the prior for links with few samples: the median of the overlay's links.
    Prior(Prior),
    /// Replaces [`crate::Config::epoch`] after the system clock was corrected.
    Clock(Duration),
    /// Sets the topology hints for this node's link states. Keeps the first eight public ones.
    Hints(Vec<Hint>),
}

/// The measurements of QUIC. They replace those of the probes, which wait for the repair of each
/// earlier packet, and so take random loss for outages.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TransportSample {
    /// The smoothed round trip.
    pub rtt: Duration,
    /// The share of recent packets that were lost.
    pub loss: f64,
}

/// Outcome of the frames first sent over a link in one slot.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Frames {
    /// When the first frame was sent.
    pub sent_at: Time,
    /// Whether the first frame arrived.
    pub first: bool,
    /// Counts for all frames.
    pub acks: Acks,
    /// One round-trip sample, excluding the acknowledgement delay.
    pub rtt: Option<Duration>,
}

/// A notification for the local node.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Result of a measurement, or a change of a watched peer.
    Measured {
        /// Id of the command; 0 for a watched peer.
        id: u64,
        /// The far end.
        peer: NodeId,
        /// Statistics of the path; `None` if the peer is unreachable.
        path: Option<PathStats>,
        /// The coordinate that the peer reported.
        coordinate: Option<Coordinate>,
    },
    /// The local coordinate moved by more than 5 % of the round-trip time that caused the move, and
    /// by more than 0.5 ms.
    Moved(Coordinate),
    /// A monitored link stopped or resumed replying.
    Liveness {
        /// The far end.
        peer: NodeId,
        /// Its new state.
        liveness: Liveness,
    },
    /// A monitored link that has worked brings no replies. Repeats each second.
    Unanswered {
        /// The far end.
        peer: NodeId,
        /// Counts these events, from 1.
        seconds: u32,
    },
    /// Link states to publish to the overlay. Emitted when a value changes by 10 %, at most once
    /// per second, and at least every 6 s.
    LinkStates(LinkStates),
    /// A command was refused; state is unchanged.
    Refused {
        /// Id of the command.
        id: u64,
        /// Cause of the refusal.
        reason: Refusal,
    },
}

/// Why a command was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// More than 64 targets in one command.
    #[error("too many targets in one command")]
    TooManyTargets,
    /// The table of paths or the queue of measurements is full.
    #[error("too many paths are being measured")]
    Busy,
}

/// Statistics of the path to one peer. Round-trip times are in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathStats {
    /// Minimum round-trip time in the window.
    pub rtt_min_us: u32,
    /// Estimated round-trip time without queueing: the minimum less its distance to the next
    /// sample, by at most 5 % (Robson, Whitlock 1964, "Estimation of a truncation point").
    pub rtt_floor_us: u32,
    /// Exponentially smoothed round-trip time.
    pub rtt_smoothed_us: u32,
    /// Pings in the window.
    pub sent: u32,
    /// Pings in the window that timed out.
    pub lost: u32,
    /// Age of the newest reply.
    pub age: Duration,
}

/// Current estimates for a monitored link.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Estimate {
    /// Round-trip times of the last one to two minutes.
    pub rtt: Quantiles,
    /// Loss and outage for planning: upper 90 % bounds.
    pub planned: LossRates,
    /// Expected loss and outage.
    pub expected: LossRates,
    /// Whether the link still replies.
    pub liveness: Liveness,
}
