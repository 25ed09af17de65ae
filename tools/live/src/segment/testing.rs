//! Signed segments and announcements for unit tests.

use std::sync::Arc;

use bytes::Bytes;
use opus_core::NodeId;

use super::{
    Announcement, Container, Digest, Segment, SegmentInfo, Signed, Signer, SourceInfo, Track,
    TrackKind, TrackRange,
};

pub(crate) fn signer() -> Signer {
    Signer::new("hall1", &[7; 32])
}

pub(crate) fn track(name: &str) -> Arc<Track> {
    Arc::new(Track {
        name: name.to_owned(),
        kind: TrackKind::Variant,
        attributes: "BANDWIDTH=800000,RESOLUTION=640x360".to_owned(),
        target_s: 2,
    })
}

pub(crate) fn source(node: u32) -> Arc<SourceInfo> {
    Arc::new(SourceInfo {
        event: 10,
        node: NodeId::from_index(node),
        at: format!("http://source{node}.test"),
    })
}

/// Returns `length` bytes that depend on `seed`.
pub(crate) fn data(seed: u64, length: usize) -> Bytes {
    let mut data = vec![0; length];
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seed.to_be_bytes());
    hasher.finalize_xof().fill(&mut data);
    data.into()
}

/// Describes 2 s of the track `hi` from source 5.
pub(crate) fn info(number: u64, data: &[u8]) -> SegmentInfo {
    SegmentInfo {
        track: track("hi"),
        source: source(5),
        container: Container::Ts,
        init: None,
        number,
        duration_ms: 2_000,
        wall_ms: 1_800_000_000_000 + number * 2_000,
        discontinuity: false,
        discontinuity_sequence: 0,
        length: data.len().try_into().unwrap(),
        digest: Digest::of(data),
        is_gap: false,
        tags: Vec::new(),
    }
}

pub(crate) fn sign(info: SegmentInfo) -> Segment {
    signer().segment(info).unwrap()
}

/// Announces the segments `first..next` of the track `hi` from source 5.
pub(crate) fn announcement(first: u64, next: u64, ended: bool) -> Arc<Signed<Announcement>> {
    let track = track("hi");
    let announcement = Announcement {
        source: source(5),
        serial: 2 * next + u64::from(ended),
        ended,
        tracks: vec![TrackRange { track, first, next }],
        details: None,
    };
    signer().announcement(announcement).unwrap()
}
