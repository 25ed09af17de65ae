//! The commands as the team and volunteers use them, and the HTTP paths of a relay.

use std::{fs, os::unix::fs::DirBuilderExt};

use opus_harness::Release;
use rustix::process::Signal;
use serde_json::Value;

use crate::{
    bench::{eventually, run, until},
    encoder::Encoder,
    http::{CLIENT, get, get_text, offers, variants},
    machine::{Machine, Network},
    viewer::Viewer,
};

/// Exit code for a missing or invalid permit.
const DENIED: i32 = 4;

#[test]
fn relay_waits_for_the_event_and_serves_every_path() {
    run(async {
        let (network, encoder) = (Network::new(), Encoder::start().await);
        let volunteer = network.machine("volunteer").await;
        let relay = volunteer.relay("hall1", "").await;
        until("the page of a waiting relay", async || {
            get(&relay.url).await.is_some()
        })
        .await;
        let studio = network.machine("studio").await;
        // One quality, from a media playlist.
        let _source = studio.source(&encoder.url.replace("master", "hi")).await;
        let segments = offers(&relay.url, 2).await;
        let base = &relay.url;
        assert_eq!(variants(base).await.unwrap(), [format!("{base}/hi.m3u8")]);

        let paths = "index.m3u8 steering.json hi.m3u8 window status status.json".split(' ');
        let fresh = paths.map(|path| format!("{base}/{path}"));
        let fresh = fresh.chain([base.clone(), base.replace("/hall1", "/metrics")]);
        let segment = (
            segments[0].url.clone(),
            "public, max-age=31536000, immutable",
        );
        for (url, caching) in fresh.map(|url| (url, "no-cache")).chain([segment]) {
            let response = CLIENT.get(&url).send().await.unwrap();
            assert_eq!(response.status(), 200, "{url}");
            assert_eq!(response.headers()["cache-control"], caching, "{url}");
            assert_eq!(
                response.headers()["access-control-allow-origin"],
                "*",
                "{url}"
            );
        }

        // A request for the next segment waits for it.
        let next = offers(base, 2).await.pop().unwrap().number + 1;
        let url = format!("{base}/hi.m3u8?_HLS_msn={next}");
        let text = eventually("the next segment", async || get(&url).await).await;
        assert!(String::from_utf8_lossy(&text).contains(&format!("hi/{next}-")));
    });
}

#[test]
fn status_shows_source_standby_relays_and_viewers() {
    run(async {
        let (network, encoder) = (Network::new(), Encoder::start().await);
        let studio = network.machine("studio").await;
        let backup = network.machine("backup").await;
        let source = studio.source(&encoder.url).await;
        let (one, mut two) = (network.machine("one").await, network.machine("two").await);
        let stays = one.relay(&source.app, "").await;
        let mut dies = two.relay(&source.app, "").await;
        let _standby = backup.standby(&encoder.url).await;
        let _viewer = Viewer::at(&stays.url, "hi");
        let mut team = [&studio.peer_id, &backup.peer_id];
        team.sort();
        status_until(&studio, "both relays, the team and a viewer", |status| {
            let mut senders = [&status["source"], &status["standby"][0]].map(Value::as_str);
            senders.sort_unstable();
            senders == team.map(|it| Some(it.as_str()))
                && is_live(status, &stays.url)
                && is_live(status, &dies.url)
                && status["viewers"].as_u64() >= Some(1)
                && status["free"].as_u64() > Some(0)
        })
        .await;
        let text = studio.live("status hall1").succeeds().await;
        assert!(
            text.contains(&stays.url) && text.contains(&dies.url),
            "{text}"
        );

        two.crash(&mut dies.process).await;
        status_until(&studio, "one live relay", |status| {
            is_live(status, &stays.url) && !is_live(status, &dies.url)
        })
        .await;
    });
}

async fn status_until(machine: &Machine<'_>, what: &str, holds: impl Fn(&Value) -> bool) {
    until(&format!("a status with {what}"), async || {
        let mut command = machine.live("status hall1 --json");
        let succeeded = command.ended().await.success();
        succeeded && holds(&serde_json::from_str(&command.output()).unwrap())
    })
    .await;
}

fn is_live(status: &Value, url: &str) -> bool {
    let mut relays = status["relays"].as_array().unwrap().iter();
    relays.any(|relay| relay["url"] == url && relay["state"] == "live")
}

