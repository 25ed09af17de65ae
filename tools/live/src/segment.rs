//! Descriptions of segments and of the event, which the owner signs.
//!
//! A signature covers everything that a relay acts on or shows. Any node may therefore pass a
//! description on, but cannot change it.

use std::{fmt, sync::Arc};

use data_encoding::HEXLOWER;
use opus_core::NodeId;
use serde::{Deserialize, Serialize};

use crate::programme::Programme;

mod signed;
#[cfg(test)]
pub(crate) mod testing;

pub(crate) use self::signed::{Invalid, Sealed, Signature, Signed, Signer, Verifier};

/// Maximum number of tracks of an event.
pub(crate) const TRACKS_MAX: usize = 16;

/// Maximum length of a segment: 10 s at 50 Mbit/s.
pub(crate) const SEGMENT_BYTES_MAX: u32 = 64 << 20;

/// Maximum length of an initialization segment. Usual ones have about 1 kB.
pub(crate) const INIT_BYTES_MAX: u32 = 1 << 20;

/// Maximum length of a segment's tags. They fit into a frame beside the data.
pub(crate) const TAGS_BYTES_MAX: usize = 3_000;

/// Lowest serial of a final announcement. No source counts this far, so it stays in force.
pub(crate) const FINAL_SERIAL: u64 = 1 << 48;

/// A segment's description with a valid signature.
pub(crate) type Segment = Arc<Signed<SegmentInfo>>;

/// A BLAKE3 digest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Digest(#[serde(with = "serde_bytes")] pub [u8; 32]);

impl Digest {
    pub(crate) fn of(data: &[u8]) -> Self {
        Self(blake3::hash(data).into())
    }

    /// Returns the first four bytes in hexadecimal, as in file names.
    pub(crate) fn short(&self) -> String {
        HEXLOWER.encode(&self.0[..4])
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.short())
    }
}

/// The format of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Container {
    Ts,
    Fmp4,
    Aac,
    Mp3,
    Ac3,
    Ec3,
    Vtt,
}

impl Container {
    pub(crate) fn extension(self) -> &'static str {
        match self {
            Self::Ts => "ts",
            Self::Fmp4 => "m4s",
            Self::Aac => "aac",
            Self::Mp3 => "mp3",
            Self::Ac3 => "ac3",
            Self::Ec3 => "eac3",
            Self::Vtt => "vtt",
        }
    }

    pub(crate) fn content_type(self) -> &'static str {
        match self {
            Self::Ts => "video/mp2t",
            Self::Fmp4 => "video/mp4",
            Self::Aac => "audio/aac",
            Self::Mp3 => "audio/mpeg",
            Self::Ac3 => "audio/ac3",
            Self::Ec3 => "audio/eac3",
            Self::Vtt => "text/vtt",
        }
    }
}

/// The tag that lists a track in the multivariant playlist.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum TrackKind {
    /// `EXT-X-STREAM-INF`: a quality.
    Variant,
    /// `EXT-X-MEDIA`: separate audio or subtitles.
    Rendition,
}

impl TrackKind {
    pub(crate) fn tag(self) -> &'static str {
        match self {
            Self::Variant => "#EXT-X-STREAM-INF",
            Self::Rendition => "#EXT-X-MEDIA",
        }
    }
}

/// One media playlist of the encoder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Track {
    /// Satisfies [`is_track_name`].
    #[serde(rename = "t")]
    pub name: String,
    #[serde(rename = "k")]
    pub kind: TrackKind,
    /// The attributes of its tag, without `URI`. Empty if the encoder has only a media playlist.
    #[serde(rename = "i")]
    pub attributes: String,
    /// The encoder's `EXT-X-TARGETDURATION`.
    #[serde(rename = "td")]
    pub target_s: u32,
}

/// Whether `name` is safe in URLs, playlists and file names. `index.m3u8` is the multivariant
/// playlist, so no track may have that name.
pub(crate) fn is_track_name(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    (1..=64).contains(&name.len())
        && name.bytes().all(is_plain)
        && !name.eq_ignore_ascii_case("index")
}

/// A program that sends the event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SourceInfo {
    /// Identifies the event, and survives a takeover. Relays follow the highest value, so a replay
    /// of an earlier event has no effect.
    #[serde(rename = "e")]
    pub event: u64,
    #[serde(rename = "id")]
    pub node: NodeId,
    /// Base URL where the source answers requests from relays.
    pub at: String,
}

/// An initialization segment (`EXT-X-MAP`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Init {
    #[serde(rename = "x")]
    pub digest: Digest,
    #[serde(rename = "l")]
    pub length: u32,
}

impl Init {
    pub(crate) const CONTENT_TYPE: &str = "video/mp4";

    pub(crate) fn of(data: &[u8]) -> Self {
        Self {
            digest: Digest::of(data),
            length: u32::try_from(data.len()).unwrap_or(u32::MAX),
        }
    }

    pub(crate) fn file_name(&self) -> String {
        format!("init-{}.mp4", self.digest.short())
    }
}

/// The description of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentInfo {
    pub track: Arc<Track>,
    pub source: Arc<SourceInfo>,
    pub container: Container,
    pub init: Option<Init>,
    /// Position in the track. The source skips no number.
    pub number: u64,
    pub duration_ms: u32,
    /// Start in Unix time. Only shown; no decision depends on it.
    pub wall_ms: u64,
    /// Whether a discontinuity precedes the segment.
    pub discontinuity: bool,
    /// Number of discontinuities in the track so far, including that one.
    pub discontinuity_sequence: u64,
    /// Bytes.
    pub length: u32,
    pub digest: Digest,
    /// Whether the encoder failed to deliver the segment. It then has no data.
    pub is_gap: bool,
    /// Further lines of the playlist that apply to the segment, such as date ranges.
    pub tags: Vec<String>,
}

impl SegmentInfo {
    /// Returns a name such as `120-3ce4c09e.ts`.
    pub(crate) fn file_name(&self) -> String {
        let (digest, extension) = (self.digest.short(), self.container.extension());
        format!("{}-{digest}.{extension}", self.number)
    }
}

/// The numbers of the segments that the source has of a track: `first..next`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TrackRange {
    pub track: Arc<Track>,
    pub first: u64,
    pub next: u64,
}

/// The state of the event, which the source repeats every few seconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Announcement {
    pub source: Arc<SourceInfo>,
    /// A Lamport clock over all sources of the event. The highest announcement is in force.
    pub serial: u64,
    /// Whether the tracks end at their ranges. A later segment revokes the end.
    pub ended: bool,
    /// In the order of the encoder's multivariant playlist.
    pub tracks: Vec<TrackRange>,
    /// `None` without an annex, as in the journals that release `79caafd0` has stored.
    pub details: Option<Arc<Details>>,
}

impl Announcement {
    /// Whether the team has ended the event. No segment revokes this end.
    pub(crate) fn is_final(&self) -> bool {
        self.ended && self.serial >= FINAL_SERIAL
    }
}

/// The part of an announcement that lies in its annex.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Details {
    pub programme: Programme,
    /// The encoder's multivariant playlist, if it has one.
    pub layout: Vec<Declaration>,
}

/// A tag of the multivariant playlist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Declaration {
    /// The whole line, without `URI`.
    pub tag: String,
    /// The track that it lists. Several tags may list the same one.
    pub track: Option<String>,
}
