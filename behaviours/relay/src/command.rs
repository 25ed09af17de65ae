//! Commands to the forwarding core, and the events and deliveries that it emits.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use opus_core::{Contact, NodeId, OverlayId};
use opus_crowd::PartnerCandidate;
use opus_model::Class;

use crate::{
    flow::FlowId,
    install::{Install, InstallError},
    policy::Policy,
    sealing::{SealCommand, SealEvent},
    sink::start::SinkStart,
};

/// A request from the local node. Commands for an overlay that is not open are ignored. Commands
/// that exceed a limit emit [`Event::Refused`].
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Starts carrying an overlay.
    Open {
        /// Overlay to open.
        overlay: OverlayId,
        /// Delivery class of its flows.
        class: Class,
        /// Key of the frame tags, distributed by the root. After reopening with a new key, the
        /// previous key stays valid for a former source's frames in flight.
        key: [u8; 32],
    },
    /// Stops carrying an overlay and drops all its state.
    Close {
        /// Overlay to close.
        overlay: OverlayId,
    },
    /// Sets the delivery policy. Until then, the overlay follows [`crate::CompleteConfig`] and
    /// keeps only [`crate::BufferConfig::tail_bytes`].
    Policy {
        /// Target overlay.
        overlay: OverlayId,
        /// The policy, which should be the same at all members.
        policy: Policy,
    },
    /// Sets the overlay's source. The previous source's frames are still delivered for one hold
    /// period. At the source itself, [`Command::Source`] implies this.
    Root {
        /// Target overlay.
        overlay: OverlayId,
        /// The node whose application sends.
        source: NodeId,
    },
    /// Sets a link's delay: half the smoothed round-trip time from the probe. Remaining time and
    /// latency are computed from it. The default is zero.
    Delay {
        /// The neighbour.
        peer: NodeId,
        /// One-way delay.
        one_way: Duration,
    },
    /// Sets the tree edges, as chosen by the overlay machine.
    Edges {
        /// Target overlay.
        overlay: OverlayId,
        /// Neighbour towards the source.
        parent: Option<NodeId>,
        /// Neighbours away from the source.
        children: Vec<NodeId>,
    },
    /// Sets the mesh edges of a multi-sender overlay, as chosen by the overlay machine.
    Mesh {
        /// Target overlay.
        overlay: OverlayId,
        /// Mesh neighbours.
        neighbours: Vec<NodeId>,
    },
    /// Sets the senders of a multi-sender overlay, at most [`crate::Config::SENDERS`]. The overlay
    /// needs no [`Command::Root`]. Timed flows follow the mesh, and complete flows the tree.
    Senders {
        /// Target overlay.
        overlay: OverlayId,
        /// The ids of all sending programs, including local ones.
        senders: Vec<NodeId>,
        /// The node that signs for each program whose id is not that of its node.
        nodes: BTreeMap<NodeId, NodeId>,
        /// Target number of eager peers. With 2, the failure of one loses no frames.
        copies: usize,
    },
    /// A child left gracefully, so its own sinks need no more frames. Frames stay held for its
    /// branches until they reattach at or below this node, or until the hold expires.
    ChildLeft {
        /// Target overlay.
        overlay: OverlayId,
        /// The child that left.
        child: NodeId,
    },
    /// A child switched to another parent, which takes over its branch once it learns the child's
    /// position. The hold here is shortened to `config::MOVED_HOLD`. May arrive before
    /// or after [`Command::Edges`].
    ChildMoved {
        /// Target overlay.
        overlay: OverlayId,
        /// The child that switched.
        child: NodeId,
    },
    /// A local application attached as the source.
    Source {
        /// Target overlay.
        overlay: OverlayId,
        /// First sequence number of its flows: `boots << 40 | 1`, or the next unused one since the
        /// node started.
        seq_first: u64,
    },
    /// The local source detached.
    SourceGone {
        /// Target overlay.
        overlay: OverlayId,
    },
    /// A local program attached as one of many senders. Ignored unless [`Command::Senders`] lists
    /// it, and harmless if repeated.
    Sender {
        /// Target overlay.
        overlay: OverlayId,
        /// The program's id; see [`crate::program_id`].
        source: NodeId,
        /// First sequence number of its flows, as in [`Command::Source`].
        seq_first: u64,
    },
    /// A local sender detached. The frames that it sent are still delivered.
    SenderGone {
        /// Target overlay.
        overlay: OverlayId,
        /// The program's id.
        source: NodeId,
    },
    /// A local application attached as a sink, which starts with the next frame that arrives.
    Sink {
        /// Target overlay.
        overlay: OverlayId,
        /// Attachment id, unique while the node runs.
        att: u32,
        /// Complete class: resume flow 0 after this sequence number, if those frames are still
        /// available.
        resume: Option<u64>,
    },
    /// A local application attached as a sink, which may start with kept frames. If this is
    /// repeated after the overlay was closed and reopened, the sink continues where it was.
    SinkFrom {
        /// Target overlay.
        overlay: OverlayId,
        /// Attachment id, unique while the node runs.
        att: u32,
        /// What the sink receives first.
        start: SinkStart,
    },
    /// A local sink detached.
    SinkGone {
        /// Target overlay.
        overlay: OverlayId,
        /// Attachment id of the sink.
        att: u32,
    },
    /// Installs this node's part of a plan. Emits [`Event::Installed`].
    Install {
        /// Sender of the part, as authenticated by its connection.
        signer: NodeId,
        /// The part to install.
        part: Box<Install>,
    },
    /// Switches the local source's `flow` to the plan of `epoch`, if that is installed here. Issue
    /// this once all nodes of the plan have their parts.
    Follow {
        /// Flow to switch.
        flow: FlowId,
        /// Epoch of the plan; 0 for no plan.
        epoch: u64,
    },
    /// Concerns the partners from which this node fetches files and streams.
    Crowd {
        /// Target overlay.
        overlay: OverlayId,
        /// The command.
        command: CrowdCommand,
    },
    /// Concerns the keys with which frames are sealed and opened. Closing the overlay drops them.
    Seal {
        /// Target overlay.
        overlay: OverlayId,
        /// The command.
        command: SealCommand,
    },
    /// Concerns the measurement of this node's line.
    Line(crate::LineCommand),
    /// Stops forwarding under the overlay's installed plans. The node still receives their frames,
    /// and follows later plans as usual.
    StopRelaying {
        /// The overlay whose frames the node stops relaying.
        overlay: OverlayId,
    },
    /// A local sink consumed deliveries and can accept more.
    Taken {
        /// Attachment id of the sink.
        att: u32,
        /// Number of deliveries consumed.
        frames: u32,
        /// Payload bytes.
        bytes: u64,
    },
}

