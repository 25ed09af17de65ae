//! Aligns the numbers of the tracks after a break.

use std::time::Duration;

use tokio::time::Instant;

use super::lane::Lane;
use crate::encoder::Chunk;

/// Segments by which tracks with the same content can be apart.
pub(super) const SKEW_MAX: u64 = 3;

/// The numbering that the first quality has set.
#[derive(Clone, Copy, Debug)]
pub(super) struct Anchor {
    /// The first number after the break, and the start of that segment in Unix ms.
    pub(super) first: (u64, u64),
    /// The discontinuity sequence of that segment.
    pub(super) breaks: u64,
    /// Whether the stream goes on from the same encoder.
    pub(super) is_seamless: bool,
    /// A recent segment: its numbers in the stream and at the encoder, and its end.
    pub(super) number: u64,
    pub(super) sequence: u64,
    pub(super) end: Instant,
}

/// The next segment of a lane.
#[derive(Clone, Copy, Debug)]
pub(super) struct Placement {
    pub(super) index: usize,
    pub(super) number: u64,
    pub(super) junction: Junction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Junction {
    Continues,
    FollowsAnchor,
    SetsAnchor,
}

impl Anchor {
    /// The number that other tracks give to this content. The encoder's numbers decide, unless the
    /// times show that each track has its own.
    fn number_of(&self, chunk: &Chunk) -> Option<u64> {
        let count = |time: Duration| {
            (time + chunk.duration() / 2).as_millis() / chunk.duration().as_millis().max(1)
        };
        let count = |time| i128::try_from(count(time)).unwrap_or_default();
        let by_time = count(chunk.end - self.end) - count(self.end - chunk.end);
        let by_sequence = i128::from(chunk.sequence) - i128::from(self.sequence);
        let agree = by_time.abs_diff(by_sequence) <= SKEW_MAX.into();
        u64::try_from(i128::from(self.number) + if agree { by_sequence } else { by_time }).ok()
    }
}

/// Finds the lane's first segment from `index` on that belongs after the anchor.
pub(super) fn follow(anchor: &Anchor, lane: &Lane, index: usize) -> Option<Placement> {
    let floor = match lane.tail.filter(|_| lane.is_variant()) {
        Some(tail) if anchor.is_seamless => tail.next,
        Some(tail) => tail.next.max(anchor.first.0),
        None => anchor.first.0,
    };
    (index..lane.chunks.len()).find_map(|index| {
        let number = anchor
            .number_of(&lane.chunks[index])
            .filter(|&it| it >= floor)?;
        Some(Placement {
            index,
            number: own_number(lane, number),
            junction: Junction::FollowsAnchor,
        })
    })
}

/// Audio and subtitles may be cut elsewhere than the video, and then keep their own count.
pub(super) fn own_number(lane: &Lane, common: u64) -> u64 {
    match lane.tail {
        Some(tail) if !lane.is_variant() && common > tail.next + SKEW_MAX => tail.next,
        Some(tail) => common.max(tail.next),
        None => common,
    }
}
