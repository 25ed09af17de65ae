//! Joins the frames of a segment.

use bytes::Bytes;

use crate::{
    frame::{self, Chunk, DATA_BYTES_MAX},
    segment::{Digest, SegmentInfo},
};

/// Maximum number of digest checks per segment, so that forged frames cost bounded time.
const CHECKS_MAX: u32 = 12;

/// The first checks follow every change. Later ones follow only a change of the last frame, which
/// ends the real copy after a forged one.
const EAGER_CHECKS_MAX: u32 = 4;

/// The effect of one frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// The frame was no new part of the segment.
    Repeated,
    Added,
    /// All parts are there, but the digest differs.
    Damaged,
    Complete(Bytes),
}

/// A partly received segment. Data is unverified until the end, so a later frame overwrites an
/// earlier one: a forged frame cannot keep the real one out.
#[derive(Debug)]
pub(super) struct Assembly {
    data: Vec<u8>,
    present: Vec<bool>,
    absent: usize,
    checks: u32,
}

impl Assembly {
    pub(super) fn new(info: &SegmentInfo) -> Self {
        let count = frame::count(info.length);
        Self {
            data: vec![0; info.length as usize],
            present: vec![false; count],
            absent: count,
            checks: 0,
        }
    }

    /// Adds a frame with data of this segment. After `Complete`, the assembly must be dropped.
    pub(super) fn add(&mut self, chunk: &Chunk) -> Progress {
        let place = &mut self.data[chunk.index * DATA_BYTES_MAX..][..chunk.data.len()];
        let is_new = !std::mem::replace(&mut self.present[chunk.index], true);
        if !is_new && *place == chunk.data {
            return Progress::Repeated;
        }
        place.copy_from_slice(&chunk.data);
        self.absent -= usize::from(is_new);
        let is_last = chunk.index + 1 == self.present.len();
        let checks_max = if is_last {
            CHECKS_MAX
        } else {
            EAGER_CHECKS_MAX
        };
        if self.absent > 0 || self.checks >= checks_max {
            return if is_new {
                Progress::Added
            } else {
                Progress::Repeated
            };
        }
        self.checks += 1;
        if Digest::of(&self.data) == chunk.segment.digest {
            Progress::Complete(std::mem::take(&mut self.data).into())
        } else {
            Progress::Damaged
        }
    }
}