/// A command that concerns an overlay's partners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CrowdCommand {
    /// Answers an [`Event::Sample`].
    Candidates(Vec<PartnerCandidate>),
    /// Sets what the node's owner lends. Initially the node serves without a limit.
    Lend {
        /// Whether it may serve the pieces of other nodes.
        serves: bool,
        /// The upload limit, bytes per second.
        limit: Option<u64>,
    },
    /// Sets the nodes that may not be partners, although they may still have the key.
    Revoked(BTreeSet<NodeId>),
}

/// A frame for a local sink.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// Attachment id of the sink.
    pub att: u32,
    /// Flow of the frame.
    pub flow: FlowId,
    /// Sequence number within the flow.
    pub seq: u64,
    /// Bit flags: 1 retransmitted, 2 the sink lost earlier frames, 4 last frame of a stream,
    /// 16 possibly a duplicate, 32 the message continues in the next frame.
    pub flags: u8,
    /// The payload.
    pub data: Bytes,
    /// The [`crate::SendOptions::mark`] of this frame.
    pub mark: Option<Bytes>,
}

/// The state of a local sink in a complete flow, while no delivery can report it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Notice {
    /// Attachment id of the sink.
    pub att: u32,
    /// The flow.
    pub flow: FlowId,
    /// Whether frames after the last delivery are lost, which the next one will report again.
    /// Otherwise the sink has resumed from a position, and no frame was sent after that.
    pub has_gap: bool,
}

