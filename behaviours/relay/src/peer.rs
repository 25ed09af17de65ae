//! Per-neighbour state: send queues and the hop sequence in each direction.

pub(crate) mod line_link;
mod link_window;
mod losses;
pub(crate) mod queueing;
mod receiver;
mod sender;
pub(crate) mod table;

use std::{collections::VecDeque, time::Duration};

use opus_core::{Bucket, NodeId, OverlayId, Time};

use self::{line_link::LineLink, losses::LinkLosses, receiver::HopReceiver, sender::HopSender};
use crate::{config::Config, flow::FlowRef, queue::Queue};

/// An honest peer stops sending on a former edge within this time. It may learn of the change only
/// from missing heartbeats, and then drains its queue and its transport over a slow line.
const STRAY_TIME_MAX: Duration = Duration::from_secs(120);
/// A longer pause ends a run of stray frames.
const STRAY_PAUSE: Duration = Duration::from_secs(1);

/// Invalid signatures per second that a node checks for one neighbour: 0.1 % of a core.
const FORGERIES_PER_S: u32 = 20;

/// Index of a neighbour in [`table::Peers`].
pub(crate) type PeerIndex = u32;

/// A queued control frame. Its payload is built when it is written, so it is never stale.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PendingControl {
    /// A digest of this flow.
    Digest(FlowRef),
    /// A top of this flow.
    Top(FlowRef),
    /// Requests the kept frames of this timed flow.
    Fetch(FlowRef),
    /// Acknowledges this frame of a planned flow.
    Ack(FlowRef, u64),
    /// Reports that this frame of a planned flow cannot be forwarded.
    Cannot(FlowRef, u64),
    /// Reports lost frames by hop sequence number, as from [`HopReceiver::take_gaps`].
    Nack(FlowRef, u32, u64),
    /// A keepalive for the overlay of this slot.
    Keepalive(u16),
    /// A keepalive that also states the frames that this node has.
    Holdings(u16),
    /// Answers the latest query about the neighbour's line.
    Report,
    /// The message of the crowd in this slot.
    Crowd(u16),
    /// Ends or refuses a partnership in this overlay, which may be closed.
    Farewell(OverlayId),
}

/// A crowd that has pieces for a neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PendingUpload {
    pub(crate) slot: u16,
    /// Whether the pieces have a deadline, and tolerate reordering.
    pub(crate) is_stream: bool,
}

impl PendingControl {
    /// Whether this is a per-frame reply or for a partner, and so tolerates reordering.
    pub(crate) const fn is_reply(&self) -> bool {
        match self {
            Self::Ack(..)
            | Self::Cannot(..)
            | Self::Nack(..)
            | Self::Crowd(_)
            | Self::Farewell(_) => true,
            Self::Digest(_)
            | Self::Top(_)
            | Self::Fetch(_)
            | Self::Keepalive(_)
            | Self::Holdings(_)
            | Self::Report => false,
        }
    }
}

/// One neighbour.
#[derive(Debug)]
pub(crate) struct RelayPeer {
    pub(crate) id: NodeId,
    /// Whether a frame channel is usable.
    pub(crate) up: bool,
    pub(crate) sender: HopSender,
    pub(crate) receiver: HopReceiver,
    /// Losses among the written frames.
    pub(crate) losses: LinkLosses,
    /// Present while the channel crosses this node's line.
    pub(crate) line: Option<Box<LineLink>>,
    pub(crate) delay: LinkDelay,
    /// Crowds with pieces to send, each listed once.
    pub(crate) uploads: VecDeque<PendingUpload>,
    /// Queued timed frames.
    pub(crate) timed: Queue,
    /// Queued control frames. Each flow queues at most one digest, top and fetch, and `route`
    /// bounds its replies.
    pub(crate) control: VecDeque<PendingControl>,
    /// Flows with complete or kept frames to send, each listed once.
    pub(crate) ready: VecDeque<FlowRef>,
    wake: WakeState,
    pub(crate) conduct: PeerConduct,
    pub(crate) users: PeerUsers,
}

/// The delay of the link to a neighbour.
#[derive(Debug, Default)]
pub(crate) struct LinkDelay {
    /// From the probe, or else from the reports on the line.
    pub(crate) one_way: Duration,
    is_probed: bool,
}

/// What the driver has to do for a neighbour.
#[derive(Debug, Default)]
struct WakeState {
    /// Whether the driver has been notified of pending frames.
    is_woken: bool,
    /// Whether to open the channel before there are frames. Opening takes one or two round trips,
    /// which the first frames on a new edge cannot afford.
    opens: bool,
}

