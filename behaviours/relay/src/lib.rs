//! The sans-IO forwarding core, which moves frames along the edges of an overlay.
//!
//! Each node has one [`Forward`]. Frames bypass the swarm's task, so it is not an
//! [`opus_core::Machine`], but it is driven in the same way. The driver passes in an input and the
//! time (`command`, `link_up`, `link_down`, `on_frame`, `send`, `handle_timeout`). It then drains
//! the outputs (`poll_wake` and `poll_send`, `poll_deliver`, `poll_notice`, `poll_event`,
//! `poll_timeout`).
//!
//! # Flows
//!
//! A source is a program with an id ([`program_id`]), and sends up to 16 flows. On the wire, a flow
//! is identified by a 64-bit tag: the truncated BLAKE3 hash of overlay, source and flow number.
//! Each member computes the tags itself once it learns the source ([`Command::Root`],
//! [`Command::Senders`]). A source whose tags collide with a known flow is refused. Sequence
//! numbers start at `boots << 40 | 1`. Each *incarnation* of a source therefore jumps forward, and
//! no state needs a reset.
//!
//! A message may span several frames ([`SendOptions::more`]). A sink never receives its tail
//! without its head, and sees a gap if it breaks off.
//!
//! # Edges
//!
//! A node accepts data from its parent, and for 2 s from its previous parent. Other senders are
//! reported if they persist for longer than an edge change takes to propagate. A forwarded copy
//! differs only in its hop fields, and shares the payload until it is written.
//!
//! # Timed classes
//!
//! With a reliability below 1, frames are delivered at most once, in order, and never after their
//! deadline. Each hop subtracts its residence time and link delay from the remaining time, so
//! clocks need no synchronisation. Each neighbour has a bounded queue, which drops expired frames
//! first and then the oldest. A node with sinks waits for a missing frame until that frame's
//! deadline, and the sinks see the gap. A new neighbour receives the last few unexpired frames.
//! Frames that arrive before their edge or sender is known are buffered briefly.
//!
//! # Failover
//!
//! Under [`Policy::with_failover`], tree neighbours exchange keepalives, and [`Event::Liveness`]
//! reports silent neighbours. On a new edge, both ends receive the recent frames they lack.
//!
//! # Plans
//!
//! A timed flow can follow a multipath plan instead of the tree. The source splits the plan with
//! [`split_plan`], sends each node its [`Install`] message, and then calls [`Forward::follow`].
//! Nodes forward first copies over primary links and suppress duplicates. A retransmitting node
//! sends unacknowledged frames over a standby link. `opus_model::rule` predicts the outcome. The
//! tree continues to serve the children that the plan omits.
//!
//! # The complete class
//!
//! With reliability 1, frames are delivered exactly once, in order, and retransmitted until
//! acknowledged. [`Forward::send`] applies back-pressure. Every node keeps the frames above the
//! *stable* position, up to which all sinks have acknowledged. Each node reports the minimum of its
//! branch, so the source tracks the slowest sink without knowing the sinks.
//!
//! Frames are held for a lost child until its branches reattach at or below this node, or until the
//! [`Policy`] runs out of patience. An attaching child reports the next frame that it needs. If the
//! local ring starts later, the node rewinds it and fetches the frames from upstream. Unrecoverable
//! frames are skipped with [`Event::Lost`], so a flow never stalls forever.
//!
//! A restarted source states where its previous incarnation ended ([`Predecessor`]), and a sink
//! that lacks frames up to there sees a gap. If no frame follows a gap, a [`Notice`] reports it.
//!
//! [`Receipt`]s travel with the acknowledgements, so the source learns which nodes have a stream
//! whole, and which were left behind.
//!
//! With many senders, each flow takes the tree as undirected and points it at its sender.
//!
//! # Bulk
//!
//! Files ([`Forward::begin_file`]) and streams under [`Policy::with_pieces`] travel as signed
//! pieces, which members fetch from their partners (`opus-crowd`). The driver dials the partners
//! ([`Event::Hold`]), and keeps files on its disk ([`Forward::poll_disk`]).
//!
//! # Kept frames
//!
//! Under a [`Policy`], every node keeps the latest frames of both classes, within its
//! [`BufferConfig`]. They serve receivers that were left behind, and those that attach late or
//! return ([`SinkStart`]).
//!
//! # Trust
//!
//! Frames carry an authentication tag under the overlay's key. A node verifies it before delivery,
//! and before a frame moves a window by more than its width. Relays can drop and delay frames. They
//! also hold the key, so a malicious member can forge frames. [`Policy::with_signatures`] prevents
//! that. Hop fields and control frames are never authenticated.
//!
//! Relays can read frames, unless the overlay is sealed ([`Command::Seal`]).
//!
//! # Out of scope
//!
//! `opus-overlay` chooses the edges. `opus-site` chooses class and redundancy, distributes plans
//! and authenticates their source. The drivers own sockets and channels.
//!
//! # Limitations
//! - A lost child with sinks blocks the source for the policy's patience once the window is full,
//!   even if it never returns. [`Command::ChildLeft`] ends the wait.
//! - A branch that reattaches after the patience depends on the kept frames, and sees a gap if the
//!   source has sent more than these in the meantime.
//! - A crashed sender's unacknowledged frames may reach only some members of a complete group.
//! - While a relay fetches earlier frames for one receiver, its other children wait for new ones.
//! - A node does not notice when a lost branch reattaches outside its own subtree. The hold then
//!   runs until it expires: no frame is lost, but the source may wait.
//! - Rings keep slices of the transport's read buffers, so small frames can pin large buffers for
//!   up to 2 s under a policy.
//! - A relay without sinks does not verify tags, so a forged frame occupies its sequence number
//!   there. A node with sinks detects this and reports its parent, but cannot obtain the real
//!   frame. Signed overlays verify at every node.
//! - Remaining time is only as accurate as the link delays from [`Command::Delay`].
//! - A planned frame counts as lost once three later frames have arrived on its link. Deeper
//!   reordering causes needless retransmissions.
//!
//! Source: Opus 3.4.

