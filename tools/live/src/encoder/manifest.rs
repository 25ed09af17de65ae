//! Parses the encoder's playlists, which may be half written. Source: RFC 8216.
//!
//! Attribute lists stay text, because relays pass them to players unchanged.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    dates::{DateRange, date_range, unix_ms},
    variables::{Definitions, Variables},
};
use crate::{
    playlist::{
        INDEPENDENT,
        attributes::{GROUPS, attribute, rewrite, without},
    },
    segment::TrackKind,
};

/// Limits of a multivariant playlist's tags, which fit into a frame with the tracks.
const REFERENCES_MAX: usize = 128;
const REFERENCES_BYTES_MAX: usize = 24_000;

/// Longest `EXT-X-SESSION-DATA`. Each announcement repeats it.
const SESSION_DATA_BYTES_MAX: usize = 4_096;

/// Longest line with a URI, after expansion. Readers remember hundreds of them.
const URI_BYTES_MAX: usize = 16_384;

/// Limit of a playlist's segments and other tags, which take ten times the memory of their text.
const ITEMS_MAX: usize = 500_000;

/// Longest segment, ms. A longer one is a jump of the timestamps, as after a pause of the input.
const DURATION_MS_MAX: u32 = 600_000;

/// A playlist of the encoder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Manifest {
    Multivariant(Vec<Reference>, Arc<Variables>),
    Media(MediaPlaylist),
}

/// A tag of a multivariant playlist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reference {
    pub(super) tag: String,
    pub(super) uri: Option<String>,
    /// The attributes of its tag, without `URI`.
    pub(super) attributes: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MediaPlaylist {
    /// `EXT-X-TARGETDURATION`, seconds.
    pub(super) target_s: u32,
    /// Segments with consecutive sequence numbers.
    pub(super) entries: Vec<ListedSegment>,
    pub(super) has_ended: bool,
    pub(super) is_independent: bool,
    pub(super) ranges: Vec<DateRange>,
}

/// A segment in a media playlist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ListedSegment {
    /// The encoder's media sequence number.
    pub(super) sequence: u64,
    pub(super) media: Resource,
    /// The initialization segment.
    pub(super) map: Option<Arc<Resource>>,
    pub(super) duration_ms: u32,
    /// The start on the encoder's clock, Unix ms.
    pub(super) date_ms: Option<u64>,
    pub(super) is_discontinuous: bool,
    /// The encoder has marked the segment with `EXT-X-GAP`.
    pub(super) is_gap: bool,
}

/// A file, or a part of one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Resource {
    pub(super) uri: String,
    pub(super) range: Option<ByteRange>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ByteRange {
    pub(super) offset: u64,
    pub(super) length: u64,
}

/// Why a text is of no use as a playlist.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ManifestError {
    /// The text ends before it shows what kind of playlist it is.
    #[error("it is empty or incomplete")]
    Incomplete,
    /// The line with this number cannot be parsed. The encoder may still be writing it.
    #[error("line {0} is malformed")]
    Malformed(usize),
    #[error("it is not an HLS playlist, which starts with #EXTM3U")]
    Foreign,
    #[error("its segments are encrypted (EXT-X-KEY), and relays do not distribute keys")]
    Encrypted,
    #[error("it has more than {REFERENCES_MAX} tags or {REFERENCES_BYTES_MAX} bytes of attributes")]
    TooManyTags,
    #[error("it has over {ITEMS_MAX} segments and tags, or a URI of over {URI_BYTES_MAX} bytes")]
    TooLarge,
    #[error("no EXT-X-DEFINE gives its variable {0:?} a usable value")]
    Undefined(String),
}

impl Reference {
    pub(super) fn kind(&self) -> TrackKind {
        if self.tag == TrackKind::Variant.tag() {
            TrackKind::Variant
        } else {
            TrackKind::Rendition
        }
    }

    pub(super) fn is_in_group(&self, kind: &str, id: &str) -> bool {
        attribute(&self.attributes, "TYPE") == Some(kind)
            && attribute(&self.attributes, "GROUP-ID") == Some(id.trim_matches('"'))
    }
}

impl ListedSegment {
    /// Whether this may describe the same segment as `other`.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        self.media.range == other.media.range && self.duration_ms == other.duration_ms
    }

    /// The URI may be cut short, and its query may hold a token that changes.
    pub(super) fn has_path_of(&self, other: &Self) -> bool {
        let path = self.media.uri.split('?').next().unwrap_or_default();
        other.media.uri.starts_with(path)
    }
}

