//! Viewers receive every segment while relays, nodes and the source fail.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use opus_ipc::message::{As, AttachParams, Proto, ServedPort};
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    bench::{eventually, require_programs, run, run_alone, until},
    encoder::{Encoder, SEGMENT_BYTES},
    http::{get, offers, playlist, receive_frames, serve},
    machine::{Machine, Network, Relay},
    meter::Meter,
    viewer::{Viewer, load},
};

const RELAYS: usize = 7;

/// Segments to play after each failure: more than the 8 s for which a relay waits for its node.
const SEGMENTS_AFTER: u64 = 10;

/// Segments of one second in the default window of five minutes.
const WINDOW_SEGMENTS: usize = 300;

#[test]
#[ignore = "needs ss; measures time"]
fn viewers_get_every_segment_once_while_machines_fail() {
    run_alone(async {
        require_programs(&["ss"]);

        let (network, encoder) = (Network::new(), Encoder::start().await);
        let mut studio = network.machine("studio").await;
        let mut source = studio.source(&encoder.url).await;
        let meter = Meter::start([studio.node.pid(), source.process.pid()]);
        let backup = network.machine("backup").await;
        let mut standby = backup.standby(&encoder.url).await;
        let (mut relays, mut viewers) = (Vec::new(), Vec::new());
        for index in 0..RELAYS {
            let machine = network.machine(&format!("relay{index}")).await;
            let relay = machine.relay(&source.app, "").await;
            relays.push((machine, relay));
        }
        for (_, relay) in &relays {
            viewers.push(Viewer::with_pathways(&relay.url, "hi").await);
            viewers.push(Viewer::with_pathways(&relay.url, "lo").await);
        }
        all_play(&viewers, encoder.serial()).await;

        let (mut machine, mut relay) = relays.remove(inner(&relays, &source.app).await);
        machine.crash(&mut relay.process).await;
        all_play(&viewers, encoder.serial() + SEGMENTS_AFTER).await;

        let (frozen, _) = &relays[inner(&relays, &source.app).await];
        frozen.node.signal(Signal::STOP);
        all_play(&viewers, encoder.serial() + SEGMENTS_AFTER).await;
        frozen.node.signal(Signal::CONT);
        let urls: Vec<_> = relays.iter().map(|it| it.1.url.as_str()).collect();
        receive_frames(&urls).await;
        all_play(&viewers, encoder.serial()).await;

        let sent = meter.stop().await;
        // Numbers start at 0.
        let segments = viewers[0].reaches(0).await.pop().unwrap().number + 1;
        let copies = sent as f64 / (segments * SEGMENT_BYTES) as f64;
        eprintln!("the source sent {copies:.2} times the stream to {RELAYS} relays and a standby");
        assert!(copies <= 2.0);
        // On a busy machine, the standby may have taken over early.
        assert!(copies >= 0.7 || standby.output().contains("on the air"));

        studio.crash(&mut source.process).await;
        standby.prints("hall1 is on the air").await;
        let last = all_play(&viewers, encoder.serial() + SEGMENTS_AFTER).await;
        assert_same_numbers(&viewers, last).await;
        receive_frames(&urls).await;
    });
}

/// Waits until all viewers have played every segment up to `serial`, which it returns.
async fn all_play(viewers: &[Viewer], serial: u64) -> u64 {
    for viewer in viewers {
        viewer.plays_all_until(serial).await;
    }
    serial
}