#[test]
fn second_relay_with_the_same_directory_records_nothing_and_fails() {
    run(async {
        let (network, encoder) = (Network::new(), Encoder::start().await);
        let (studio, guest) = (
            network.machine("studio").await,
            network.machine("guest").await,
        );
        let source = studio.source(&encoder.url).await;
        let mut first = studio.relay(&source.app, "--keep kept").await;
        until("a recording", async || {
            network.path("kept/hi.m3u8").exists()
        })
        .await;

        let mut second = guest.relay(&source.app, "--keep kept").await;
        second.process.logs("another relay records there").await;
        second.process.signal(Signal::TERM);
        assert_eq!(second.process.ended().await.code(), Some(1));
        first.process.stop().await;
    });
}

#[test]
#[ignore = "slow; only waits"]
fn closed_event_accepts_only_admitted_relays() {
    run(async {
        let (network, encoder) = (Network::new(), Encoder::start().await);
        let studio = network.machine("studio").await;
        let source = studio.source(&format!("{} --closed", encoder.url)).await;
        let guest = network.machine("guest").await;
        let stranger = network.machine("stranger").await;
        let admit = format!("admit hall1 {} --key owner.key", guest.peer_id);
        let permit = format!("--permit {}", studio.live(&admit).succeeds().await);
        for flags in ["", &permit] {
            let line = format!(
                "relay {} --up 1Gbit/s --listen 127.0.0.1:0 {flags}",
                source.app
            );
            let mut refused = stranger.live(&line);
            assert_eq!(refused.ended().await.code(), Some(DENIED));
            assert!(refused.log().contains("permit"));
        }
        let relay = guest.relay(&source.app, &permit).await;
        Viewer::at(&relay.url, "hi")
            .plays_all_until(encoder.serial())
            .await;
        status_until(&studio, "only the admitted relay", |status| {
            is_live(status, &relay.url) && status["relays"][1].is_null()
        })
        .await;
    });
}

#[test]
#[ignore = "slow; only waits"]
fn rooms_share_a_port_with_waiting_and_refused_ones() {
    run(async {
        let (network, encoder) = (Network::new(), Encoder::start().await);
        let studio = network.machine("studio").await;
        let flags = format!("--closed --key owner.key --from {}", encoder.url);
        let (mut sources, mut permits) = (Vec::new(), Vec::new());
        for room in ["refused", "hall10", "hall1"] {
            let mut source = studio.live(&format!("start {room} {flags}"));
            source.prints("is on the air").await;
            sources.push(source);
            let admit = format!("admit {room} {} --key owner.key", studio.peer_id);
            permits.push(format!("--permit {}", studio.live(&admit).succeeds().await));
        }
        let flags = format!("--keep talks {}", permits[1..].join(" "));
        let mut relay = studio.relay("hall1 later refused hall10", &flags).await;
        let base = relay.url.trim_end_matches("/hall1");
        let text = async |path| get_text(&format!("{base}/{path}")).await.unwrap();
        until("the refusal", async || {
            text("refused/status.json").await.contains("permit")
        })
        .await;
        assert_eq!(get(&format!("{base}/refused/hi.m3u8")).await, None);
        offers(&relay.url, 1).await;
        offers(&format!("{base}/hall10"), 1).await;
        assert!(text("").await.contains("href=\"later\""));
        let metrics = text("metrics").await;
        // Each metric has two lines of comments.
        assert_eq!(metrics.matches("opus_live_on_air").count(), 2 + 4);
        assert_eq!(metrics.matches("opus_live_sent_bytes").count(), 2 + 1);

        let address = base.trim_start_matches("http://");
        for (rooms, advice) in [("hall3", "ITS_EVENTS hall3"), ("a b a", "name it once")] {
            let mut second = studio.live(&format!("relay {rooms} --up 1Gbit/s --listen {address}"));
            assert!(!second.ended().await.success() && second.log().contains(advice));
        }
        relay.process.stop().await;
        for room in ["hall1", "hall10"] {
            assert!(network.path(&format!("talks/{room}/hi.m3u8")).exists());
        }
    });
}

#[test]
#[ignore = "needs xz; only waits"]
fn relay_completes_a_released_recording() {
    run(async {
        let network = Network::new();
        Release::THIRD.unpack_state(&network.path(""));
        let playlist = |dir| fs::read_to_string(network.path(dir).join("hi.m3u8")).unwrap();

        // A relay opens its recording once its node knows the event.
        let data = network.path("volunteer/d");
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&data)
            .unwrap();
        fs::copy(network.path("node-2/specs"), data.join("specs")).unwrap();

        let volunteer = network.machine("volunteer").await;
        let mut relay = volunteer.relay("hall1", "--keep recording-cut").await;
        until("the seven recorded segments", async || {
            let status = get_text(&format!("{}/status.json", relay.url)).await;
            status.is_some_and(|text| text.contains("\"recorded\":7"))
        })
        .await;
        relay.process.stop().await;

        assert_eq!(playlist("recording-cut"), playlist("recording"));
    });
}
