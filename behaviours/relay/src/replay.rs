//! Chooses the kept frames with which a new sink starts.

use std::time::Duration;

use crate::{
    bulk::piece,
    header::{BODY_BYTES, DELIVERY_CONTINUED, DELIVERY_LAST, delivery_flags},
    policy::Policy,
    sealing,
};

/// A frame that was sent before the sink attached.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Earlier<'a> {
    pub(crate) seq: u64,
    /// The frame without its length field.
    pub(crate) frame: &'a [u8],
    pub(crate) age: Duration,
}

/// The earlier frames that a sink receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Replay {
    /// The first frame, which begins a message; `None` if there is nothing to replay.
    pub(crate) start: Option<u64>,
    /// Whether still earlier frames would be replayed too.
    pub(crate) wants_earlier: bool,
}

impl Replay {
    /// Chooses the `last` messages among `frames`, which are newest first, as far as `policy` keeps
    /// them. The empty frame that ends a stream is no message.
    pub(crate) fn of<'a>(
        frames: impl Iterator<Item = Earlier<'a>>,
        last: u32,
        policy: &Policy,
    ) -> Self {
        let (mut start, mut left, mut bytes) = (None, last, 0);
        let mut is_kept = policy.keep_bytes > 0;
        for Earlier { seq, frame, age } in frames {
            bytes += frame.len() - BODY_BYTES;
            is_kept = policy.keeps(age, bytes);
            if left == 0 || !is_kept {
                break;
            }
            if delivery_flags(frame) & DELIVERY_CONTINUED == 0 && !is_end_marker(frame, policy) {
                start = Some(seq);
                left -= 1;
            }
        }
        Self {
            start,
            wants_earlier: left > 0 && is_kept,
        }
    }
}

/// The delivery flags of an earlier `frame` that has a successor, or `None` to omit it. The end of
/// an earlier stream would make the program stop before it has seen the later ones.
pub(crate) fn flags_without_end(frame: &[u8], policy: &Policy) -> Option<u8> {
    (!is_end_marker(frame, policy)).then(|| delivery_flags(frame) & !DELIVERY_LAST)
}

fn is_end_marker(frame: &[u8], policy: &Policy) -> bool {
    let signatures = policy.trailer_bytes() + piece::trailer_bytes(frame);
    frame.len() == BODY_BYTES + sealing::added_bytes(frame) + signatures
        && delivery_flags(frame) & (DELIVERY_LAST | DELIVERY_CONTINUED) == DELIVERY_LAST
}