/// The index of the relay whose node forwards frames to the most members.
async fn inner(relays: &[(Machine<'_>, Relay)], app: &str) -> usize {
    eventually("a relay's node has children", async || {
        let mut inner = Vec::new();
        for (index, (machine, _)) in relays.iter().enumerate() {
            let children = machine.place(app).await?.children;
            inner.push((children.iter().map(|it| it.covered).sum::<u64>(), index));
        }
        let (covered, index) = inner.into_iter().max()?;
        (covered > 0).then_some(index)
    })
    .await
}

/// Asserts that a segment has the same number everywhere, and that the stream is continuous.
async fn assert_same_numbers(viewers: &[Viewer], serial: u64) {
    let mut offsets = Vec::new();
    for viewer in viewers {
        let played = viewer.reaches(serial).await;
        assert!(
            !played[1..].iter().any(|it| it.follows_discontinuity),
            "{played:?}"
        );
        offsets.extend(
            played
                .iter()
                .map(|it| it.number.wrapping_sub(it.serial.unwrap())),
        );
    }
    offsets.dedup();
    assert_eq!(offsets.len(), 1, "{offsets:?}");
}

#[test]
#[ignore = "measures time"]
fn killed_relay_returns_with_the_whole_window() {
    run_alone(async {
        let (network, encoder) = (Network::new(), Encoder::start().await);
        let studio = network.machine("studio").await;
        let source = studio.source(&encoder.url).await;
        let other = network.machine("other").await;
        let mut machine = network.machine("back").await;
        let witness = other.relay(&source.app, "").await;
        let mut relay = machine.relay(&source.app, "").await;
        // The encoder runs faster than real time, as fast as the relay follows.
        let mut count = offers(&witness.url, 1).await.len();
        while count < WINDOW_SEGMENTS - 10 {
            (0..10).for_each(|_| encoder.output().write_segment());
            count = offers(&witness.url, count + 10).await.len();
        }

        machine.crash(&mut relay.process).await;
        let started = Instant::now();
        machine.node.start().await;
        let relay = machine.relay(&source.app, "").await;
        let mut windows = Vec::new();
        for quality in ["hi", "lo"] {
            let window = eventually("the whole window", async || {
                let expected = playlist(&format!("{}/{quality}.m3u8", witness.url)).await?;
                let window = playlist(&format!("{}/{quality}.m3u8", relay.url)).await?;
                let is_whole = window[0].number <= expected[0].number
                    && window.last()?.number >= expected.last()?.number
                    && !window.iter().any(|it| it.is_gap);
                is_whole.then_some(window)
            });
            windows.push((quality, window.await));
        }
        let (took, count) = (started.elapsed(), windows[0].1.len());
        eprintln!("the relay offered {count} segments in two qualities after {took:.1?}");
        assert!(took <= Duration::from_secs(15));
        // The oldest segments leave the window meanwhile, so this takes a sample of the newer ones.
        for (quality, window) in windows {
            for listed in window.iter().rev().step_by(10).take(20) {
                assert!(load(listed, quality).await.is_some(), "{listed:?}");
            }
        }
    });
}

#[test]
#[ignore = "slow; only waits"]
fn source_and_relay_resume_when_their_nodes_restart() {
    run(async {
        let (network, encoder) = (Network::new(), Encoder::start().await);
        let mut studio = network.machine("studio").await;
        let source = studio.source(&encoder.url).await;
        let mut volunteer = network.machine("volunteer").await;
        let relay = volunteer.relay(&source.app, "").await;
        let viewer = Viewer::at(&relay.url, "hi");
        viewer.plays_all_until(encoder.serial()).await;
        for machine in [&mut studio, &mut volunteer] {
            machine.node.kill().await;
            let serial = encoder.serial();
            until("a segment during the outage", async || {
                encoder.serial() > serial
            })
            .await;
            machine.node.start().await;
            receive_frames(&[&relay.url]).await;
            viewer.plays_all_until(encoder.serial()).await;
        }
    });
}

#[test]
#[ignore = "slow; only waits"]
fn relays_without_a_reachable_port_repair_through_tunnels() {
    run(async {
        let (network, encoder) = (Network::new(), Encoder::start().await);
        let studio = network.machine("studio").await;
        // Nothing listens at this URL.
        let from = format!("{} --url http://127.0.0.1:1", encoder.url);
        let source = studio.source(&from).await;
        let serial = encoder.serial() + 1;
        until("an old segment", async || encoder.serial() > serial).await;
        let machines = [network.machine("a").await, network.machine("b").await];
        let mut relays = Vec::new();
        for (machine, dir) in machines.iter().zip(["first", "second"]) {
            // The node does not list this address.
            let flags = format!("--up 200Mbit/s --listen 127.0.0.2:0 --keep {dir}");
            relays.push(machine.live(&format!("relay {} {flags}", source.app)));
            until("the first segment is recorded", async || {
                let text = std::fs::read_to_string(network.path(dir).join("hi.m3u8"));
                text.is_ok_and(|text| text.contains("hi/0-"))
            })
            .await;
            source.process.signal(Signal::STOP);
        }
        until("the status has both relays", async || {
            let mut status = studio.live("status hall1 --json");
            status.ended().await;
            status
                .output()
                .matches("\"url\":\"http://127.0.0.2")
                .count()
                == 2
        })
        .await;
    });
}

#[test]
#[ignore = "slow"]
fn returning_source_stands_by_and_takes_over_again() {
    run(async {
        let (network, encoder) = (Network::new(), Encoder::start().await);
        let (mut first, mut second) = (network.machine("one").await, network.machine("two").await);
        let mut source = first.source(&encoder.url).await;
        let volunteer = network.machine("volunteer").await;
        let relay = volunteer.relay(&source.app, "").await;
        let viewer = Viewer::at(&relay.url, "hi");
        let mut standby = second.standby(&encoder.url).await;
        viewer.plays_all_until(encoder.serial() + 1).await;

        first.crash(&mut source.process).await;
        standby.prints("hall1 is on the air").await;
        viewer.plays_all_until(encoder.serial() + 1).await;
        first.node.start().await;
        let mut returned = first.standby(&encoder.url).await;
        assert!(!returned.output().contains("on the air"));
        viewer.plays_all_until(encoder.serial() + 1).await;

        second.crash(&mut standby).await;
        returned.prints("hall1 is on the air").await;
        viewer.plays_all_until(encoder.serial() + 1).await;
    });
}

#[test]
#[ignore = "slow; only waits"]
fn standby_on_an_unconnected_node_starts_no_event() {
    run(async {
        let (network, encoder) = (Network::new(), Encoder::start().await);
        let studio = network.machine("studio").await;
        let _source = studio.source(&encoder.url).await;
        studio.node.signal(Signal::STOP);
        let backup = network.machine("backup").await;
        let line = format!("start hall1 --key owner.key --from {}", encoder.url);
        let mut standby = backup.live(&line);
        standby.prints("waiting until the node has joined").await;
        // Longer than a program listens for a source.
        let serial = encoder.serial() + 3;
        until("three segments", async || encoder.serial() >= serial).await;
        studio.node.signal(Signal::CONT);
        standby.prints("hall1 has a source; standing by").await;
        assert!(!standby.output().contains("on the air"));
    });
}

#[test]
#[ignore = "slow"]
fn relay_rejects_segments_that_another_relay_altered() {
    run(async {
        let (network, encoder) = (Network::new(), Encoder::start().await);
        let studio = network.machine("studio").await;
        let source = studio.source(&encoder.url).await;
        let honest = network.machine("honest").await;
        let liar = network.machine("liar").await;
        let relay = honest.relay(&source.app, "").await;
        let altered = Arc::new(AtomicUsize::new(0));
        let (base, count) = (relay.url.replace("/hall1", ""), Arc::clone(&altered));
        let handler = move |path| alter(format!("{base}{path}"), Arc::clone(&count));
        let (url, _server) = serve(handler).await;
        let port = url.rsplit(':').next().unwrap().parse().unwrap();
        let mut replica = AttachParams::new(source.app.replace('.', "-web."), As::Replica);
        replica.ports = vec![ServedPort::new(Proto::Tcp, port, port)];
        let client = liar.node.connect("test").await;
        let attach = async || client.attach_with(replica.clone()).await.ok();
        let _attachment = eventually("the liar is a replica", attach).await;
        offers(&relay.url, 4).await;

        // A relay chooses its servers at random, so it may have to join more than once.
        let late = network.machine("late").await;
        until("the late relay fetches from the liar", async || {
            let mut relay = late.relay(&source.app, "").await;
            let viewer = Viewer::at(&relay.url, "hi");
            viewer.plays_all_until(encoder.serial()).await;
            relay.process.stop().await;
            altered.load(Ordering::Relaxed) > 0
        })
        .await;
    });
}

/// The response of a real relay, with one bit flipped if it is a segment.
async fn alter(url: String, count: Arc<AtomicUsize>) -> Option<Vec<u8>> {
    let mut body = get(&url).await?.to_vec();
    if url.contains("/hall1/hi/") {
        body[1_000] ^= 1;
        count.fetch_add(1, Ordering::Relaxed);
    } else if url.ends_with("/status.json") {
        // With the real relay's URL, both would count as one relay.
        let mut status: Value = serde_json::from_slice(&body).unwrap();
        status["url"] = "".into();
        body = status.to_string().into_bytes();
    }
    Some(body)
}
