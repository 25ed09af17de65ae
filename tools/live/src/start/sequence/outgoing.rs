//! Turns the encoder's segments into descriptions for the stream.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::lane::{Lane, Tail};
use crate::{
    encoder::Chunk,
    segment::{Digest, Init, SegmentInfo, SourceInfo},
    start::stream::last,
    window::Snapshot,
};

/// Gaps with which one track catches up with the others. Relays fill in earlier ones.
const GAPS_MAX: u64 = 64;

/// A segment or a gap to sign and send.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) info: SegmentInfo,
    pub(crate) data: Bytes,
    pub(crate) init: Option<Bytes>,
}

/// Describes a segment, apart from its time and discontinuity.
pub(super) fn describe(
    lane: &Lane,
    number: u64,
    chunk: &Chunk,
    source: &Arc<SourceInfo>,
) -> SegmentInfo {
    SegmentInfo {
        track: lane.track(),
        source: Arc::clone(source),
        container: chunk.container,
        init: chunk.init.as_deref().map(Init::of),
        number,
        duration_ms: chunk.duration_ms,
        wall_ms: 0,
        discontinuity: false,
        discontinuity_sequence: 0,
        length: u32::try_from(chunk.data.len()).unwrap_or(u32::MAX),
        digest: chunk.digest,
        is_gap: chunk.data.is_empty(),
        tags: Vec::new(),
    }
}

/// The gaps between the lane's tail and `number`. They last as long as the segment after them.
pub(super) fn gaps(
    lane: &Lane,
    number: u64,
    chunk: &Chunk,
    source: &Arc<SourceInfo>,
) -> Vec<Outgoing> {
    let Some(tail) = lane.tail.filter(|tail| tail.end_ms > 0) else {
        return Vec::new();
    };
    let gap = |number: u64| Outgoing {
        info: SegmentInfo {
            init: None,
            wall_ms: tail.end_ms + (number - tail.next) * u64::from(chunk.duration_ms),
            discontinuity_sequence: tail.discontinuity_sequence,
            length: 0,
            digest: Digest::of(&[]),
            is_gap: true,
            ..describe(lane, number, chunk, source)
        },
        data: Bytes::new(),
        init: None,
    };
    (tail.next.max(number.saturating_sub(GAPS_MAX))..number)
        .map(gap)
        .collect()
}

/// Counts back from the stream's last segment, which ended near `seen`, but never across a break.
pub(super) fn missing(
    lane: &Lane,
    window: &Snapshot,
    seen: Instant,
    source: &Arc<SourceInfo>,
) -> Option<Vec<Outgoing>> {
    let view = window.track(&lane.spec.name)?;
    let last = last(view).filter(|it| it.source.event == source.event)?;
    let ranges = &window.announcement.as_ref()?.tracks;
    let range = ranges.iter().find(|it| it.track.name == lane.spec.name)?;
    let index = lane.find(last.digest, seen)?;
    let (newest, mut wall_ms) = (&lane.chunks[index], Tail::after(last).end_ms);
    let chunks = lane.chunks.range(..=index).rev();
    let copies = chunks.filter(|it| it.run == newest.run).filter_map(|it| {
        let age = newest.sequence.checked_sub(it.sequence)?;
        let number = last.number.checked_sub(age)?;
        wall_ms = wall_ms.saturating_sub(it.duration_ms.into());
        let older = view.segments.iter().rfind(|it| it.info.number <= number);
        let breaks = older.map_or(0, |it| it.info.discontinuity_sequence);
        let is_missing = number >= older.map_or(range.first, |it| it.info.number + 1);
        let mut info = describe(lane, number, it, source);
        (info.wall_ms, info.discontinuity_sequence) = (wall_ms, breaks);
        let (data, init) = (it.data.clone(), it.init.clone());
        let is_seamless = breaks == last.discontinuity_sequence;
        (is_missing && is_seamless).then_some(Outgoing { info, data, init })
    });
    Some(copies.collect())
}
