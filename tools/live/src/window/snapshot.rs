//! An immutable view of the window. Requests read it without a lock.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use opus_core::NodeId;
use tokio::time::Instant;

use crate::{
    frame::Listing,
    peers::SegmentCounts,
    playlist::Playlist,
    programme::Programme,
    segment::{Announcement, Details, Init, Segment, Signed, Track},
};

/// The window at one moment. The default is the empty window before the event.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub event: Option<u64>,
    /// The announcement in force.
    pub announcement: Option<Arc<Signed<Announcement>>>,
    /// From the announcement in force.
    pub details: Option<Arc<Details>>,
    /// Merged from all announcements of the event.
    pub programme: Programme,
    /// Whether the source has announced the end. Playlists may still wait for their last segments.
    pub ended: bool,
    /// The node of the source that most recently sent something new.
    pub source: Option<NodeId>,
    /// In the announced order.
    pub tracks: Vec<TrackView>,
    pub counts: Counts,
    /// The encoded list of all segments, once a relay has requested it.
    pub list: OnceLock<Bytes>,
}

/// One track of a [`Snapshot`].
#[derive(Clone, Debug)]
pub(crate) struct TrackView {
    pub track: Arc<Track>,
    /// `None` while the relay joins.
    pub playlist: Option<Playlist>,
    /// Complete segments and signed gaps, by ascending number.
    pub segments: Vec<Held>,
    /// The newest described segment, which may be incomplete.
    pub newest: Option<Segment>,
    /// When the next segment is overdue; `None` after the end.
    pub overdue_at: Option<Instant>,
    /// Number of segments that the relay still tries to get.
    pub pending: usize,
    /// The highest bit rate of a segment.
    pub peak_bits_per_s: u64,
}

/// A complete segment with verified data.
#[derive(Clone, Debug)]
pub(crate) struct Held {
    pub info: Segment,
    pub data: Bytes,
    /// The data of its initialization segment.
    pub init: Option<Bytes>,
    pub arrived: Instant,
}

/// The body of a segment or an initialization segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Object {
    pub data: Bytes,
    pub content_type: &'static str,
}

/// Totals since the program started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub segments: SegmentCounts,
    /// Invalid frames and bodies.
    pub rejected: u64,
    /// Current size of the window, including segments that are still arriving.
    pub bytes: u64,
}

impl Snapshot {
    /// Whether the team has ended the event.
    pub(crate) fn is_over(&self) -> bool {
        self.announcement.as_ref().is_some_and(|it| it.is_final())
    }

    pub(crate) fn track(&self, name: &str) -> Option<&TrackView> {
        self.tracks.iter().find(|view| view.track.name == name)
    }

    /// Returns the mean rate of the recent segments, summed over all tracks.
    pub(crate) fn bits_per_s(&self) -> u64 {
        let rates = self.tracks.iter().map(|track| {
            let recent = track.segments.iter().rev().take(10);
            let ms: u64 = recent
                .clone()
                .map(|it| u64::from(it.info.duration_ms))
                .sum();
            recent.map(|it| u64::from(it.info.length)).sum::<u64>() * 8_000 / ms.max(1)
        });
        rates.sum()
    }

    /// Whether a track lacks many of its newest ten segments, although the relay has joined.
    pub(crate) fn is_starved(&self) -> bool {
        self.tracks.iter().any(|track| {
            let newest = track.newest.as_ref().map_or(0, |it| it.number);
            let recent = track
                .segments
                .iter()
                .rev()
                .take_while(|it| newest - it.info.number < 10);
            track.playlist.is_some() && track.pending >= 4 && recent.count() <= 6
        })
    }

    /// Looks up a file such as `120-3ce4c09e.ts` or `init-3ce4c09e.mp4`.
    pub(crate) fn object(&self, track: &str, file: &str) -> Option<Object> {
        let segments = &self.track(track)?.segments;
        let (number, rest) = file.split_once('-')?;
        if number == "init" {
            let prefix = u32::from_str_radix(rest.get(..8)?, 16).ok()?.to_be_bytes();
            let is_named = |it: Init| it.digest.0.starts_with(&prefix) && it.file_name() == file;
            let users = segments.iter().rev();
            let mut users = users.filter(|held| held.info.init.is_some_and(is_named));
            return Some(Object {
                data: users.find_map(|held| held.init.clone())?,
                content_type: Init::CONTENT_TYPE,
            });
        }
        let index = segments.binary_search_by_key(&number.parse().ok()?, |held| held.info.number);
        let Held { info, data, .. } = &segments[index.ok()?];
        (!info.is_gap && info.file_name() == file).then(|| Object {
            data: data.clone(),
            content_type: info.container.content_type(),
        })
    }

    /// Returns the body of `/NAME/window`. The query `newest=N` limits the segments per track.
    pub(crate) fn list(&self, query: Option<&str>) -> Bytes {
        let encode = |per_track| {
            let announcement = self.announcement.clone();
            let segments = self.newest(per_track);
            Listing {
                announcement,
                segments,
            }
            .encode()
        };
        let newest = query.and_then(|query| query.strip_prefix("newest=")?.parse().ok());
        let is_part = |count: &usize| self.tracks.iter().any(|it| it.segments.len() > *count);
        match newest.filter(is_part) {
            Some(count) => encode(count),
            None => self.list.get_or_init(|| encode(usize::MAX)).clone(),
        }
    }

    /// Returns the descriptions of the newest complete segments of each track.
    pub(crate) fn newest(&self, per_track: usize) -> Vec<Segment> {
        let tails = self.tracks.iter().flat_map(|TrackView { segments, .. }| {
            &segments[segments.len().saturating_sub(per_track)..]
        });
        tails.map(|held| Arc::clone(&held.info)).collect()
    }
}

#[cfg(test)]
impl TrackView {
    /// The track `hi` without a playlist, with the number and data of each segment.
    pub(crate) fn holding(segments: impl IntoIterator<Item = (u64, Bytes)>) -> Self {
        use crate::segment::testing::{info, sign, track};
        let held = |(number, data): (u64, Bytes)| Held {
            info: sign(info(number, &data)),
            data,
            init: None,
            arrived: Instant::now(),
        };
        Self {
            track: track("hi"),
            playlist: None,
            segments: segments.into_iter().map(held).collect(),
            newest: None,
            overdue_at: None,
            pending: 0,
            peak_bits_per_s: 0,
        }
    }
}
