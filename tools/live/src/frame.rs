//! The frames that a source sends, as CBOR maps.
//!
//! A data frame has part of a segment and the whole description, so a relay that receives any one
//! frame can request the rest. A list frame has the source's announcement and the newest
//! descriptions; `/NAME/window` returns the same map. Unknown keys are ignored.
//!
//! | key | value |
//! |---|---|
//! | `h.t` | track: name `t`, kind `k`, attributes `i`, target duration `td` in s |
//! | `h.src` | event `e`; the source's node `id` and URL `at` |
//! | `h.c`, `h.m` | container; digest and length of the initialization segment |
//! | `n`, `d`, `p` | segment number; duration in ms; wall-clock time in ms |
//! | `j`, `q`, `g` | discontinuity; discontinuity sequence; whether the segment is a gap |
//! | `l`, `x` | length; digest |
//! | `s` | the owner's signature over the application's name and all of the above |
//! | `y` | the signed annex: a segment's tags, or an announcement's details |
//! | `o`, `b`, `mb` | offset; data; data of the initialization segment |
//! | `a`, `w` | in lists: announcement; descriptions, grouped by `h` |

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use opus_core::{Limits, Malformed, codec};

use self::wire::{DataFrame, ListFrame, Probe};
use crate::segment::{Announcement, Invalid, Segment, Signed, TRACKS_MAX, Verifier};

#[cfg(test)]
mod tests;
mod wire;

pub(crate) use self::wire::Listing;

/// The node's maximum payload.
const PAYLOAD_MAX: usize = 64 << 10;

/// Maximum data in a frame. The description fits into the rest of the node's 64 KiB.
pub(crate) const DATA_BYTES_MAX: usize = 60_000;

/// Descriptions per track in a list frame. A list of the whole window every 4 s would add a third
/// to a stream of 100 kbit/s, so relays get older descriptions from each other.
pub(crate) const LISTED_PER_TRACK: usize = 3;

/// Maximum size of a list over HTTP: more than 100,000 descriptions.
pub(crate) const LIST_BYTES_MAX: usize = 16 << 20;

const LIMITS: Limits = Limits {
    bytes: LIST_BYTES_MAX,
    depth: 8,
    items: LIST_BYTES_MAX / 8,
    text_keys: true,
};

/// Descriptions whose signatures the decoder remembers: one per track, from two sources.
const REMEMBERED_MAX: usize = 2 * TRACKS_MAX;

/// A verified frame.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    Data(Chunk),
    List(Listing),
}

/// Part of a segment. Only `segment` is verified; the digests reveal damaged data later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Chunk {
    pub segment: Segment,
    /// Offset in units of [`DATA_BYTES_MAX`]. The offset and length of `data` fit the segment.
    pub index: usize,
    pub data: Bytes,
    pub init: Option<Bytes>,
}

/// Why a frame or list was dropped.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rejected {
    #[error("{0}")]
    Malformed(#[from] Malformed),
    #[error("{0}")]
    Invalid(#[from] Invalid),
    #[error("the offset or length of the data does not fit the segment")]
    Misplaced,
}

impl Listing {
    /// A list without segments.
    pub(crate) fn announcing(announcement: Arc<Signed<Announcement>>) -> Self {
        Self {
            announcement: Some(announcement),
            segments: Vec::new(),
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        codec::encode(&ListFrame::of(self)).into()
    }

    /// Omits the descriptions if they do not fit into a frame. Relays then request them.
    pub(crate) fn into_frame(mut self) -> Bytes {
        if self.encode().len() > PAYLOAD_MAX {
            self.segments.clear();
        }
        self.encode()
    }

    /// Verifies all signatures, and stops at the first invalid one.
    pub(crate) fn decode(bytes: &[u8], verifier: &Verifier) -> Result<Self, Rejected> {
        Ok(codec::decode::<ListFrame>(bytes, LIMITS)?.verify(verifier)?)
    }
}

/// Returns the number of frames of a segment. An empty segment has one.
pub(crate) fn count(length: u32) -> usize {
    (length as usize).div_ceil(DATA_BYTES_MAX).max(1)
}

/// Returns the frames of a segment. `init` is included if it fits into a frame; relays fetch a
/// larger one.
pub(crate) fn split(segment: &Segment, data: &[u8], init: Option<&[u8]>) -> Vec<Bytes> {
    let encode = |offset: usize, data: &[u8], init: Option<&[u8]>| {
        Bytes::from(codec::encode(&DataFrame::of(segment, offset, data, init)))
    };
    let mut frames = Vec::new();
    let init = init.filter(|init| init.len() <= DATA_BYTES_MAX);
    if init.is_some() || data.is_empty() {
        frames.push(encode(0, &[], init));
    }
    let chunks = data.chunks(DATA_BYTES_MAX).enumerate();
    frames.extend(chunks.map(|(index, chunk)| encode(index * DATA_BYTES_MAX, chunk, None)));
    frames
}

/// Decodes frames, and verifies each segment's signature only once.
#[derive(Debug)]
pub(crate) struct Decoder {
    verifier: Verifier,
    /// Newest first; the oldest is dropped.
    remembered: VecDeque<Segment>,
}

impl Decoder {
    pub(crate) fn new(verifier: Verifier) -> Self {
        Self {
            verifier,
            remembered: VecDeque::new(),
        }
    }

    pub(crate) fn decode(&mut self, bytes: &Bytes) -> Result<Frame, Rejected> {
        codec::scan(bytes, LIMITS)?;
        let shape = |error: cbor4ii::serde::DecodeError<_>| Malformed::Shape(error.to_string());
        let probe: Probe = cbor4ii::serde::from_slice(bytes).map_err(shape)?;
        if probe.is_list() {
            return Listing::decode(bytes, &self.verifier).map(Frame::List);
        }
        let frame: DataFrame<'_> = cbor4ii::serde::from_slice(bytes).map_err(shape)?;
        let (offset, data, init) = frame.payload();
        let segment = self.verify(&frame)?;
        let left = (segment.length as usize).checked_sub(offset);
        let is_whole = left.is_some_and(|left| data.len() == left.min(DATA_BYTES_MAX));
        let is_placed = if data.is_empty() {
            offset == 0
        } else {
            is_whole
        };
        if !is_placed || !offset.is_multiple_of(DATA_BYTES_MAX) {
            return Err(Rejected::Misplaced);
        }
        Ok(Frame::Data(Chunk {
            segment,
            index: offset / DATA_BYTES_MAX,
            data: bytes.slice_ref(data),
            init: init.map(Bytes::copy_from_slice),
        }))
    }

    fn verify(&mut self, frame: &DataFrame<'_>) -> Result<Segment, Invalid> {
        let (info, signature, annex) = frame.description();
        // A frame with known signatures gets the description that they have verified.
        let is_same = |known: &&Segment| known.signature() == signature && known.annex() == annex;
        if let Some(known) = self.remembered.iter().find(is_same) {
            return Ok(Arc::clone(known));
        }
        let segment = self.verifier.segment(info, signature, annex.cloned())?;
        self.remembered.truncate(REMEMBERED_MAX - 1);
        self.remembered.push_front(Arc::clone(&segment));
        Ok(segment)
    }
}
