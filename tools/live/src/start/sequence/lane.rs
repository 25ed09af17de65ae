//! The encoder's recent segments of one track, and the track's position in the stream.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{
    encoder::{Chunk, PlaylistState, TrackSpec},
    segment::{Digest, SegmentInfo, Track, TrackKind},
    takeover::tolerance,
};

/// Limits of the segments that a lane keeps. The oldest is dropped, even if it was not sent.
const AGE_MAX: Duration = Duration::from_secs(60);
const CHUNKS_MAX: usize = 1_024;
const BYTES_MAX: usize = 256 << 20;

/// A new stream starts with the encoder's last 12 s, because going on the air takes some seconds.
const OPENING_MS: u64 = 12_000;

/// Players need three segments to start.
const OPENING_SEGMENTS_MIN: usize = 3;

/// The end of a track in the stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tail {
    /// The next number.
    pub(crate) next: u64,
    /// The end of the last segment, Unix ms.
    pub(crate) end_ms: u64,
    pub(crate) discontinuity_sequence: u64,
    /// The digest of the last segment, unless it is a gap.
    pub(crate) digest: Option<Digest>,
}

/// The encoder's segment that is the last one of the stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor {
    pub(super) run: u32,
    pub(super) sequence: u64,
    /// The index in `chunks` of the segment after it.
    pub(super) following: usize,
}

#[derive(Debug)]
pub(super) struct Lane {
    pub(super) spec: TrackSpec,
    /// `None` until the segments of the first playlist have arrived.
    pub(super) progress: Option<PlaylistState>,
    pub(super) chunks: VecDeque<Chunk>,
    pub(super) tail: Option<Tail>,
    pub(super) cursor: Option<Cursor>,
    /// The serial of the last anchor that this lane has followed.
    pub(super) anchor: u64,
}

impl Tail {
    pub(crate) fn after(info: &SegmentInfo) -> Self {
        Self {
            next: info.number + 1,
            end_ms: info.wall_ms.saturating_add(info.duration_ms.into()),
            discontinuity_sequence: info.discontinuity_sequence,
            digest: (!info.is_gap).then_some(info.digest),
        }
    }
}

impl Lane {
    pub(super) fn new(spec: TrackSpec) -> Self {
        Self {
            spec,
            progress: None,
            chunks: VecDeque::new(),
            tail: None,
            cursor: None,
            anchor: 0,
        }
    }

    pub(super) fn push(&mut self, chunk: Chunk) {
        let now = chunk.arrived;
        self.chunks.push_back(chunk);
        let mut bytes: usize = self.chunks.iter().map(|it| it.data.len()).sum();
        // After a long pause, the segment before it is still the one that the stream ends with.
        while self.chunks.len() > 2
            && (now - self.chunks[0].arrived > AGE_MAX
                || self.chunks.len() > CHUNKS_MAX
                || bytes > BYTES_MAX)
        {
            bytes -= self.chunks.pop_front().map_or(0, |it| it.data.len());
            if let Some(cursor) = &mut self.cursor {
                cursor.following = cursor.following.saturating_sub(1);
            }
        }
    }

    /// Makes the segment at `index` the last one of the stream.
    pub(super) fn seek(&mut self, index: usize) {
        let Chunk { run, sequence, .. } = self.chunks[index];
        self.cursor = Some(Cursor {
            run,
            sequence,
            following: index + 1,
        });
    }

    /// The index of the segment with this digest. Silence and empty subtitles repeat, so of several
    /// it is the one that ended closest to `seen`.
    pub(super) fn find(&self, digest: Digest, seen: Instant) -> Option<usize> {
        let matches = self
            .chunks
            .iter()
            .enumerate()
            .filter(|(_, it)| it.digest == digest);
        let closest = matches.min_by_key(|(_, it)| (it.end - seen).max(seen - it.end));
        closest.map(|(index, _)| index)
    }

    /// For a stream from another encoder that last advanced at `seen`: when this encoder has shown
    /// that it still runs. After a pause of its own, the other one gets time to resume too.
    pub(super) fn outlived_at(&self, seen: Instant) -> Option<Instant> {
        let index = self
            .chunks
            .iter()
            .position(|it| it.end >= seen + it.duration() / 2)?;
        let chunk = &self.chunks[index];
        let tolerance = tolerance(chunk.duration());
        let previous = index.checked_sub(1).map(|it| self.chunks[it].arrived);
        let has_paused =
            previous.is_none_or(|it| chunk.arrived - it > chunk.duration() + tolerance);
        Some(
            chunk.arrived
                + if has_paused {
                    tolerance
                } else {
                    Duration::ZERO
                },
        )
    }

    /// The number of newest segments with which a new stream starts.
    pub(super) fn opening(&self) -> usize {
        let mut total_ms = 0;
        let recent = self.chunks.iter().rev().take_while(|chunk| {
            total_ms += u64::from(chunk.duration_ms);
            total_ms <= OPENING_MS
        });
        recent.count().max(OPENING_SEGMENTS_MIN)
    }

    /// The index at which the encoder's latest run starts.
    pub(super) fn run_start(&self) -> usize {
        let latest = self.chunks.back().map(|chunk| chunk.run);
        let earlier = self.chunks.iter().rposition(|it| Some(it.run) != latest);
        earlier.map_or(0, |index| index + 1)
    }

    pub(super) fn is_variant(&self) -> bool {
        self.spec.kind == TrackKind::Variant
    }

    pub(super) fn has_ended(&self) -> bool {
        self.progress.is_some_and(|progress| progress.has_ended)
    }

    pub(super) fn track(&self) -> Arc<Track> {
        let newest_s = self
            .chunks
            .back()
            .map_or(1, |it| (it.duration_ms / 1_000).max(1));
        let target_s = self.progress.map(|it| it.target_s).filter(|&it| it > 0);
        Arc::new(Track {
            name: self.spec.name.clone(),
            kind: self.spec.kind,
            attributes: self.spec.attributes.clone(),
            target_s: target_s.unwrap_or(newest_s),
        })
    }
}
