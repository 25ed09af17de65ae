//! The encoded form of frames, and its conversion to signed values.

#![expect(clippy::ref_option_ref, reason = "in the code that serde derives")]

use std::sync::Arc;

use serde::{Deserialize, Serialize, de::IgnoredAny};

use crate::segment::{
    Announcement, Container, Digest, Init, Invalid, Sealed, Segment, SegmentInfo, Signature,
    Signed, SourceInfo, Track, TrackRange, Verifier,
};

/// The key that distinguishes lists from data frames.
#[derive(Debug, Deserialize)]
pub(super) struct Probe {
    w: Option<IgnoredAny>,
}

impl Probe {
    pub(super) fn is_list(&self) -> bool {
        self.w.is_some()
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct DataFrame<'a> {
    h: Header,
    n: u64,
    d: u32,
    p: u64,
    j: bool,
    q: u64,
    g: bool,
    l: u32,
    x: Digest,
    s: Signature,
    #[serde(skip_serializing_if = "Option::is_none")]
    y: Option<Sealed>,
    o: usize,
    #[serde(borrow, with = "serde_bytes")]
    b: &'a [u8],
    #[serde(borrow, default, with = "serde_bytes")]
    #[serde(skip_serializing_if = "Option::is_none")]
    mb: Option<&'a [u8]>,
}

impl<'a> DataFrame<'a> {
    pub(super) fn of(
        segment: &Segment,
        offset: usize,
        data: &'a [u8],
        init: Option<&'a [u8]>,
    ) -> Self {
        Self {
            h: Header::of(segment),
            n: segment.number,
            d: segment.duration_ms,
            p: segment.wall_ms,
            j: segment.discontinuity,
            q: segment.discontinuity_sequence,
            g: segment.is_gap,
            l: segment.length,
            x: segment.digest,
            s: segment.signature(),
            y: segment.annex().cloned(),
            o: offset,
            b: data,
            mb: init,
        }
    }

    /// Returns the offset, the data and the data of the initialization segment.
    pub(super) fn payload(&self) -> (usize, &'a [u8], Option<&'a [u8]>) {
        (self.o, self.b, self.mb)
    }

    pub(super) fn description(&self) -> (SegmentInfo, Signature, Option<&Sealed>) {
        let info = SegmentInfo {
            track: Arc::new(self.h.track.clone()),
            source: Arc::new(self.h.source.clone()),
            container: self.h.container,
            init: self.h.init,
            number: self.n,
            duration_ms: self.d,
            wall_ms: self.p,
            discontinuity: self.j,
            discontinuity_sequence: self.q,
            length: self.l,
            digest: self.x,
            is_gap: self.g,
            tags: Vec::new(),
        };
        (info, self.s, self.y.as_ref())
    }
}

/// A list of segments, without their data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    pub announcement: Option<Arc<Signed<Announcement>>>,
    pub segments: Vec<Segment>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ListFrame {
    a: Option<WireAnnouncement>,
    /// Runs of segments that share a header.
    w: Vec<(Header, Vec<Row>)>,
    /// The annex of each row. Stored journals may lack it.
    #[serde(default)]
    y: Vec<Option<Sealed>>,
}

impl ListFrame {
    pub(super) fn of(listing: &Listing) -> Self {
        let runs = listing.segments.chunk_by(|a, b| {
            (&a.track, &a.source, a.container, a.init) == (&b.track, &b.source, b.container, b.init)
        });
        let group = |run: &[Segment]| (Header::of(&run[0]), run.iter().map(Row::of).collect());
        Self {
            a: listing.announcement.as_deref().map(WireAnnouncement::of),
            w: runs.map(group).collect(),
            y: listing
                .segments
                .iter()
                .map(|it| it.annex().cloned())
                .collect(),
        }
    }

    pub(super) fn verify(self, verifier: &Verifier) -> Result<Listing, Invalid> {
        let announcement = self.a.map(|it| it.verify(verifier)).transpose()?;
        let mut segments = Vec::new();
        let mut annexes = self.y.into_iter();
        for (header, rows) in self.w {
            let (track, source) = (Arc::new(header.track), Arc::new(header.source));
            for Row(number, duration_ms, wall_ms, breaks, length, digest, signature) in rows {
                let (discontinuity, discontinuity_sequence, is_gap) = breaks;
                let info = SegmentInfo {
                    track: Arc::clone(&track),
                    source: Arc::clone(&source),
                    container: header.container,
                    init: header.init,
                    number,
                    duration_ms,
                    wall_ms,
                    discontinuity,
                    discontinuity_sequence,
                    length,
                    digest,
                    is_gap,
                    tags: Vec::new(),
                };
                segments.push(verifier.segment(info, signature, annexes.next().flatten())?);
            }
        }
        Ok(Listing {
            announcement,
            segments,
        })
    }
}

/// The part of a description that rarely changes.
#[derive(Debug, Serialize, Deserialize)]
struct Header {
    #[serde(rename = "t")]
    track: Track,
    #[serde(rename = "src")]
    source: SourceInfo,
    #[serde(rename = "c")]
    container: Container,
    #[serde(rename = "m")]
    init: Option<Init>,
}

impl Header {
    fn of(info: &SegmentInfo) -> Self {
        Self {
            track: Track::clone(&info.track),
            source: SourceInfo::clone(&info.source),
            container: info.container,
            init: info.init,
        }
    }
}

/// The rest of a description: `[n, d, p, [j, q, g], l, x, s]`.
#[derive(Debug, Serialize, Deserialize)]
struct Row(u64, u32, u64, (bool, u64, bool), u32, Digest, Signature);

impl Row {
    fn of(it: &Segment) -> Self {
        let breaks = (it.discontinuity, it.discontinuity_sequence, it.is_gap);
        let (number, signature) = (it.number, it.signature());
        Self(
            number,
            it.duration_ms,
            it.wall_ms,
            breaks,
            it.length,
            it.digest,
            signature,
        )
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct WireAnnouncement {
    src: SourceInfo,
    serial: u64,
    end: bool,
    /// Track, first number and next number.
    tracks: Vec<(Track, u64, u64)>,
    s: Signature,
    #[serde(skip_serializing_if = "Option::is_none")]
    y: Option<Sealed>,
}

impl WireAnnouncement {
    fn of(announcement: &Signed<Announcement>) -> Self {
        let range = |it: &TrackRange| (Track::clone(&it.track), it.first, it.next);
        Self {
            src: SourceInfo::clone(&announcement.source),
            serial: announcement.serial,
            end: announcement.ended,
            tracks: announcement.tracks.iter().map(range).collect(),
            s: announcement.signature(),
            y: announcement.annex().cloned(),
        }
    }

    fn verify(self, verifier: &Verifier) -> Result<Arc<Signed<Announcement>>, Invalid> {
        let range = |(track, first, next): (Track, u64, u64)| TrackRange {
            track: Arc::new(track),
            first,
            next,
        };
        let announcement = Announcement {
            source: Arc::new(self.src),
            serial: self.serial,
            ended: self.end,
            tracks: self.tracks.into_iter().map(range).collect(),
            details: None,
        };
        verifier.announcement(announcement, self.s, self.y)
    }
}
