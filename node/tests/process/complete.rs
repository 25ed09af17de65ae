//! Complete delivery to late, slow, returning and crashed receivers. Standbys and long messages.

use std::time::Duration;

use futures::future::join_all;
use opus_ipc::message::{As, Code, Frame, Resume};
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use super::{
    bench::{ends, eventually},
    groups::fixture::{Inbox, Network, Program, assert_gapless, code, number, numbered, of_sender},
};

/// Payload of a large frame. 200 of them exceed all buffers on the way to a receiver.
const LARGE: usize = 64 << 10;

/// A complete application with one source. `delivery` has lines of that table.
async fn feed(nodes: usize, delivery: &str) -> Network {
    let tables = format!("[sla]\nreliability = 1.0\n[delivery]\n{delivery}");
    Network::start(nodes, "multicast", &tables).await
}

/// A source at node 0, and a sink at each other node.
async fn joined(network: &Network) -> (Program, Vec<Program>) {
    let source = network.attach(0, As::Source).await;
    let others = 1..network.nodes.len();
    let sinks = join_all(others.map(|node| network.attach(node, As::Sink))).await;
    source.members(|it| it.sinks.len() == sinks.len()).await;
    (source, sinks)
}

async fn send_all(source: &Program, numbers: std::ops::Range<u64>, bytes: usize) {
    for at in numbers {
        source.send(numbered(at, bytes)).await;
    }
}

async fn resume_after(network: &Network, node: usize, frame: &Frame) -> Program {
    let mut params = network.params(As::Sink);
    let (src, seq) = (frame.src, frame.seq);
    params.resume = Some(Resume { src, seq });
    network.attach_with(node, &params).await.unwrap()
}

/// Asserts that `frames` ascend from `first` with a gap, and that exactly the gaps are reported.
#[track_caller]
fn assert_reported_gap(frames: &[Frame], first: u64) {
    let (mut next, mut gaps) = (first, 0);
    for frame in frames {
        assert!(number(frame) >= next);
        let is_gap = number(frame) > next;
        assert_eq!(
            frame.flags & Frame::LOST != 0,
            is_gap,
            "at {}",
            number(frame)
        );
        gaps += u32::from(is_gap);
        next = number(frame) + 1;
    }
    assert!(gaps > 0, "the receiver missed nothing");
}

