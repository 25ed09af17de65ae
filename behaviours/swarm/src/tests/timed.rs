//! Frames that may be reordered, on timed streams.
//! `node/tests/channels` covers the real timed streams.

use std::{collections::BTreeSet, sync::atomic::Ordering::Relaxed, time::Duration};

use bytes::{Bytes, BytesMut};

use super::{
    hostile::{Accepts, FRAMES, Hostile},
    lab::{Node, Over},
    plane::TimedPipe,
    toy::{Command, Event},
};
use crate::frames::put_frame;

fn frames(numbers: std::ops::Range<u64>) -> impl Iterator<Item = Bytes> {
    numbers.map(|number| Bytes::from(number.to_le_bytes().repeat(20)))
}

async fn pair_with_timed_streams() -> (Node, Node) {
    let (a, b) = Node::pair(Over::Quic).await;
    let pipe = TimedPipe(tokio::sync::broadcast::Sender::new(8_192));
    for node in [&a, &b] {
        node.plane.state().pipe = Some(pipe.clone());
    }

    a.command(Command::Dial(b.id())).await;
    a.until_event(Event::Connected(b.id())).await;
    // A connection's task can deliver frames before the swarm has reported its channel.
    b.until_event(Event::Connected(a.id())).await;

    // The pipe keeps nothing for a late reader, and `b` starts to read with the first substream.
    a.plane.send(b.id(), frames(0..1));
    b.until_frames(1).await;
    b.plane.state().received.clear();

    (a, b)
}

/// The numbers of the received frames, in arrival order.
fn numbers(node: &Node) -> Vec<u64> {
    let state = node.plane.state();
    let first = |bytes: &Bytes| u64::from_le_bytes(bytes[..8].try_into().unwrap());
    state
        .received
        .iter()
        .map(|(_, bytes)| first(bytes))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_streams_preserve_the_order_of_other_frames() {
    let (a, b) = pair_with_timed_streams().await;
    for turn in 0..100 {
        a.plane
            .send_loose(b.id(), frames(turn * 50..turn * 50 + 50));
        a.plane
            .send(b.id(), frames(10_000 + turn * 50..10_050 + turn * 50));
        b.until_frames(usize::try_from(turn * 100 + 50).unwrap())
            .await;
    }
    b.until_frames(10_000).await;
    let numbers = numbers(&b);
    let (loose, ordered): (Vec<u64>, Vec<u64>) = numbers.iter().partition(|&&n| n < 10_000);
    assert_eq!(ordered, (10_000..15_000).collect::<Vec<u64>>());
    assert_eq!(loose.len(), 5_000);
    assert_eq!(BTreeSet::from_iter(loose), (0..5_000).collect());
    assert!(a.plane.state().batches > 0);
    assert_eq!(a.plane.state().channels, [(b.id(), true)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_streams_drain_while_main_substream_is_blocked() {
    let (a, b) = pair_with_timed_streams().await;
    a.plane.timed_only.store(true, Relaxed);
    // A single wake for many more frames than one fill takes.
    a.plane.send_loose(b.id(), frames(0..500));
    b.until_frames(500).await;
    assert_eq!(BTreeSet::from_iter(numbers(&b)), (0..500).collect());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn over_tcp_all_frames_share_one_substream() {
    let (a, b) = Node::connected_pair(Over::Tcp).await;
    for number in 0..100 {
        a.plane.send_loose(b.id(), frames(number..number + 1));
    }
    b.until_frames(100).await;
    assert_eq!(numbers(&b), (0..100).collect::<Vec<u64>>());
    assert_eq!(a.plane.state().batches, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uses_main_substream_if_peer_lacks_timed_streams() {
    let (node, hostile) = Hostile::and_node_over(Over::Quic, FRAMES, Accepts::AndHolds).await;
    let peer = hostile.swarm.id;
    node.until_event(Event::Connected(peer)).await;
    for number in 0..100 {
        node.plane.send_loose(peer, frames(number..number + 1));
        let sent = usize::try_from(number + 1).unwrap() * 164;
        // The plane does not signal fills, so poll for them.
        let filled = async {
            while node.plane.state().filled < sent {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let waited = tokio::time::timeout(Duration::from_secs(30), filled).await;
        assert!(waited.is_ok(), "frame {number} is not sent");
    }
    assert_eq!(node.plane.state().batches, 0);
    assert_eq!(node.plane.state().channels, [(peer, true)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn channel_survives_closed_timed_stream_but_not_invalid_length() {
    let (a, b) = pair_with_timed_streams().await;
    let pipe = b.plane.state().pipe.clone().unwrap();
    let mut whole = BytesMut::new();
    put_frame(&mut whole, b"whole");
    for count in 1..5 {
        // The stream ends within its second frame.
        pipe.0.send([&whole[..], &whole[..6]].concat()).unwrap();
        b.until_frames(count).await;
    }
    assert_eq!(b.plane.state().channels, [(a.id(), true)]);

    pipe.0.send(vec![0xff; 8]).unwrap();
    let up_down_up = [true, false, true].map(|up| (a.id(), up));
    let broke = async || {
        let is_reported = b.violations().len() == 1;
        is_reported && b.plane.state().channels.starts_with(&up_down_up)
    };
    b.swarm.until("the channel broke", broke).await;
}
