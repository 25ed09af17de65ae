//! Arguments and results of [`crate::Forward::send`].

use bytes::Bytes;
use opus_core::Time;

use crate::{
    flow::FlowName,
    header::{FrameKind, Header},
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
    /// The window is full. `Event::WindowOpen` follows when it has space.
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

/// The validated arguments of `send`.
pub(crate) struct Batch<'a> {
    pub(crate) frames: &'a [Bytes],
    pub(crate) last: bool,
    pub(crate) partial_ok: bool,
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
