//! Renders media playlists, for viewers and for recordings (RFC 8216).

use std::{
    collections::BTreeMap,
    fmt::{self, Write},
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

use self::attributes::{attribute, rewrite};
use crate::segment::SegmentInfo;

pub(crate) mod attributes;

pub(crate) const DATE_RANGE: &str = "#EXT-X-DATERANGE:";
pub(crate) const INDEPENDENT: &str = "#EXT-X-INDEPENDENT-SEGMENTS";

/// Minimum distance of players from the live edge. It covers a takeover, which delays a segment by
/// a quarter of its duration and about a second more.
const HOLD_BACK_S_MIN: u32 = 5;

/// One segment in a playlist. Recordings store it, so its field names must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub number: u64,
    /// Relative to the playlist.
    pub uri: String,
    /// URI of the initialization segment.
    pub map: Option<String>,
    pub duration_ms: u32,
    /// Start in Unix time.
    pub wall_ms: u64,
    /// Number of `EXT-X-DISCONTINUITY` tags before the segment. It exceeds 1 only after a gap that
    /// hid discontinuities.
    pub discontinuities: u64,
    /// Includes these tags.
    pub discontinuity_sequence: u64,
    pub is_gap: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
}

impl Entry {
    pub(crate) fn of(info: &SegmentInfo) -> Self {
        let track = &info.track.name;
        Self {
            number: info.number,
            uri: format!("{track}/{}", info.file_name()),
            map: info.init.map(|it| format!("{track}/{}", it.file_name())),
            duration_ms: info.duration_ms,
            wall_ms: info.wall_ms,
            discontinuities: u64::from(info.discontinuity).min(info.discontinuity_sequence),
            discontinuity_sequence: info.discontinuity_sequence,
            is_gap: info.is_gap,
            tags: info.tags.clone(),
        }
    }

    /// Returns the end in Unix time.
    pub(crate) fn end_ms(&self) -> u64 {
        self.wall_ms.saturating_add(self.duration_ms.into())
    }

    /// Returns the smallest target duration that permits this segment.
    pub(crate) fn target_s(&self) -> u32 {
        (self.duration_ms.saturating_add(500) / 1_000).max(1)
    }
}

/// A rendered live playlist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Playlist {
    pub text: Bytes,
    /// It lists the segments `first..next`.
    pub first: u64,
    pub next: u64,
    pub target_s: u32,
    pub duration_ms: u64,
    pub ended: bool,
}

impl Playlist {
    /// Renders consecutive `entries`, of which the last one precedes the segment `next`.
    pub(crate) fn live(entries: &[Entry], next: u64, target_s: u32, ended: bool) -> Self {
        let first = entries.first().map_or(next, |entry| entry.number);
        let sequence = |entry: &Entry| entry.discontinuity_sequence - entry.discontinuities;
        let header = format!(
            "#EXT-X-SERVER-CONTROL:CAN-BLOCK-RELOAD=YES,HOLD-BACK={}.0\n\
             #EXT-X-MEDIA-SEQUENCE:{first}\n#EXT-X-DISCONTINUITY-SEQUENCE:{}\n",
            (3 * target_s).max(HOLD_BACK_S_MIN),
            entries.first().map_or(0, sequence),
        );
        Self {
            text: render(&header, entries, target_s, ended).into(),
            first,
            next,
            target_s,
            duration_ms: entries.iter().map(|it| u64::from(it.duration_ms)).sum(),
            ended,
        }
    }
}

/// Renders the playlist of a recording.
pub(crate) fn recording(entries: &[Entry], ended: bool) -> String {
    let target_s = entries.iter().map(Entry::target_s).max().unwrap_or(1);
    let kind = if ended { "VOD" } else { "EVENT" };
    let header = format!("#EXT-X-PLAYLIST-TYPE:{kind}\n#EXT-X-MEDIA-SEQUENCE:0\n");
    render(&header, entries, target_s, ended)
}

fn render(header: &str, entries: &[Entry], target_s: u32, ended: bool) -> String {
    // Version 6 is the first with `EXT-X-MAP`. The version must not change when a map appears.
    let mut text = format!("#EXTM3U\n#EXT-X-VERSION:6\n#EXT-X-TARGETDURATION:{target_s}\n{header}");
    let is_independent = |entry: &Entry| entry.tags.iter().any(|it| it == INDEPENDENT);
    if entries.iter().any(is_independent)
        && entries.iter().all(|it| it.is_gap || is_independent(it))
    {
        text.extend([INDEPENDENT, "\n"]);
    }
    let mut written = BTreeMap::new();
    let mut previous = None;
    for entry in entries {
        // Segments repeat their ranges, and a standby dates them slightly differently.
        for list in entry
            .tags
            .iter()
            .filter_map(|it| it.strip_prefix(DATE_RANGE))
        {
            let id = attribute(list, "ID");
            let count = written.len();
            let list = rewrite(list, |key, value| {
                Some((*written.entry((id, key)).or_insert(value)).to_owned())
            });
            if written.len() > count {
                text.extend([DATE_RANGE, &list, "\n"]);
            }
        }
        write_entry(&mut text, entry, previous).expect("writing to a string cannot fail");
        previous = Some(entry);
    }
    if ended {
        text.push_str("#EXT-X-ENDLIST\n");
    }
    text
}

fn write_entry(text: &mut String, entry: &Entry, previous: Option<&Entry>) -> fmt::Result {
    for _ in 0..entry.discontinuities {
        text.push_str("#EXT-X-DISCONTINUITY\n");
    }
    let previous = previous.filter(|_| entry.discontinuities == 0);
    if let Some(map) = &entry.map
        && previous.is_none_or(|previous| previous.map != entry.map)
    {
        writeln!(text, "#EXT-X-MAP:URI=\"{map}\"")?;
    }
    // Players compute the other times. Omitting them halves the playlist.
    if previous.is_none_or(|previous| previous.end_ms() != entry.wall_ms)
        && let Some(time) = date_time(entry.wall_ms)
    {
        writeln!(text, "#EXT-X-PROGRAM-DATE-TIME:{time}")?;
    }
    if entry.is_gap {
        text.push_str("#EXT-X-GAP\n");
    }
    let (seconds, ms) = (entry.duration_ms / 1_000, entry.duration_ms % 1_000);
    writeln!(text, "#EXTINF:{seconds}.{ms:03},\n{}", entry.uri)
}

/// Returns ISO 8601 with milliseconds, or `None` after the year 9999.
pub(crate) fn date_time(wall_ms: u64) -> Option<String> {
    let time = OffsetDateTime::from_unix_timestamp((wall_ms / 1_000).try_into().ok()?).ok()?;
    let (date, (hour, minute, second), ms) = (time.date(), time.to_hms(), wall_ms % 1_000);
    Some(format!("{date}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z"))
}
