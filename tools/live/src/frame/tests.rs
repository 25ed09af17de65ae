//! Frames survive encoding, and no change to a description goes unnoticed.

use opus_core::{NodeId, testing::Golden};
use proptest::prelude::*;

use super::*;
use crate::programme::Cue;
use crate::segment::{
    Announcement, Declaration, Details, Init, SegmentInfo, Signer, SourceInfo, TAGS_BYTES_MAX,
    Track, TrackRange,
    testing::{announcement, data, info, sign, signer, source, track},
};

fn decode(frame: &Bytes) -> Result<Frame, Rejected> {
    Decoder::new(signer().verifier()).decode(frame)
}

fn chunk(frame: &Bytes) -> Chunk {
    match decode(frame).unwrap() {
        Frame::Data(chunk) => chunk,
        Frame::List(_) => panic!("not a data frame"),
    }
}

#[test]
fn frames_keep_their_bytes() {
    let plain = sign(info(7, b"data"));
    let full = sign(SegmentInfo {
        init: Some(Init::of(b"init")),
        tags: vec!["#TAG".to_owned()],
        ..info(8, b"data")
    });
    let mut details = Details::default();
    details
        .programme
        .apply(&Cue::Title(Some("talk".to_owned())), 1);
    details
        .programme
        .apply(&Cue::Break(Some("tea".to_owned())), 2);
    details.layout.push(Declaration {
        tag: "#EXT-X-STREAM-INF:BANDWIDTH=800000".to_owned(),
        track: Some("hi".to_owned()),
    });
    let announced = signer().announcement(Announcement {
        details: Some(Arc::new(details)),
        ..Announcement::clone(&announcement(7, 9, false))
    });

    let (short, long) = (
        split(&plain, b"data", None),
        split(&full, b"data", Some(b"init")),
    );
    let listing = Listing {
        announcement: Some(announced.unwrap()),
        segments: vec![plain, full],
    };
    Golden::new("frames")
        .bytes("data", &short[0])
        .bytes("init", &long[0])
        .bytes("data-with-annex", &long[1])
        .bytes("list", &listing.encode())
        .check();
}

#[test]
fn stored_list_without_annexes_decodes() {
    let listing = Listing {
        announcement: Some(announcement(7, 8, false)),
        segments: vec![sign(info(7, b"data"))],
    };

    // A map of two entries in place of three, without the last one: `"y": [null]`.
    let encoded = listing.encode();
    let entries = encoded[1..].strip_suffix(b"\x61y\x81\xf6").unwrap();
    let stored = [&[0xa2], entries].concat();
    assert_eq!(Listing::decode(&stored, &signer().verifier()), Ok(listing));
}

#[test]
fn every_frame_describes_its_segment() {
    for (length, count) in [(0, 1), (1, 1), (60_000, 1), (60_001, 2), (180_000, 3)] {
        let data = data(1, length);
        let segment = sign(info(7, &data));
        let chunks: Vec<_> = split(&segment, &data, None).iter().map(chunk).collect();
        assert_eq!(chunks.len(), count);
        assert!(chunks.iter().all(|chunk| chunk.segment == segment));
        let joined: Vec<_> = chunks.iter().flat_map(|it| it.data.to_vec()).collect();
        assert_eq!(joined, data);
    }
}

#[test]
fn largest_frames_fit_the_payload_limit() {
    let source = Arc::new(SourceInfo {
        event: u64::MAX,
        node: NodeId([255; 32]),
        at: "a".repeat(300),
    });
    let (body, mut listing, mut tracks) = (data(1, DATA_BYTES_MAX), Listing::default(), vec![]);
    for index in 0..TRACKS_MAX {
        let track = Arc::new(Track {
            attributes: "a".repeat(1_024),
            ..(*track(&format!("{index:064}"))).clone()
        });
        let segment = sign(SegmentInfo {
            track: Arc::clone(&track),
            source: Arc::clone(&source),
            init: Some(Init::of(&body)),
            tags: vec!["a".repeat(30); TAGS_BYTES_MAX / 30],
            ..info(1 << 40, &body)
        });
        let frames = split(&segment, &body, Some(&body));
        assert!(frames.iter().all(|frame| frame.len() <= PAYLOAD_MAX));
        assert_eq!(chunk(&frames[0]).init, Some(body.clone()));
        listing.segments.extend(vec![segment; LISTED_PER_TRACK]);
        let (first, next) = (1 << 40, 1 << 41);
        tracks.push(TrackRange { track, first, next });
    }
    let announcement = Announcement {
        source,
        serial: u64::MAX,
        ended: false,
        tracks,
        details: Some(Arc::default()),
    };
    listing.announcement = Some(signer().announcement(announcement).unwrap());
    let request = crate::window::Target::Older(Some(LISTED_PER_TRACK as u64));
    assert!(listing.encode().len() <= crate::fetch::bytes_max(&request));
    assert!(listing.clone().into_frame().len() <= PAYLOAD_MAX);
    assert_eq!(decode(&listing.encode()), Ok(Frame::List(listing)));
}

