//! The page in Chromium: its menus, and its picture while relay, source and encoder are killed.
//!
//! A busy machine also stops the picture, so the test prints the longest standstill but judges only
//! the part that `opus-live` controls: the time for which the player had nothing to play.

use std::time::Duration;

use opus_harness::Chromium;
use serde_json::json;

use crate::{
    bench::{require_programs, run, run_alone, until},
    ffmpeg::Ffmpeg,
    http::{offers, variants},
    machine::Network,
};

const STANDSTILL_MAX: Duration = Duration::from_millis(500);

/// Video to play in each phase beyond the buffer at its start: two segments.
const PHASE_S: u32 = 4;

/// The speaker's tone is part of the video's segments, and the interpreter's has a playlist.
const TWO_LANGUAGES: &str = "-nostdin -re -f lavfi -i testsrc2=size=160x90:rate=10 \
    -f lavfi -i sine=440 -f lavfi -i sine=880 -t 600 -map 0 -map 1 -map 2 -c:v libx264 \
    -preset ultrafast -g 10 -c:a aac -aac_coder fast -f hls -hls_time 1 -hls_list_size 30 \
    -var_stream_map";
const TWO_LANGUAGES_PLAYLIST: &str = r#"#EXTM3U
#EXT-X-MEDIA:TYPE=AUDIO,GROUP-ID="a",NAME="Speaker",LANGUAGE="en",DEFAULT=YES
#EXT-X-MEDIA:TYPE=AUDIO,GROUP-ID="a",NAME="Interpreter",LANGUAGE="de",URI="de.m3u8"
#EXT-X-STREAM-INF:BANDWIDTH=300000,CODECS="avc1.42c01e,mp4a.40.2",AUDIO="a"
hi.m3u8
"#;

#[test]
#[ignore = "needs ffmpeg, chromium; measures time"]
fn picture_keeps_moving_when_relay_source_and_encoder_die() {
    run_alone(async {
        require_programs(&["ffmpeg", "chromium"]);

        let network = Network::new();
        let mut browser = Chromium::start(&network.bench).await;
        let mut red = Ffmpeg::start(&network, "red", "-hls_time 2").await;
        let (mut first, mut second) = (network.machine("one").await, network.machine("two").await);
        let mut source = first.source(&red.playlist).await;
        let mut relays = Vec::new();
        for name in ["a", "b", "c"] {
            let machine = network.machine(name).await;
            let relay = machine.relay(&source.app, "").await;
            relays.push((machine, relay));
        }
        let mut standby = second.standby(&red.playlist).await;
        for (_, relay) in &relays {
            offers(&relay.url, 3).await;
            let has_all = async || variants(&relay.url).await.is_some_and(|it| it.len() == 6);
            until("three pathways with two qualities", has_all).await;
        }
        browser.load(&relays[0].1.url).await;
        browser
            .until("document.querySelector('video')?.played.length")
            .await;
        browser.eval(include_str!("observer.js")).await;
        browser
            .until("observer.segment && observer.corner === 0")
            .await;
        let allowed = STANDSTILL_MAX + watch(&mut browser, "no failure", 0).await.standstill;

        let segment = browser.eval("observer.segment").await;
        let serves = |url: &str| segment.as_str().unwrap().starts_with(url);
        let (machine, relay) = relays.iter_mut().find(|it| serves(&it.1.url)).unwrap();
        machine.crash(&mut relay.process).await;
        assert!(watch(&mut browser, "relay killed", PHASE_S).await.dry <= allowed);

        first.crash(&mut source.process).await;
        assert!(watch(&mut browser, "source killed", PHASE_S).await.dry <= allowed);
        standby.prints("hall1 is on the air").await;

        let blue = Ffmpeg::start(&network, "blue", "-hls_time 2").await;
        first.node.start().await;
        let mut returned = first.standby(&blue.playlist).await;
        red.process.kill().await;
        second.crash(&mut standby).await;
        assert!(
            watch(&mut browser, "source and encoder killed", PHASE_S)
                .await
                .dry
                <= allowed
        );
        returned.prints("hall1 is on the air").await;
        browser.until("observer.corner === 2").await;

        // The observer does notice a real interruption.
        returned.kill().await;
        browser.until("observer.phase.dry > 500").await;
    });
}

#[test]
#[ignore = "needs ffmpeg, chromium"]
fn viewer_chooses_language_and_position_and_sees_the_programme() {
    run(async {
        require_programs(&["ffmpeg", "chromium"]);

        let network = Network::new();
        let mut ffmpeg = network.command("ffmpeg".as_ref(), TWO_LANGUAGES);
        ffmpeg.args(["v:0,a:0,name:hi a:1,name:de", "%v.m3u8"]);
        let _encoder = network.spawn("ffmpeg", &mut ffmpeg);
        std::fs::write(network.path("master.m3u8"), TWO_LANGUAGES_PLAYLIST).unwrap();
        let studio = network.machine("studio").await;
        let source = studio.source("master.m3u8").await;
        let relay = studio.relay(&source.app, "").await;
        let mut browser = Chromium::start(&network.bench).await;
        let frame = json!({"width": 560, "height": 315, "deviceScaleFactor": 1, "mobile": false});
        browser
            .call("Emulation.setDeviceMetricsOverride", frame)
            .await;
        browser.load(&relay.url).await;
        // Sound needs a gesture.
        browser.press("Enter").await;
        browser.eval(include_str!("listener.js")).await;
        studio
            .live("title hall1 <b>Grüße --key owner.key")
            .succeeds()
            .await;
        for (action, result) in [
            ("", "hears(440) && shows('<b>Grüße') && shows('1 viewer')"),
            ("", "video.getBoundingClientRect().bottom <= innerHeight"),
            ("choose('Interpreter')", "hears(880)"),
            ("choose('Speaker')", "hears(440)"),
            ("choose('Interpreter'); video.src = ''", "hears(880)"),
            ("video.pause()", "badge('Paused') && ahead() > 13"),
            ("video.play()", "badge('behind')"),
            ("at = video.currentTime", "video.currentTime > at + 1"),
            ("", "badge('behind')"),
            ("click('catch-up')", "badge('Live')"),
            ("lag()", "badge('behind')"),
            (
                "void restartAtOnce()",
                "window.restartedWith === 'Interpreter'",
            ),
        ] {
            browser.eval(action).await;
            until(result, async || browser.eval(result).await == true).await;
        }
        studio
            .live("break hall1 Lunch --key owner.key")
            .succeeds()
            .await;
        browser.until("badge('Break') && shows('Lunch')").await;
    });
}

/// The longest times without a new picture in one phase.
struct Pauses {
    standstill: Duration,
    /// Counts only while the player was paused or out of data.
    dry: Duration,
}

/// Plays the buffer and `seconds` more. The result covers the time since the previous call.
async fn watch(browser: &mut Chromium, name: &str, seconds: u32) -> Pauses {
    browser.eval(&format!("observer.demand({seconds})")).await;
    browser.until("observer.phase.remaining <= 0").await;
    let phase = browser.eval("observer.finish()").await;
    let duration = |key: &str| Duration::from_secs_f64(phase[key].as_f64().unwrap() / 1e3);
    let [standstill, dry, buffer] = ["standstill", "dry", "buffer"].map(duration);
    eprintln!(
        "{name}: longest standstill {standstill:.0?}, of which without data {dry:.0?}; \
         smallest buffer {buffer:.1?}"
    );
    Pauses { standstill, dry }
}