/// Parses a playlist. Accepts a byte-order mark, CRLF, and white space around lines.
///
/// A URI without a line end may be cut short. It counts only if the text `is_settled`.
/// Also returns the names of the tags that relays cannot carry.
pub(super) fn parse(
    bytes: &[u8],
    is_settled: bool,
    scope: Definitions,
) -> Result<(Manifest, BTreeSet<String>), ManifestError> {
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
    let text = String::from_utf8_lossy(bytes);
    let start = text.trim_start();
    if !start.starts_with("#EXTM3U") {
        let is_prefix = bytes.len() < 3 || "#EXTM3U".starts_with(start);
        return Err(if is_prefix {
            ManifestError::Incomplete
        } else {
            ManifestError::Foreign
        });
    }
    let (whole, rest) = text.rsplit_once('\n').unwrap_or(("", &text));
    let mut parser = Parser {
        scope,
        ..Parser::default()
    };
    for (index, line) in whole.lines().enumerate() {
        let line = parser.expand(line.trim())?;
        let read = parser.read(&line);
        read.ok_or(ManifestError::Malformed(index + 1))?;
    }
    let rest = &parser.expand(rest.trim())?;
    let is_uri = !rest.starts_with('#') && (parser.variant.is_none() || rest.contains(".m3u8"));
    let is_rendition = rest.starts_with("#EXT-X-MEDIA:");
    if rest == "#EXT-X-ENDLIST" || (is_settled && (is_uri || is_rendition)) {
        // If the line is cut short after all, the lines before it still hold.
        _ = parser.read(rest);
    }
    let omitted = std::mem::take(&mut parser.omitted);
    Ok((parser.finish()?, omitted))
}

#[derive(Debug, Default)]
struct Parser {
    scope: Definitions,
    omitted: BTreeSet<String>,
    references: Vec<Reference>,
    /// The attributes of an `EXT-X-STREAM-INF` that waits for its URI.
    variant: Option<String>,
    playlist: MediaPlaylist,
    /// The tags of the next segment so far.
    next: ListedSegment,
    has_duration: bool,
    is_encrypted: bool,
}

impl Parser {
    fn expand(&mut self, line: &str) -> Result<String, ManifestError> {
        // Comments and the titles of segments have no variables.
        if line.starts_with('#') && !line.starts_with("#EXT-X-") {
            return Ok(line.to_owned());
        }
        let line = self.scope.expand(line).map_err(ManifestError::Undefined)?;
        let tags = self.references.len() + self.omitted.len() + self.scope.defined.len();
        let items = tags + self.playlist.entries.len() + self.playlist.ranges.len();
        let has_uri = !line.starts_with('#') || line.starts_with("#EXT-X-MAP");
        if items > ITEMS_MAX || (has_uri && line.len() > URI_BYTES_MAX) {
            return Err(ManifestError::TooLarge);
        }
        Ok(line.replace(char::is_control, " "))
    }