#[test]
fn overhead_is_small_for_a_stream_of_100_kbit() {
    let body = data(1, 25_000);
    let segments: Vec<_> = (150..153).map(|it| sign(info(it, &body))).collect();
    let frames = 2 * split(&segments[0], &body, None)[0].len();
    let announcement = Some(announcement(3, 153, false));
    let list = Listing {
        announcement,
        segments,
    }
    .encode()
    .len();
    assert!(frames + list < 52_000, "{frames} + {list} bytes in 4 s");
}

#[test]
fn rejects_other_owners_and_other_applications() {
    for signer in [
        Signer::new("hall1", &[8; 32]),
        Signer::new("hall2", &[7; 32]),
    ] {
        let frames = split(&signer.segment(info(1, b"x")).unwrap(), b"x", None);
        assert_eq!(decode(&frames[0]), Err(Invalid::Signature.into()));
    }
}

#[test]
fn rejects_data_that_does_not_fit_the_segment() {
    let segment = sign(info(1, &data(1, 70_000)));
    for (offset, length) in [
        (1, 60_000),
        (0, 5),
        (60_000, 60_000),
        (120_000, 1),
        (60_000, 0),
    ] {
        let body = vec![0; length];
        let frame = codec::encode(&DataFrame::of(&segment, offset, &body, None));
        assert_eq!(decode(&frame.into()), Err(Rejected::Misplaced));
    }
}

#[test]
fn verifies_the_frames_of_a_segment_once() {
    let body = data(1, 70_000);
    let mut decoder = Decoder::new(signer().verifier());
    for frame in split(&sign(info(1, &body)), &body, None) {
        decoder.decode(&frame).unwrap();
    }
    assert_eq!(decoder.remembered.len(), 1);
}

#[test]
fn refuses_to_sign_text_that_could_escape() {
    let with = |name: &str, attributes: &str| {
        let track = Arc::new(Track {
            attributes: attributes.to_owned(),
            ..(*track(name)).clone()
        });
        signer()
            .segment(SegmentInfo {
                track,
                ..info(1, b"x")
            })
            .err()
    };
    for name in ["", "..", "a/b", "index", "a b"] {
        assert_eq!(with(name, ""), Some(Invalid::TrackName), "{name}");
    }
    assert_eq!(with("hi", "A=1\n#EXT-X-ENDLIST"), Some(Invalid::Attributes));
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(32),
        ..ProptestConfig::with_cases(1_000)
    })]

    /// The decoder has seen the real frame, so this also covers its memory of signatures.
    #[test]
    fn changed_bytes_never_yield_another_description(
        is_list: bool,
        at: prop::sample::Index,
        mask in 1..=255_u8,
    ) {
        let segment = sign(SegmentInfo {
            source: source(1),
            init: Some(Init::of(b"init")),
            tags: vec!["#TAG".to_owned()],
            ..info(7, b"data")
        });
        let listing = Listing {
            announcement: Some(announcement(0, 8, false)),
            segments: vec![Arc::clone(&segment)],
        };
        let data_frame = split(&segment, b"data", None).remove(0);
        let frame = if is_list { listing.encode() } else { data_frame };
        let mut decoder = Decoder::new(signer().verifier());
        decoder.decode(&frame).unwrap();
        let mut changed = frame.to_vec();
        changed[at.index(frame.len())] ^= mask;
        // A changed key drops the annex, and the rest stays valid.
        let genuine = [sign(SegmentInfo { tags: Vec::new(), ..(**segment).clone() }), segment];
        match decoder.decode(&changed.into()) {
            Ok(Frame::Data(chunk)) => prop_assert!(genuine.contains(&chunk.segment)),
            Ok(Frame::List(list)) => {
                prop_assert!(list.announcement.is_none_or(|it| Some(it) == listing.announcement));
                prop_assert!(list.segments.iter().all(|it| genuine.contains(it)));
            }
            Err(_) => {}
        }
    }
}