/// What keeps a neighbour in the table.
#[derive(Debug, Default)]
pub(crate) struct PeerUsers {
    /// Number of overlay edges and plan links that refer to this neighbour.
    pub(crate) edges: u32,
    /// The source whose plan added this neighbour, while only plans refer to it.
    planned_by: Option<NodeId>,
}

/// The frames that a neighbour should not have sent.
#[derive(Debug)]
pub(crate) struct PeerConduct {
    stray: Option<StrayRun>,
    /// Its allowance of invalid signatures. Overflow: its signed frames are dropped unverified.
    pub(crate) forgeries: Bucket,
}

/// The current run of frames that match no edge.
#[derive(Clone, Copy, Debug)]
struct StrayRun {
    /// When the first and the latest one arrived.
    since: Time,
    last: Time,
}

impl RelayPeer {
    fn new(id: NodeId, config: &Config) -> Self {
        Self {
            id,
            up: false,
            sender: HopSender::default(),
            receiver: HopReceiver::default(),
            losses: LinkLosses::default(),
            line: None,
            delay: LinkDelay::default(),
            uploads: VecDeque::new(),
            timed: Queue::new(config.timed.queue_frames, config.timed.queue_bytes),
            control: VecDeque::new(),
            ready: VecDeque::new(),
            wake: WakeState::default(),
            conduct: PeerConduct {
                stray: None,
                forgeries: Bucket::new(FORGERIES_PER_S, FORGERIES_PER_S),
            },
            users: PeerUsers::default(),
        }
    }

    /// Records the hop fields of a received frame and returns its transit time. `hop_seq` is `None`
    /// for a frame from a parallel stream.
    pub(crate) fn on_hop(
        &mut self,
        now: Time,
        gap: Duration,
        hop_seq: Option<u32>,
        hop_clock: u32,
    ) -> Duration {
        self.delay.one_way + self.receiver.on_frame(now, gap, hop_seq, hop_clock)
    }

    /// Records a frame that matches no edge. Returns whether such frames have kept arriving for
    /// longer than an honest peer needs to learn of an edge change.
    pub(crate) fn keeps_straying(&mut self, now: Time) -> bool {
        let run = self
            .conduct
            .stray
            .filter(|run| now - run.last <= STRAY_PAUSE);
        let since = run.map_or(now, |run| run.since);
        let is_long = now - since > STRAY_TIME_MAX;
        self.conduct.stray = (!is_long).then_some(StrayRun { since, last: now });
        is_long
    }

    /// Whether the channel runs over QUIC, which repairs a lost packet in about a round trip.
    pub(crate) fn repairs(&self) -> bool {
        self.line.as_ref().is_some_and(|link| link.path.is_some())
    }

    pub(crate) fn has_work(&self) -> bool {
        self.has_control() || (self.has_frames() && self.room() > 0)
    }

    pub(crate) fn has_control(&self) -> bool {
        !self.control.is_empty() || self.line.as_ref().is_some_and(|link| link.wants_query)
    }

    pub(crate) fn has_frames(&self) -> bool {
        !self.timed.is_empty() || !self.ready.is_empty() || !self.uploads.is_empty()
    }

    /// Whether frames or pieces with a deadline wait.
    pub(crate) fn has_timed(&self) -> bool {
        !self.timed.is_empty() || self.uploads.iter().any(|pending| pending.is_stream)
    }

    /// Whether frames or pieces wait that take the ordered substream.
    pub(crate) fn has_ordered(&self) -> bool {
        !self.ready.is_empty() || self.uploads.iter().any(|pending| !pending.is_stream)
    }

    pub(crate) const fn set_delay(&mut self, one_way: Duration) {
        (self.delay.one_way, self.delay.is_probed) = (one_way, true);
    }

    /// Takes the delay of a partner from its reports, since the probe watches only tree edges.
    pub(crate) fn adopt_round_trip(&mut self) {
        if !self.delay.is_probed
            && let Some(round_trip) = self.round_trip()
        {
            self.delay.one_way = round_trip / 2;
        }
    }

    /// The least round trip, once a report has shown it. It is zero on a local link.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        match &self.line {
            Some(link) => link.answers().then(|| link.round_trip()),
            None => Some(2 * self.delay.one_way),
        }
    }

    /// Bytes of data frames that the link's window admits.
    pub(crate) fn room(&self) -> usize {
        self.line.as_ref().map_or(usize::MAX, |link| link.room())
    }

    /// Drops all queues and link state. The caller resets the flows' queued flags.
    fn clear(&mut self) {
        self.timed.clear();
        self.control.clear();
        self.ready.clear();
        self.uploads.clear();
        self.losses = LinkLosses::default();
        self.receiver.reset();
        self.line = None;
        self.wake.is_woken = false;
    }
}