    /// Returns `None` for a malformed line.
    fn read(&mut self, line: &str) -> Option<()> {
        if !line.starts_with('#') {
            return if line.is_empty() {
                Some(())
            } else {
                self.read_uri(line)
            };
        }
        let (tag, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.trim();
        match tag {
            "#EXTINF" => {
                let (seconds, title) = value.split_once(',').unwrap_or((value, ""));
                if !title.is_empty() {
                    self.omit("the title in #EXTINF");
                }
                self.next.duration_ms = milliseconds(seconds)?;
                self.has_duration = true;
            }
            "#EXT-X-TARGETDURATION" => {
                let ms = Some(milliseconds(value)?).filter(|&it| it <= DURATION_MS_MAX);
                self.playlist.target_s = ms.unwrap_or(0).div_ceil(1_000);
            }
            "#EXT-X-MEDIA-SEQUENCE" if self.playlist.entries.is_empty() => {
                self.next.sequence = value.parse().ok()?;
            }
            "#EXT-X-BYTERANGE" => {
                let previous = self.playlist.entries.last().and_then(|it| it.media.range);
                let end = previous.map_or(0, |it| it.offset.saturating_add(it.length));
                self.next.media.range = Some(byte_range(value, end)?);
            }
            "#EXT-X-MAP" => {
                let range = attribute(value, "BYTERANGE").map(|it| byte_range(it, 0).ok_or(()));
                self.next.map = Some(Arc::new(Resource {
                    uri: attribute(value, "URI")?.to_owned(),
                    range: range.transpose().ok()?,
                }));
            }
            "#EXT-X-DISCONTINUITY" => self.next.is_discontinuous = true,
            "#EXT-X-GAP" => self.next.is_gap = true,
            "#EXT-X-ENDLIST" => self.playlist.has_ended = true,
            "#EXT-X-KEY" => self.is_encrypted |= attribute(value, "METHOD")? != "NONE",
            "#EXT-X-STREAM-INF" => self.variant = Some(value.to_owned()),
            "#EXT-X-MEDIA" => self.declare(tag, without(value, &["URI"]), attribute(value, "URI")),
            "#EXT-X-SESSION-DATA"
                if attribute(value, "URI").is_none() && value.len() <= SESSION_DATA_BYTES_MAX =>
            {
                self.declare(tag, value.to_owned(), None);
            }
            "#EXT-X-VERSION" | INDEPENDENT => {
                self.playlist.is_independent |= tag == INDEPENDENT;
                self.declare(tag, value.to_owned(), None);
            }
            "#EXT-X-DEFINE" => self.scope.define(value),
            "#EXT-X-PROGRAM-DATE-TIME" => self.next.date_ms = unix_ms(value),
            "#EXT-X-DATERANGE" => match date_range(value, &self.playlist.ranges) {
                Some(range) => self.playlist.ranges.push(range),
                None => self.omit("a malformed or very long #EXT-X-DATERANGE"),
            },
            // These describe the encoder's own window and server.
            "#EXTM3U"
            | "#EXT-X-DISCONTINUITY-SEQUENCE"
            | "#EXT-X-PLAYLIST-TYPE"
            | "#EXT-X-SERVER-CONTROL"
            | "#EXT-X-ALLOW-CACHE" => {}
            _ if tag.starts_with("#EXT") => self.omit(tag),
            _ => {}
        }
        Some(())
    }

    fn declare(&mut self, tag: &str, attributes: String, uri: Option<&str>) {
        self.references.push(Reference {
            tag: tag.to_owned(),
            uri: uri.map(str::to_owned),
            attributes,
        });
    }

    fn omit(&mut self, what: &str) {
        self.omitted.insert(what.chars().take(64).collect());
    }

    fn read_uri(&mut self, uri: &str) -> Option<()> {
        if let Some(attributes) = self.variant.take() {
            self.declare(TrackKind::Variant.tag(), attributes, Some(uri));
            return Some(());
        }
        std::mem::take(&mut self.has_duration).then_some(())?;
        let has_jumped = self.next.duration_ms > DURATION_MS_MAX;
        if has_jumped {
            self.omit("a segment's duration of over 10 minutes");
            self.next.duration_ms = 1_000;
        }
        let following = ListedSegment {
            is_discontinuous: has_jumped,
            sequence: self.next.sequence.checked_add(1)?,
            map: self.next.map.clone(),
            date_ms: self
                .next
                .date_ms
                .map(|it| it + u64::from(self.next.duration_ms)),
            ..ListedSegment::default()
        };
        let mut entry = std::mem::replace(&mut self.next, following);
        uri.clone_into(&mut entry.media.uri);
        self.playlist.entries.push(entry);
        Some(())
    }

    fn finish(mut self) -> Result<Manifest, ManifestError> {
        let has_variant = self
            .references
            .iter()
            .any(|it| it.kind() == TrackKind::Variant);
        if self.is_encrypted {
            Err(ManifestError::Encrypted)
        } else if has_variant {
            let bytes: usize = self.references.iter().map(|it| it.attributes.len()).sum();
            if self.references.len() > REFERENCES_MAX || bytes > REFERENCES_BYTES_MAX {
                return Err(ManifestError::TooManyTags);
            }
            drop_absent_groups(&mut self.references);
            Ok(Manifest::Multivariant(
                self.references,
                self.scope.defined.into(),
            ))
        } else if self.playlist.target_s == 0
            && self.playlist.entries.is_empty()
            && !self.playlist.has_ended
        {
            Err(ManifestError::Incomplete)
        } else {
            // RFC 8216, 6.3.3: dates before the first one are extrapolated.
            let mut later = None;
            for entry in self.playlist.entries.iter_mut().rev() {
                entry.date_ms = entry
                    .date_ms
                    .or_else(|| u64::checked_sub(later?, entry.duration_ms.into()));
                later = entry.date_ms;
            }
            Ok(Manifest::Media(self.playlist))
        }
    }
}

/// Removes the variants' references to undeclared groups, which players would reject.
fn drop_absent_groups(references: &mut [Reference]) {
    let all = references.to_vec();
    for variant in references
        .iter_mut()
        .filter(|it| it.kind() == TrackKind::Variant)
    {
        variant.attributes = rewrite(&variant.attributes, |key, value| {
            let is_group = GROUPS.contains(&key) && value != "NONE";
            (!is_group || all.iter().any(|it| it.is_in_group(key, value))).then(|| value.to_owned())
        });
    }
}

/// Parses `LENGTH[@OFFSET]`.
fn byte_range(text: &str, default_offset: u64) -> Option<ByteRange> {
    let (length, offset) = match text.split_once('@') {
        Some((length, offset)) => (length, offset.parse().ok()?),
        None => (text, default_offset),
    };
    let length = length.parse().ok()?;
    Some(ByteRange { offset, length })
}

/// Converts decimal seconds. The result is at least 1 ms: ffmpeg may end with an empty duration.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the cast saturates"
)]
fn milliseconds(seconds: &str) -> Option<u32> {
    let ms = (seconds.trim().parse::<f64>().ok()? * 1_000.0).round();
    (!ms.is_nan()).then(|| ms.max(1.0) as u32)
}

#[cfg(test)]
mod tests;
