//! A stream from ffmpeg keeps playing over `bridge` while a node on its path is killed.
//!
//! The direct link between the encoder's and the player's node is expensive, so the stream crosses
//! one of two other members. The test kills the one that feeds the player's node.

use std::time::Duration;

use opus_ipc::message::{AppShow, OverlayShow};
use tokio::{
    process::Command,
    time::{Instant, timeout},
};

use super::bridge::{bridge, udp};
use crate::bench::{Bench, Node, Running, ask, eventually, wait_timeout};

/// A loose delay bound lets prices shape the overlay. Without a plan, frames have only one path.
const SLA: &str = "[sla]\nreliability = 0.99\nknob = 16\n";

/// Pictures per second.
const RATE: usize = 25;

/// Pictures to decode after the kill: more than all buffers hold, and than SRT's idle timeout.
const PICTURES_AFTER: usize = 6 * RATE;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs ffmpeg"]
async fn mpeg_ts_keeps_playing_when_its_relay_is_killed() {
    play("udp", "", ["?pkt_size=1316", ""]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs ffmpeg"]
async fn srt_keeps_playing_when_its_relay_is_killed() {
    let options = [
        "?pkt_size=1316&connect_timeout=60000",
        "?mode=listener&latency=1000000",
    ];
    play("srt", "--both", options).await;
}

/// `options` end the URLs of the encoder and the player.
async fn play(scheme: &str, flags: &str, options: [&str; 2]) {
    require_ffmpeg(scheme).await;

    let bench = Bench::new();
    let (_a, c, mut middle) = diamond(&bench).await;
    let kind = if flags.is_empty() {
        "multicast"
    } else {
        "multi-sender"
    };
    bench.deploy("a", "feed", kind, SLA).await;
    let input = format!("--in udp://127.0.0.1:0 --key owner.key {flags}");
    let (_in, entry) = bridge(&bench, "a", &input).await;
    let _members = [
        bridge(&bench, "m1", "--out tcp://127.0.0.1:0").await,
        bridge(&bench, "m2", "--out tcp://127.0.0.1:0").await,
    ];
    let (_, target) = udp().await;
    let mut player = ffmpeg(&format!(
        "-probesize 32768 -analyzeduration 200000 -f mpegts -i {scheme}://{target}{} \
         -flush_packets 1 -f framecrc -",
        options[1]
    ));
    let (_out, _) = bridge(&bench, "c", &format!("--out udp://{target} {flags}")).await;
    let _encoder = ffmpeg(&format!(
        "-re -f lavfi -i testsrc=size=160x120:rate={RATE} -t 300 -c:v mpeg2video -g 5 \
         -flush_packets 1 -f mpegts {scheme}://{entry}{}",
        options[0]
    ));
    let ids = [middle[0].id().await, middle[1].id().await];
    let (relay, at_kill) = eventually("a node in the middle feeds the player's", async || {
        let feeder = parent(&c).await?;
        let before = [copies(&middle[0]).await, copies(&middle[1]).await];
        let (number, _) = watch(&mut player, RATE).await;
        let relay = ids.iter().position(|id| *id == feeder)?;
        let forwarded = copies(&middle[relay]).await.saturating_sub(before[relay]);
        let is_on_path = forwarded >= RATE as u64 && parent(&c).await? == feeder;
        is_on_path.then_some((relay, number))
    })
    .await;
    middle[relay].kill().await;
    let (latest, silence) = watch(&mut player, PICTURES_AFTER).await;
    let missed = latest.saturating_sub(at_kill + PICTURES_AFTER);
    println!("{scheme}: {missed} pictures lost, longest pause {silence:?}");
    assert!(player.is_running());
}

/// The nodes `a` and `c`, with an expensive link between them, and the nodes `m1` and `m2`.
async fn diamond(bench: &Bench) -> (Node, Node, [Node; 2]) {
    let a = bench.local("a", "").await;
    let middle = [
        bench.join("m1", &a, "").await,
        bench.join("m2", &a, "").await,
    ];
    let c = bench.join("c", &a, "").await;
    for (at, other) in [("a", &c), ("c", &a)] {
        let peer = other.id().await;
        bench
            .json(&format!("--socket {at}/s prices set --link {peer}=5000"))
            .await;
    }
    (a, c, middle)
}

async fn require_ffmpeg(protocol: &str) {
    let listed = Command::new("ffmpeg").arg("-protocols").output().await;
    let found = listed.is_ok_and(|listed| {
        let text = String::from_utf8_lossy(&listed.stdout);
        text.lines().any(|line| line.trim() == protocol)
    });
    assert!(found, "this test needs ffmpeg with {protocol}");
}

fn ffmpeg(arguments: &str) -> Running {
    let mut command = Command::new("ffmpeg");
    command.args(["-nostdin", "-loglevel", "fatal", "-threads", "1"]);
    Running::spawn(command.args(arguments.split_whitespace()))
}

/// Waits for `count` decoded pictures. Returns the number of the last one, and the longest pause.
async fn watch(player: &mut Running, count: usize) -> (usize, Duration) {
    let (mut number, mut pause_max) = (0, Duration::ZERO);
    for _ in 0..count {
        let started = Instant::now();
        let mut line = timeout(wait_timeout(), player.line())
            .await
            .expect("the stream plays");
        while line.starts_with('#') {
            line = player.line().await;
        }
        pause_max = pause_max.max(started.elapsed());
        // The columns start with the stream, and the times of decoding and presentation.
        number = line.split(',').nth(2).unwrap().trim().parse().unwrap();
    }
    (number, pause_max)
}

/// The peer id of the parent of `node` in the overlay's tree.
async fn parent(node: &Node) -> Option<String> {
    let show = OverlayShow {
        app: "feed".to_owned(),
    };
    let path = ask(&node.socket, &show).await.ok()?.place.path;
    path.into_iter().next()
}

/// Frames that `node` has written to its neighbours.
async fn copies(node: &Node) -> u64 {
    let show = AppShow {
        app: "feed".to_owned(),
    };
    let flows = node.ask(&show).await.flows;
    flows
        .iter()
        .filter(|line| line.flow == 0)
        .map(|line| line.copies)
        .sum()
}
