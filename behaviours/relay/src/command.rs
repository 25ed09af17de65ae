//! What our node asks of the relay's forwarding core, and what it tells back.

use std::time::Duration;

use bytes::Bytes;
use opus_core::{NodeId, OverlayId};
use opus_model::Class;
use serde::{Deserialize, Serialize};

use crate::install::{Install, InstallError};

/// One stream of frames: an overlay, its source and a number 0 to 15.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FlowId {
    /// The overlay.
    pub overlay: OverlayId,
    /// The node whose application sends.
    pub source: NodeId,
    /// 0 to 15.
    pub flow: u8,
}

/// A wish of our own node. A wish for an overlay that is not open is ignored; one beyond a limit
/// gives [`Event::Refused`].
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// This node carries an overlay from here on.
    Open {
        /// Which overlay.
        overlay: OverlayId,
        /// Its promise.
        class: Class,
        /// Key of the frame tags; members have it from the root. Said again with another key, both
        /// are good: frames of a former source are still on their way.
        key: [u8; 32],
    },
    /// This node no longer carries the overlay; everything of it is dropped.
    Close {
        /// Which overlay.
        overlay: OverlayId,
    },
    /// Whose frames the overlay carries. The previous source's frames still on the way are brought
    /// to the end for another hold. Not needed at the source itself: [`Command::Source`] says it.
    Root {
        /// Which overlay.
        overlay: OverlayId,
        /// The node whose application sends.
        source: NodeId,
    },
    /// The delay of the link to a neighbour, from the probe: half its smoothed round trip. Time
    /// left and latencies are reckoned with it; zero until told.
    Delay {
        /// The neighbour.
        peer: NodeId,
        /// One way.
        one_way: Duration,
    },
    /// The tree edges of the overlay, from the overlay machine.
    Edges {
        /// Which overlay.
        overlay: OverlayId,
        /// Towards the source.
        parent: Option<NodeId>,
        /// Away from it.
        children: Vec<NodeId>,
    },
    /// Where many send: the edges over which frames go, from the overlay machine.
    Mesh {
        /// Which overlay.
        overlay: OverlayId,
        /// Our neighbours.
        neighbours: Vec<NodeId>,
    },
    /// Where many send: whose frames the overlay carries, at most `Config::SENDERS`. The
    /// overlay must be of a timed class; [`Command::Root`] is not needed.
    Senders {
        /// Which overlay.
        overlay: OverlayId,
        /// All of them, perhaps this node.
        senders: Vec<NodeId>,
        /// How many neighbours are to bring each frame: 2 where one that fails must not be missed.
        copies: usize,
    },
    /// A child said goodbye: no frame is due to its own sinks any more. Its branches keep their
    /// claim until they are attached here or below, or for one hold.
    ChildLeft {
        /// Which overlay.
        overlay: OverlayId,
        /// Who.
        child: NodeId,
    },
    /// A child has another parent, which answers for its branch as soon as the child has told it
    /// its position: its claim here is kept for `Config::moved` only. The edges' event may come
    /// before or after.
    ChildMoved {
        /// Which overlay.
        overlay: OverlayId,
        /// Who.
        child: NodeId,
    },
    /// A local application attached as source: its flows start at `seq_first`.
    Source {
        /// Which overlay.
        overlay: OverlayId,
        /// `boots << 40 | 1` or the next one after the last sent in this life of the node.
        seq_first: u64,
    },
    /// The local source is gone.
    SourceGone {
        /// Which overlay.
        overlay: OverlayId,
    },
    /// A local application attached as sink `att`.
    Sink {
        /// Which overlay.
        overlay: OverlayId,
        /// Chosen by the node, unique while it runs.
        att: u32,
        /// Complete class: continue after this sequence of flow 0 if the ring still reaches back.
        resume: Option<u64>,
    },
    /// A local sink is gone: nothing is due to it any more.
    SinkGone {
        /// Which overlay.
        overlay: OverlayId,
        /// Which sink.
        att: u32,
    },
    /// This node's part of a flow's plan. Answered by [`Event::Installed`].
    Install {
        /// Who told it, as its connection proves.
        signer: NodeId,
        /// The part.
        part: Box<Install>,
    },
    /// Our source's frames of `flow` follow the plan of `epoch` from here on, if it is installed
    /// here: to be said when all its nodes have their parts.
    Follow {
        /// Which flow.
        flow: FlowId,
        /// Which plan; 0: none.
        epoch: u64,
    },
    /// This node forwards no more frames by the plans that are installed for the overlay. It still
    /// receives by them, and follows later plans as usual.
    StopRelaying {
        /// The overlay whose frames the node stops relaying.
        overlay: OverlayId,
    },
    /// The local sink `att` has taken `frames` deliveries of `bytes` payload: room for more.
    Taken {
        /// Which sink.
        att: u32,
        /// Count.
        frames: u32,
        /// Payload bytes.
        bytes: u64,
    },
}

/// A frame for a local sink.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// Which sink.
    pub att: u32,
    /// Which flow; its source is named in it.
    pub flow: FlowId,
    /// Sequence within the flow.
    pub seq: u64,
    /// 1 repaired, 2 this sink lost frames before this one, 4 the last frame of a stream.
    pub flags: u8,
    /// The payload.
    pub data: Bytes,
}

/// What the forwarding core tells our own node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Every joined sink has all frames of the overlay's local source up to and including `seq`.
    Stable {
        /// Which overlay.
        overlay: OverlayId,
        /// Flow 0 to 15.
        flow: u8,
        /// Sequence.
        seq: u64,
    },
    /// After `send` gave `Blocked`: there is room again.
    Room {
        /// Which overlay.
        overlay: OverlayId,
    },
    /// A local sink did not take frames for 30 s (complete class) and is cut.
    SlowSink {
        /// Which overlay.
        overlay: OverlayId,
        /// Which sink.
        att: u32,
    },
    /// A child branch did not acknowledge for 30 s, or did not come back within its hold, and no
    /// longer counts.
    SlowBranch {
        /// Which overlay.
        overlay: OverlayId,
        /// The child.
        child: NodeId,
    },
    /// A gap could not be repaired: frames up to before `seq` are lost to our sinks.
    Lost {
        /// Which overlay.
        overlay: OverlayId,
        /// The next sequence that will be delivered.
        seq: u64,
    },
    /// Answer to [`Command::Install`].
    Installed {
        /// Which flow.
        flow: FlowId,
        /// Which plan.
        epoch: u64,
        /// Why it is not followed, if so.
        refused: Option<InstallError>,
    },
    /// What became of a timed flow here since this was last told, a second ago or longer; at its
    /// source and at nodes with sinks, while there are frames.
    Flowed {
        /// Which flow.
        flow: FlowId,
        /// At the source: frames sent. Elsewhere: frames that were due to sinks.
        offered: u64,
        /// Of these, in time at a sink.
        on_time: u64,
    },
    /// What became of the frames of planned flows that were written to a neighbour within 100 ms,
    /// while it loses some.
    Tried {
        /// The neighbour.
        peer: NodeId,
        /// When the first of them was written.
        sent_at: opus_core::Time,
        /// Whether that one came.
        first: bool,
        /// All of them.
        sent: u32,
        /// Those that did not come.
        lost: u32,
    },
    /// `Open` or `Sink` beyond the limits of the configuration. State is unchanged.
    Refused {
        /// Which overlay.
        overlay: OverlayId,
        /// Which table is full, or which names clash.
        reason: &'static str,
    },
    /// A peer sent what this protocol forbids.
    Offence {
        /// Who.
        peer: NodeId,
        /// How.
        offence: opus_core::Offence,
    },
}