/// A notification for the local node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// All active sinks have all frames of a local source up to and including `seq`.
    Stable {
        /// Overlay of the flow.
        overlay: OverlayId,
        /// The sending program.
        source: NodeId,
        /// Flow number, 0 to 15.
        flow: u8,
        /// The new stable position.
        seq: u64,
    },
    /// The send window has space again after [`crate::SendError::Blocked`].
    WindowOpen {
        /// Overlay of the source.
        overlay: OverlayId,
    },
    /// Complete class: a local sink consumed no frames for 30 s and was detached. Under a policy
    /// from [`Policy::new`], such a sink stays attached and is left behind instead.
    SlowSink {
        /// Overlay of the sink.
        overlay: OverlayId,
        /// Attachment id of the sink.
        att: u32,
    },
    /// A branch has exhausted the policy's patience. The source stops waiting for it.
    SlowBranch {
        /// Overlay of the branch.
        overlay: OverlayId,
        /// The child at the top of the branch.
        child: NodeId,
    },
    /// Under [`Policy::with_failover`]: a tree neighbour has started to send keepalives, has fallen
    /// silent, or no longer counts as silent. It keeps receiving frames.
    Liveness {
        /// Overlay of the edge.
        overlay: OverlayId,
        /// The neighbour.
        peer: NodeId,
        /// Whether its keepalives are overdue.
        is_silent: bool,
    },
    /// A gap could not be repaired: local sinks miss frames before `seq`.
    Lost {
        /// Overlay of the flow.
        overlay: OverlayId,
        /// Next sequence number to be delivered.
        seq: u64,
    },
    /// Result of [`Command::Install`].
    Installed {
        /// Flow of the plan.
        flow: FlowId,
        /// Epoch of the plan.
        epoch: u64,
        /// The error, if the plan was rejected.
        refused: Option<InstallError>,
    },
    /// Counts of a timed flow since the previous such event. Emitted at most once per second while
    /// frames flow, at the source and at nodes with sinks.
    FlowCounts {
        /// The flow.
        flow: FlowId,
        /// Frames sent (at the source) or due to local sinks (elsewhere).
        offered: u64,
        /// Frames delivered to a local sink before their deadline.
        on_time: u64,
    },
    /// A flow that follows the tree has advanced. Emitted at most once per digest interval.
    Progress {
        /// The overlay.
        overlay: OverlayId,
        /// The flow's tag.
        flow: u64,
        /// The highest sequence number that this node has.
        top: u64,
        /// Timed class: all frames that have arrived in time.
        in_time: Option<u64>,
        /// Payload of all frames that have arrived.
        bytes: u64,
    },
    /// The node needs more partners. Answer with [`CrowdCommand::Candidates`].
    Sample {
        /// The overlay.
        overlay: OverlayId,
    },
    /// Connect to a partner unless it is connected, and keep the connection.
    Hold {
        /// The overlay.
        overlay: OverlayId,
        /// The partner.
        contact: Contact,
    },
    /// Undoes [`Event::Hold`].
    Release {
        /// The overlay.
        overlay: OverlayId,
        /// The former partner.
        peer: NodeId,
    },
    /// The partners have begun or ceased to lack the upload for this node's stream.
    Shed {
        /// The overlay.
        overlay: OverlayId,
        /// Initially `false`.
        is_shed: bool,
    },
    /// A receiver fetches a file here, which may outlast the local programs. At most once a second.
    FileRequested {
        /// The overlay.
        overlay: OverlayId,
    },
    /// Outcome of the planned frames written to a neighbour in one 100 ms slot. Emitted only for
    /// links that have lost frames.
    LinkOutcomes {
        /// The neighbour.
        peer: NodeId,
        /// When the slot's first frame was written.
        sent_at: opus_core::Time,
        /// Whether the first frame arrived.
        first: bool,
        /// Frames written.
        sent: u32,
        /// Frames lost.
        lost: u32,
    },
    /// A command exceeded a limit or conflicted with an open overlay. State is unchanged.
    Refused {
        /// Overlay of the command.
        overlay: OverlayId,
        /// The limit or conflict.
        reason: &'static str,
    },
    /// A neighbour sent a frame with an invalid signature.
    Forged {
        /// Overlay of the frame.
        overlay: OverlayId,
        /// The neighbour.
        peer: NodeId,
    },
    /// Concerns the keys with which frames are sealed and opened.
    Seal {
        /// The overlay.
        overlay: OverlayId,
        /// The event.
        event: SealEvent,
    },
    /// A peer violated the protocol.
    Offence {
        /// The offending peer.
        peer: NodeId,
        /// Kind of violation.
        offence: opus_core::Offence,
    },
}

/// Result of receiving a frame from a neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameResult {
    /// The frame was accepted.
    Accepted,
    /// The frame was received before.
    Duplicate,
    /// The frame is past its deadline.
    Late,
    /// The flow is unknown, the sender is not an edge, or the buffers are full.
    Dropped,
    /// The tag or the signature is invalid, and `Event::Offence` or `Event::Forged` is emitted. The
    /// peer may only have relayed the frame, so the channel can stay open.
    Forged,
    /// The peer violated the protocol, and `Event::Offence` is emitted. Close the substream.
    Offence,
}