#![forbid(unsafe_code)]

mod bulk;
mod command;
mod complete;
mod config;
mod context;
mod dedup;
mod digest;
mod flow;
mod flow_ends;
mod forward;
mod hasher;
mod header;
mod install;
mod line;
mod overlay;
mod peer;
mod policy;
mod predecessor;
mod queue;
mod receipt;
mod replay;
mod route;
mod sealing;
mod segments;
mod signature;
mod sink;
mod source;
mod split;
mod stats;
mod timed;
mod used_sequences;

pub use opus_crowd::{CrowdStatus, PartnerCandidate, PartnerStatus};

pub use crate::{
    bulk::{
        disk::{DiskJob, DiskResult, MemoryDisk, SPOOLED_BYTES_MAX},
        partners::MESSAGE_SEQ as CROWD_MESSAGE_SEQ,
    },
    command::{Command, CrowdCommand, Delivery, Event, FrameResult, Notice},
    complete::file::FileStatus,
    config::{BufferConfig, CompleteConfig, Config, SinkConfig, TimedConfig},
    dedup::{Dedup, DedupResult},
    flow::{FlowId, program_id},
    flow_ends::{FlowEndTable, FlowSender, precedes_first_frame},
    forward::{Forward, ParallelBatch, Purpose},
    header::{
        BadFrame, FLAG_ACK_NOW, FLAG_COMPLETE, FLAG_LAST, FLAG_SEALED, FLAG_STANDBY, FRAME_MAX,
        FrameKind, HEADER_BYTES, Header, MARK_BYTES, PIECE_MAX, flow_tag,
    },
    install::{InboundLink, Install, InstallError, OutboundLink, PrimaryLink},
    line::{LineCommand, LineEstimate, Uploaded},
    peer::line_link::PathCounts,
    policy::{Behind, Policy},
    predecessor::Predecessor,
    receipt::{Receipt, ReceiptState},
    sealing::{PlainEnd, SealCommand, SealEvent, SealKey},
    signature::FrameKeys,
    sink::start::SinkStart,
    source::{SendError, SendOptions, SentBatch},
    split::{PlanParams, split_plan},
    stats::{FlowProgress, FlowStats, Latency},
};
