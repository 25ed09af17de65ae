//! Whole, half-written and damaged playlists.

use proptest::prelude::*;

use super::*;

const MEDIA: &str = "#EXTM3U\n#EXT-X-TARGETDURATION:2\n#EXT-X-MEDIA-SEQUENCE:17\n\
    #EXT-X-MAP:URI=\"all.mp4\",BYTERANGE=\"10@0\"\n#EXTINF:2.002,a, title\n\
    #EXT-X-BYTERANGE:100@10\nall.mp4\n#EXTINF:2\n#EXT-X-BYTERANGE:50\nall.mp4\n\
    #EXT-X-DISCONTINUITY\n#EXT-X-MAP:URI=\"b.mp4\"\n#EXTINF:0.5,\nb19.m4s\n#EXT-X-ENDLIST\n";

fn parse(bytes: &[u8], is_settled: bool) -> Result<Manifest, ManifestError> {
    Ok(super::parse(bytes, is_settled, Definitions::default())?.0)
}

fn media(text: &str, is_settled: bool) -> Option<MediaPlaylist> {
    match parse(text.as_bytes(), is_settled).ok()? {
        Manifest::Media(playlist) => Some(playlist),
        Manifest::Multivariant(..) => None,
    }
}

#[test]
fn reads_numbers_ranges_and_changing_maps() {
    let playlist = media(MEDIA, false).unwrap();
    let rows = playlist.entries.iter().map(|it| {
        let range = it.media.range.map(|range| (range.offset, range.length));
        let map = it.map.as_ref().unwrap().uri.as_str();
        (it.sequence, it.duration_ms, range, map, it.is_discontinuous)
    });
    let expected = [
        (17, 2_002, Some((10, 100)), "all.mp4", false),
        (18, 2_000, Some((110, 50)), "all.mp4", false),
        (19, 500, None, "b.mp4", true),
    ];
    assert_eq!(rows.collect::<Vec<_>>(), expected);
    let map = playlist.entries[0].map.as_ref().unwrap();
    assert_eq!(Arc::strong_count(map), 2, "entries share their map");
    assert_eq!((playlist.target_s, playlist.has_ended), (2, true));
}

#[test]
fn accepts_byte_order_mark_crlf_and_missing_line_end() {
    let odd = format!("\u{feff}{}", MEDIA.trim_end().replace('\n', " \r\n"));
    assert_eq!(media(&odd, true).unwrap(), media(MEDIA, true).unwrap());
    let tracks = b"#EXTM3U\n#EXT-X-STREAM-INF:\nhi\n#EXT-X-MEDIA:TYPE=AUDIO";
    assert!(matches!(parse(tracks, true), Ok(Manifest::Multivariant(it, _)) if it.len() == 2));
}

#[test]
fn duration_of_a_lunch_break_becomes_a_discontinuity() {
    let text = "#EXTM3U\n#EXT-X-TARGETDURATION:2700\n#EXTINF:2700\na\n#EXTINF:2\nb\n";
    let playlist = media(text, true).unwrap();
    assert_eq!(playlist.target_s, 0);
    assert_eq!(playlist.entries[0].duration_ms, 1_000);
    assert!(playlist.entries[1].is_discontinuous);
}

#[test]
fn half_written_playlist_yields_only_whole_entries() {
    let whole = media(MEDIA, false).unwrap().entries;
    for end in 0..MEDIA.len() {
        match parse(&MEDIA.as_bytes()[..end], false) {
            Ok(Manifest::Media(cut)) => assert!(whole.starts_with(&cut.entries), "{end}"),
            other => assert_eq!(other, Err(ManifestError::Incomplete), "{end}"),
        }
    }
}

#[test]
fn names_the_cause_of_a_refusal() {
    let many = format!("#EXTM3U\n{}", "#EXT-X-STREAM-INF:\na\n".repeat(129));
    let long = format!("#EXTM3U\n#EXT-X-MAP:URI={}\n", "a".repeat(URI_BYTES_MAX));
    for (text, error) in [
        (&*long, ManifestError::TooLarge),
        ("<html>", ManifestError::Foreign),
        (
            "#EXTM3U\n#EXT-X-KEY:METHOD=AES-128,URI=\"k\"\n",
            ManifestError::Encrypted,
        ),
        ("#EXTM3U\n#EXTINF:NaN,\na.ts\n", ManifestError::Malformed(2)),
        ("#EXTM3U\na.ts\n", ManifestError::Malformed(2)),
        (&many, ManifestError::TooManyTags),
        ("#EXTM3U\n{$a}\n", ManifestError::Undefined("a".to_owned())),
    ] {
        assert_eq!(parse(text.as_bytes(), true), Err(error));
    }
    assert!(media("#EXTM3U\n#EXT-X-KEY:METHOD=NONE\n#EXTINF:1\na\n", true).is_some());
}

proptest! {
    #[test]
    fn damaged_playlist_has_consecutive_numbers(
        at in 0..MEDIA.len(),
        junk in "[0-9@,:\n\"#é-]{0,24}",
    ) {
        let text = format!("{}{junk}{}", &MEDIA[..at], &MEDIA[at..]);
        for pair in media(&text, true).unwrap_or_default().entries.windows(2) {
            prop_assert_eq!(pair[0].sequence + 1, pair[1].sequence);
        }
    }
}
