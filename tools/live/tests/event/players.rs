//! ffmpeg plays what a relay serves, and reads what `--keep` wrote.

use std::fs;

use crate::{
    bench::{require_programs, run},
    ffmpeg::{Ffmpeg, PICTURE_RATE, probe, run_cleanly},
    http::offers,
    machine::Network,
};

#[test]
#[ignore = "needs ffmpeg, ffprobe"]
fn ffmpeg_plays_and_reads_recordings_of_mpeg_ts() {
    run(play_and_record("mpegts"));
}

#[test]
#[ignore = "needs ffmpeg, ffprobe"]
fn ffmpeg_plays_and_reads_recordings_of_fragmented_mp4() {
    run(play_and_record("fmp4"));
}

async fn play_and_record(format: &str) {
    require_programs(&["ffmpeg", "ffprobe"]);

    let network = Network::new();
    let options = format!("-hls_time 1 -hls_segment_type {format}");
    let encoder = Ffmpeg::start(&network, "red", &options).await;
    let studio = network.machine("studio").await;
    let source = studio.source(&encoder.playlist).await;
    // The relay joins in the middle, so it fetches older segments and fMP4's initialization.
    let volunteer = network.machine("volunteer").await;
    let mut relay = volunteer.relay(&source.app, "--keep talk").await;
    offers(&relay.url, 3).await;

    let pictures = 4 * PICTURE_RATE;
    let line = format!(
        "-i {}/index.m3u8 -map 0:v:0 -frames:v {pictures} -f framecrc -",
        relay.url
    );
    let decoded = run_cleanly(&network, "ffmpeg", &line).await;
    assert_eq!(
        decoded.lines().filter(|it| !it.starts_with('#')).count(),
        pictures
    );

    let offered = offers(&relay.url, 3).await.len();
    relay.process.stop().await;
    for (quality, width) in [("hi", 320), ("lo", 160)] {
        let playlist = format!("talk/{quality}.m3u8");
        let text = fs::read_to_string(network.path(&playlist)).unwrap();
        assert!(text.ends_with("#EXT-X-ENDLIST\n"), "{text}");
        let segments = text.matches("#EXTINF").count();
        assert!(quality != "hi" || segments >= offered, "{text}");
        let expected = (width, segments * PICTURE_RATE);
        assert_eq!(probe(&network, &playlist).await, expected);
        run_cleanly(
            &network,
            "ffmpeg",
            &format!("-i {playlist} -c copy {quality}.mp4"),
        )
        .await;
        assert_eq!(probe(&network, &format!("{quality}.mp4")).await, expected);
    }
}
