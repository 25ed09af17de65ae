//! The rooms' video: encoded beforehand, listed in real time, and compared with the recordings.

use std::{env, fmt::Write, fs, time::Duration};

use anyhow::{bail, ensure};
use opus_harness::{Bench, errors, poll_for};
use tokio::time::{Instant, sleep_until};

pub(super) const ROOMS: [&str; 2] = ["hall1", "hall2"];
pub(super) const SEGMENT: Duration = Duration::from_secs(2);
/// Duration of one picture.
pub(super) const PICTURE: Duration = Duration::from_millis(40);
/// Segments in the encoder's playlist.
const LISTED: u32 = 15;

/// Encodes both rooms and lists their first segments. Each picture shows its number as 20 stripes,
/// lowest bit first. Filler data makes 1 Mbit/s of it, or `OPUS_ROOM_RATE` such as `600k`.
/// `6M,1M` gives each room its own rate.
pub(super) async fn encode(bench: &Bench, length: Duration) -> anyhow::Result<()> {
    let rates = env::var("OPUS_ROOM_RATE").unwrap_or("1M".to_owned());

    for ((room, tone_hz), rate) in ROOMS
        .into_iter()
        .zip([440, 660])
        .zip(rates.split(',').cycle())
    {
        list(bench, room, 1)?;
        let line = format!(
            "-loglevel error -f lavfi -i color=s=20x2:r=25 -f lavfi -i sine={tone_hz}:r=16000 \
             -vf geq='255*mod(floor(N/2^X),2)':128:128,scale=160:90:flags=neighbor -t {} \
             -c:v libx264 -preset ultrafast -threads 1 -g 50 -b:v {rate} -maxrate {rate} \
             -bufsize {rate} -nal-hrd cbr -c:a aac -aac_coder fast -b:a 24k \
             -hls_time 2 -hls_segment_filename {room}/%d.ts {room}/encoded.m3u8",
            length.as_secs()
        );
        let output = bench.tool("ffmpeg", &line).output().await?;
        ensure!(output.status.success(), "ffmpeg: {}", errors(&output));
    }
    Ok(())
}

/// Lists a further segment whenever one is due, and counts it in `segments`.
pub(super) async fn publish(bench: &Bench, segments: &mut u32) -> anyhow::Result<()> {
    let begun = Instant::now();
    while bench.path(&format!("hall1/{segments}.ts")).exists() {
        sleep_until(begun + SEGMENT * *segments).await;
        *segments += 1;
        for room in ROOMS {
            list(bench, room, *segments)?;
        }
    }
    bail!("the conference outlasted its video")
}

fn list(bench: &Bench, room: &str, segments: u32) -> anyhow::Result<()> {
    let first = segments.saturating_sub(LISTED);
    let mut text = format!("#EXTM3U\n#EXT-X-TARGETDURATION:2\n#EXT-X-MEDIA-SEQUENCE:{first}\n");
    for number in first..segments {
        writeln!(text, "#EXTINF:2,\n{number}.ts")?;
    }
    bench.replace(&format!("{room}/hi.m3u8"), &text);
    Ok(())
}

/// Waits until the recording has ended, and lists exactly the encoder's segments.
pub(super) async fn check(
    bench: &Bench,
    host: &str,
    room: &str,
    segments: u32,
    deadline: Instant,
) -> anyhow::Result<()> {
    let dir = bench.path(host).join(room);
    let read = || {
        let text = fs::read_to_string(dir.join("hi.m3u8"))?;
        let count = text.matches("#EXTINF:2.000,").count() - text.matches("#EXT-X-GAP").count();
        ensure!(count == segments as usize, "{count} of {segments} segments");
        ensure!(!text.contains("DISCONTINUITY\n"), "a discontinuity");
        ensure!(text.contains("#EXT-X-ENDLIST"), "no end");
        Ok(text)
    };
    poll_for(deadline - Instant::now(), async || read().ok()).await;
    let text = read()?;
    for (number, file) in text.lines().filter(|it| !it.starts_with('#')).enumerate() {
        let original = fs::read(bench.path(&format!("{room}/{number}.ts")))?;
        ensure!(fs::read(dir.join(file))? == original, "{file} differs");
    }
    Ok(())
}
