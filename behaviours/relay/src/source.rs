//! Arguments and results of [`crate::Forward::send`].

use bytes::Bytes;
use opus_core::Time;

use crate::{
    config::Config,
    flow::FlowName,
    header::{
        FLAG_CONTINUED, FLAG_DUPLICATE, FLAG_LAST, FLAG_MARKED, FLAG_MIDSTREAM, FLAG_MORE,
        FLAG_SEALED, FrameKind, Header, MARK_BYTES,
    },
    predecessor::Statement,
};

/// The frames that [`crate::Forward::send`] accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SentBatch {
    /// Sequence number of the first frame.
    pub seq: u64,
    /// Number of frames, with consecutive sequence numbers.
    pub n: usize,
}

/// Why no frame was accepted. State is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The window is full, or signed frames exceed their rate. `Event::WindowOpen` follows.
    #[error("the slowest sink is a whole window behind")]
    Blocked,
    /// A payload over 64 KiB, or a batch over its limits.
    #[error("a frame or batch is too large")]
    TooLarge,
    /// The overlay has no local source, or the flow number exceeds 15.
    #[error("no local source is attached to this overlay")]
    NoSource,
    /// An empty batch.
    #[error("nothing to send")]
    Empty,
}

/// How [`crate::Forward::send_as`] marks and accepts a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub struct SendOptions {
    /// The final frame ends its stream (delivery flag 4).
    pub last: bool,
    /// The final frame's message continues in the next frame (delivery flag 32).
    pub more: bool,
    /// The program may have sent these payloads before (delivery flag 16).
    pub duplicate: bool,
    /// Accepts as many frames as fit, and at least one, instead of all or none.
    pub partial_ok: bool,
    /// Travels beside the first payload; see [`crate::Delivery::mark`].
    pub mark: Option<[u8; MARK_BYTES]>,
}

/// A local program that is attached as a source.
#[derive(Debug)]
pub(crate) struct LocalSource {
    /// First sequence number of each flow.
    pub(crate) first: [u64; Config::FLOWS as usize],
    /// The end of flow 0 before the node restarted.
    pub(crate) statement: Option<Statement>,
    /// For each flow, whether its next frame continues a message.
    pub(crate) continues: [bool; Config::FLOWS as usize],
    /// For each flow, whether its next frame continues a stream.
    pub(crate) is_midstream: [bool; Config::FLOWS as usize],
}

/// The validated arguments of `send`.
pub(crate) struct Batch<'a> {
    /// The payloads. The first one ends with the mark of `options`.
    pub(crate) frames: &'a [Bytes],
    pub(crate) options: SendOptions,
    /// Whether the first frame continues a message.
    pub(crate) continues: bool,
    /// Whether the first frame continues a stream.
    pub(crate) is_midstream: bool,
    pub(crate) is_sealed: bool,
}

impl Batch<'_> {
    /// The header flags of frame `index`.
    pub(crate) fn flags(&self, index: usize) -> u16 {
        let is_final = index + 1 == self.frames.len();
        let flag = |is_set: bool, flag: u16| if is_set { flag } else { 0 };
        flag(is_final && self.options.last, FLAG_LAST)
            | flag(is_final && self.options.more, FLAG_MORE)
            | flag(self.options.duplicate, FLAG_DUPLICATE)
            | flag(index == 0 && self.continues, FLAG_CONTINUED)
            | flag(index > 0 || self.is_midstream, FLAG_MIDSTREAM)
            | flag(index == 0 && self.options.mark.is_some(), FLAG_MARKED)
            | flag(self.is_sealed, FLAG_SEALED)
    }
}

/// Header for a new frame. Hop fields are filled in for each copy.
pub(crate) fn data_header(name: &FlowName, seq: u64, left: u32, flags: u16, ms: u32) -> Header {
    Header {
        hop_seq: 0,
        hop_clock: 0,
        left,
        hop_limit: 0,
        kind: FrameKind::Data,
        flags,
        flow: name.tag,
        seq,
        epoch: 0,
        ms,
    }
}

/// Milliseconds from `started` to `now`, saturating.
pub(crate) fn ms_since(started: Time, now: Time) -> u32 {
    u32::try_from((now - started).as_millis()).unwrap_or(u32::MAX)
}