#[tokio::test(flavor = "multi_thread")]
async fn ended_source_reaches_waiting_sink_and_keeps_last_frames() {
    let network = feed(3, "").await;
    let waiting = network.attach(1, As::Sink).await;
    // If the sink joins in time, the flush waits for it.
    let mut frames = waiting.frames().await;
    let source = network.attach(0, As::Source).await;
    send_all(&source, 0..5, 8).await;
    source.flush().await;
    source.detach().await;
    assert_gapless(&frames.take(5).await, 0..5);

    let mut params = network.params(As::Sink);
    params.last = Some(2);
    for node in 0..3 {
        let late = network.attach_with(node, &params).await.unwrap();
        assert_gapless(&late.frames().await.take(2).await, 3..5);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn late_sink_starts_with_new_frames() {
    let network = feed(2, "").await;
    let source = network.attach(0, As::Source).await;
    send_all(&source, 0..5, 8).await;
    // Nodes compare the age of a frame with that of an attachment, within the delay between them.
    sleep(Duration::from_secs(1)).await;
    let late = network.attach(1, As::Sink).await;
    send_all(&source, 5..10, 8).await;
    assert_gapless(&late.frames().await.until(9).await, 5..10);
}

#[tokio::test(flavor = "multi_thread")]
async fn returning_sink_has_a_gap_only_beyond_kept_frames() {
    let mut network = feed(2, "keep_kib = 256\npatience_ms = 200\n").await;
    let (source, sinks) = joined(&network).await;
    source.send(numbered(0, 8)).await;
    let last = sinks[0].frames().await.next().await;
    network.nodes[1].kill().await;
    send_all(&source, 1..100, 1_000).await;
    source.flush().await;
    network.nodes[1].start().await;
    let sink = resume_after(&network, 1, &last).await;
    let frames = sink.frames().await.until(99).await;
    assert_gapless(&frames, 1..100);

    network.nodes[1].kill().await;
    send_all(&source, 100..200, LARGE).await;
    source.flush().await;
    network.nodes[1].start().await;
    let sink = resume_after(&network, 1, &frames[98]).await;
    source.send(numbered(200, 8)).await;
    assert_reported_gap(&sink.frames().await.until(200).await, 100);
}

#[tokio::test(flavor = "multi_thread")]
async fn source_waits_for_a_slow_sink() {
    let network = feed(2, "keep_kib = 64\npatience_ms = 600000\n").await;
    let (source, sinks) = joined(&network).await;
    let mut sent = 0;
    // A full window is the only lasting reason to accept nothing.
    let mut refusals = 0;
    while refusals < 20 {
        let call = source.send_with(numbered(sent, LARGE), |it| it.now = Some(true));
        let accepted = call.await.unwrap().n;
        sent += accepted;
        refusals = if accepted == 0 { refusals + 1 } else { 0 };
        sleep(Duration::from_millis(refusals)).await;
        assert!(sent < 1_000, "the source never waits");
    }
    let mut inbox = sinks[0].frames().await;
    let rest = send_all(&source, sent..sent + 20, LARGE);
    let (frames, ()) = tokio::join!(inbox.until(sent + 19), rest);
    assert_gapless(&frames, 0..sent + 20);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn source_passes_a_stalled_sink_which_sees_a_gap() {
    for delivery in [
        "behind = \"skip\"\npatience_ms = 600000",
        "patience_ms = 300",
    ] {
        let network = feed(2, &format!("keep_kib = 64\n{delivery}\n")).await;
        let (source, sinks) = joined(&network).await;
        send_all(&source, 0..400, LARGE).await;
        assert_reported_gap(&sinks[0].frames().await.until(399).await, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn crashed_or_hung_receiver_does_not_stop_the_others() {
    for signal in [Signal::KILL, Signal::STOP] {
        // The kept frames cover the time that the children of a hung node need to leave it.
        let network = feed(4, "patience_ms = 1000\nkeep_kib = 16384\n").await;
        let (source, mut sinks) = joined(&network).await;
        // The others may receive through the victim.
        let victim = network.busiest_member().await;
        let _doomed = sinks.remove(victim - 1);
        let inboxes = join_all(sinks.iter().map(Program::frames)).await;
        source.send(numbered(0, 8)).await;
        network.nodes[victim].signal(signal);
        let receive = |mut inbox: Inbox| async move {
            let mut longest = Duration::ZERO;
            for expected in 0..200 {
                let since = Instant::now();
                assert_gapless(&[inbox.next().await], expected..expected + 1);
                longest = longest.max(since.elapsed());
            }
            longest
        };
        let received = join_all(inboxes.into_iter().map(receive));
        let (delays, ()) = tokio::join!(received, send_all(&source, 1..200, LARGE));
        let longest = delays.into_iter().max().unwrap();
        println!("{signal:?}: longest delay with patience_ms = 1000: {longest:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn first_standby_that_still_waits_becomes_the_source() {
    let network = feed(2, "stall_ms = 2000").await;
    let (source, sinks) = joined(&network).await;
    let busy = network.attach_with(1, &network.params(As::Source)).await;
    assert_eq!(code(&busy), Some(Code::Busy));
    let mut params = network.params(As::Source);
    params.standby = true;
    let mut impatient = Vec::new();
    for node in [0, 1] {
        let client = network.connect(node).await;
        let waited = client
            .call_within(&params, Duration::from_millis(200))
            .await;
        assert_eq!(code(&waited), Some(Code::Deadline));
        impatient.push(client);
    }
    let leave = async {
        source.send(numbered(0, 8)).await;
        source.flush().await;
        source.detach().await;
    };
    let (standby, ()) = tokio::join!(network.attach_with(1, &params), leave);
    let standby = standby.unwrap();
    standby.send(numbered(1, 8)).await;
    assert_gapless(&sinks[0].frames().await.take(2).await, 0..2);
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_or_oversized_message_does_not_corrupt_the_next() {
    let network = feed(2, "").await;
    let (source, sinks) = joined(&network).await;
    let mut inbox = sinks[0].frames().await;
    let mut flags = async |count| -> Vec<u32> {
        let frames = inbox.take(count).await.into_iter();
        frames.map(|frame| frame.flags & !Frame::REPAIRED).collect()
    };
    let part = async |source: &Program| {
        let sent = source.send_with(numbered(0, LARGE), |it| it.more = true);
        code(&sent.await)
    };
    for _ in 0..15 {
        assert_eq!(part(&source).await, None);
    }
    source.send(numbered(0, LARGE)).await;
    assert_eq!(flags(16).await, [&[Frame::MORE; 15][..], &[0]].concat());

    for _ in 0..16 {
        assert_eq!(part(&source).await, None);
    }
    assert_eq!(part(&source).await, Some(Code::TooLarge));
    source.send(numbered(1, 8)).await;
    assert_eq!(flags(17).await[16], Frame::LOST);

    part(&source).await;
    source.detach().await;
    let params = network.params(As::Source);
    let next = eventually("the next source", async || {
        network.attach_with(0, &params).await.ok()
    });
    let next = next.await;
    next.send_with("again", |it| it.again = true).await.unwrap();
    assert_eq!(
        flags(2).await,
        [Frame::MORE, Frame::LOST | Frame::DUPLICATE]
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn reliable_group_delivers_everything_sent_right_after_attaching() {
    let network = Network::start(3, "multi-sender", "[sla]\nreliability = 1.0\n").await;
    let peers = join_all([0, 1, 2, 2].map(|node| network.attach(node, As::Peer))).await;
    let take_part = async |peer: &Program| {
        let mut inbox = peer.frames().await;
        let send = async {
            send_all(peer, 0..100, 1_000).await;
            peer.flush().await;
        };
        tokio::join!(inbox.take(300), send).0
    };
    let received = ends("the group", join_all(peers.iter().map(take_part))).await;
    for (receiver, frames) in peers.iter().zip(received) {
        for sender in &peers {
            let count = if sender.id == receiver.id { 0 } else { 100 };
            assert_gapless(&of_sender(&frames, sender.id), 0..count);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn peer_that_never_reads_sends_on_and_leaves_kept_frames() {
    let tables = "[sla]\nreliability = 1.0\n[delivery]\npatience_ms = 3600000\n";
    let network = Network::start(1, "multi-sender", tables).await;
    let writer = network.attach(0, As::Peer).await;
    send_all(&writer, 0..300, LARGE).await;
    writer.flush().await;
    writer.detach().await;
    let mut params = network.params(As::Peer);
    params.last = Some(1);
    let next = network.attach_with(0, &params).await.unwrap();
    assert_gapless(&next.frames().await.take(1).await, 299..300);
}

#[tokio::test(flavor = "multi_thread")]
async fn sink_without_a_position_gets_the_frames_of_its_absence() {
    let mut network = feed(2, "").await;
    let source = network.attach(0, As::Source).await;
    source.send(numbered(0, 8)).await;
    sleep(Duration::from_secs(1)).await;
    let attached_at = Instant::now();
    let _first = network.attach(1, As::Sink).await;
    network.nodes[1].kill().await;
    send_all(&source, 1..6, 8).await;
    network.nodes[1].start().await;
    // The node needs the spec first, so that the attachment is not delayed.
    network.attach(1, As::Sink).await.detach().await;
    let mut params = network.params(As::Sink);
    params.since_ms = u64::try_from(attached_at.elapsed().as_millis() + 300).ok();
    let sink = network.attach_with(1, &params).await.unwrap();
    assert_gapless(&sink.frames().await.until(5).await, 1..6);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn source_waits_for_a_slow_reader_of_the_rust_client() {
    let network = feed(2, "patience_ms = 1500").await;
    let (source, sinks) = joined(&network).await;
    let mut frames = sinks[0].frames().await;
    let read = async {
        let mut read = Vec::new();
        // Half a window of credit takes longer than the patience.
        for _ in 0..16 {
            read.push(frames.next().await);
            sleep(Duration::from_millis(250)).await;
        }
        read.extend(frames.until(599).await);
        read
    };
    let ((), read) = tokio::join!(send_all(&source, 0..600, LARGE), read);
    assert_gapless(&read, 0..600);
}

#[tokio::test(flavor = "multi_thread")]
async fn returning_receiver_gets_the_frames_of_a_new_source() {
    let network = feed(3, "").await;
    let (source, mut sinks) = joined(&network).await;
    let (sink, mut frames) = (sinks.pop().unwrap(), sinks[0].frames().await);
    source.send(numbered(0, 8)).await;
    let first = sink.frames().await.next().await;
    sink.detach().await;
    source.detach().await;
    let next = network.attach(1, As::Source).await;
    next.send(numbered(1, 8)).await;
    frames.until(1).await;
    // The returning receiver's node must know of the new source.
    let witness = network.attach(2, As::Sink).await;
    next.send(numbered(2, 8)).await;
    witness.frames().await.until(2).await;
    let returned = resume_after(&network, 2, &first).await;
    assert_gapless(&returned.frames().await.until(2).await, 1..3);
}
