//! Machines over real connections.

use std::time::Duration;

use opus_core::{Lane, Offence, codec};

use super::{
    hostile::{Accepts, FRAMES, Hostile, NEITHER, TOY},
    lab::{IDLE, Node, Over},
    toy::{Command, Event, FATAL, INVALID, message},
};
use crate::Event as SwarmOutput;

async fn send_numbers(from: &Node, to: &Node, numbers: std::ops::Range<u64>) {
    for number in numbers {
        let command = Command::Send(to.id(), message(number), Lane::Control);
        from.command(command).await;
    }
}

async fn exchange(over: Over) {
    let (a, b) = Node::connected_pair(over).await;
    send_numbers(&a, &b, 0..50).await;
    send_numbers(&b, &a, 100..150).await;
    a.until_event(Event::Received(b.id(), 149)).await;
    b.until_event(Event::Received(a.id(), 49)).await;
    assert_eq!(a.received_numbers(), (100..150).collect::<Vec<_>>());
    assert_eq!(b.received_numbers(), (0..50).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn two_nodes_exchange_messages_in_order() {
    exchange(Over::Memory).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_exchange_messages_over_tcp() {
    exchange(Over::Tcp).await;
}

#[tokio::test(start_paused = true)]
async fn a_timer_fires_when_it_is_due() {
    let (a, _b) = Node::pair(Over::Memory).await;
    let before = tokio::time::Instant::now();
    a.command(Command::AlarmIn(Duration::from_secs(3_600)))
        .await;
    a.swarm
        .until("the alarm", async || !a.events().is_empty())
        .await;
    let passed = before.elapsed();
    assert!((3_600..3_601).contains(&passed.as_secs()), "{passed:?}");
    assert!(matches!(
        a.events()[..],
        [SwarmOutput::Machine(Event::Alarm(_))]
    ));
}

#[tokio::test(start_paused = true)]
async fn dial_without_address_fails_and_can_be_repeated() {
    let (a, _b) = Node::pair(Over::Memory).await;
    let unknown = opus_core::NodeId([77; 32]);
    a.command(Command::Dial(unknown)).await;
    a.until_event(Event::DialFailed(unknown)).await;
    a.command(Command::Dial(unknown)).await;
    a.until_events(Event::DialFailed(unknown), 2).await;
}

#[tokio::test(start_paused = true)]
async fn dial_to_connected_peer_succeeds_immediately() {
    let (a, b) = Node::connected_pair(Over::Memory).await;
    b.command(Command::Dial(a.id())).await;
    b.until_events(Event::Connected(a.id()), 2).await;
    assert_eq!(b.swarm.connections().await, 1);
}

#[tokio::test(start_paused = true)]
async fn reports_disconnection_at_both_ends_and_reconnects() {
    let (a, b) = Node::connected_pair(Over::Memory).await;
    send_numbers(&a, &b, 0..1).await;
    b.until_event(Event::Received(a.id(), 0)).await;
    b.swarm.disconnect(a.id()).await;
    a.until_event(Event::Disconnected(b.id())).await;
    b.until_event(Event::Disconnected(a.id())).await;
    a.command(Command::Send(b.id(), message(1), Lane::Bulk))
        .await;
    assert_eq!(a.stats().await.unsendable, 1, "not connected: dropped");
    a.command(Command::Dial(b.id())).await;
    b.until_events(Event::Connected(a.id()), 2).await;
    send_numbers(&a, &b, 2..3).await;
    b.until_event(Event::Received(a.id(), 2)).await;
    assert_eq!(b.received_numbers(), [0, 2]);
}

#[tokio::test(start_paused = true)]
async fn panic_of_a_handler_closes_its_connection() {
    let (a, b) = Node::connected_pair(Over::Memory).await;
    send_numbers(&b, &a, FATAL..INVALID).await;
    tokio::time::sleep(IDLE / 10).await;
    assert_eq!(a.count(&Event::Disconnected(b.id())), 1);
    assert_eq!(a.swarm.connections().await, 0);
    assert!(!a.plane.is_up(b.id()));
}

#[tokio::test(start_paused = true)]
async fn dial_keeps_the_connection_open_until_release() {
    let (a, b) = Node::connected_pair(Over::Memory).await;
    tokio::time::sleep(IDLE * 20).await;
    assert_eq!(b.count(&Event::Disconnected(a.id())), 0);
    assert_eq!(a.swarm.connections().await, 1, "idle, but wanted");
    a.command(Command::Release(b.id())).await;
    a.until_event(Event::Disconnected(b.id())).await;
    b.until_event(Event::Disconnected(a.id())).await;
}

#[tokio::test(start_paused = true)]
async fn unwanted_connection_closes_when_idle() {
    let (a, b) = Node::pair(Over::Memory).await;
    a.swarm.dial(b.swarm.address.clone()).await;
    a.until_event(Event::Connected(b.id())).await;
    b.until_event(Event::Connected(a.id())).await;
    send_numbers(&a, &b, 0..1).await;
    send_numbers(&b, &a, 1..2).await;
    a.until_event(Event::Disconnected(b.id())).await;
    b.until_event(Event::Disconnected(a.id())).await;
    assert_eq!(
        (a.received_numbers(), b.received_numbers()),
        (vec![1], vec![0])
    );
}

#[tokio::test(start_paused = true)]
async fn simultaneous_dials_converge_on_one_connection() {
    let (a, b) = Node::doubly_connected_pair().await;
    a.command(Command::Dial(b.id())).await;
    b.command(Command::Dial(a.id())).await;
    send_numbers(&a, &b, 0..20).await;
    send_numbers(&b, &a, 20..40).await;
    a.swarm.until_connections(1).await;
    send_numbers(&a, &b, 40..60).await;
    b.until_event(Event::Received(a.id(), 59)).await;
    assert_eq!(
        b.received_numbers(),
        (0..20).chain(40..60).collect::<Vec<_>>()
    );
    assert_eq!(a.received_numbers(), (20..40).collect::<Vec<_>>());
    for (node, other) in [(&a, &b), (&b, &a)] {
        assert_eq!(node.count(&Event::Disconnected(other.id())), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn failover_to_second_connection_is_transparent() {
    let (a, b) = Node::doubly_connected_pair().await;
    a.command(Command::Dial(b.id())).await;
    send_numbers(&a, &b, 0..1).await;
    b.until_event(Event::Received(a.id(), 0)).await;
    let used = a.used_connection(b.id()).await;
    assert!(
        a.swarm
            .with(move |swarm| swarm.close_connection(used))
            .await
    );
    a.swarm.until_connections(1).await;
    send_numbers(&a, &b, 1..2).await;
    b.until_event(Event::Received(a.id(), 1)).await;
    assert_eq!(a.count(&Event::Disconnected(b.id())), 0);
}

#[tokio::test(start_paused = true)]
async fn peer_without_the_protocol_counts_as_disconnected() {
    let (node, hostile) = Hostile::and_node(NEITHER, Accepts::AndHolds).await;
    let peer = hostile.swarm.id;
    node.until_event(Event::Connected(peer)).await;
    node.command(Command::Send(peer, message(1), Lane::Control))
        .await;
    node.until_event(Event::Disconnected(peer)).await;
    node.command(Command::Dial(peer)).await;
    node.until_event(Event::DialFailed(peer)).await;
}

#[tokio::test(start_paused = true)]
async fn disconnects_after_five_failed_reopenings() {
    let (node, hostile) = Hostile::and_node(TOY, Accepts::AndDrops).await;
    let peer = hostile.swarm.id;
    node.until_event(Event::Connected(peer)).await;
    for number in 0..1_000 {
        node.command(Command::Send(peer, message(number), Lane::Control))
            .await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(node.count(&Event::Disconnected(peer)), 1);
    assert_eq!(node.stats().await.broken, 6);
}

pub(crate) fn framed(body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).unwrap();
    [&length.to_be_bytes(), body].concat()
}

/// Invalid byte sequences for the test protocol.
fn malformed() -> Vec<Vec<u8>> {
    let mut trailing = codec::encode(&message(1));
    trailing.push(0);
    vec![
        vec![0xff; 10_000],
        u32::MAX.to_be_bytes().to_vec(),
        framed(&trailing),
        framed(&codec::encode(&message(INVALID))),
        framed(&[]),
        framed(&[0x9f; 8_000]),
    ]
}

#[tokio::test(start_paused = true)]
async fn bans_peer_after_four_malformed_substreams() {
    for (index, bytes) in malformed().into_iter().enumerate() {
        let (node, mut hostile) = Hostile::and_node(NEITHER, Accepts::AndHolds).await;
        let peer = hostile.swarm.id;
        let mut streams = Vec::new();
        for count in 1..=4_usize {
            streams.push(hostile.write(&node, TOY, &bytes).await);
            let what = format!("penalty {count} for bytes {index}");
            node.swarm
                .until(&what, async || penalties(&node).len() >= count)
                .await;
        }
        node.until_event(Event::Disconnected(peer)).await;
        let scores = penalties(&node);
        let expected = [25, 50, 75, 100].map(|score| (Offence::Malformed, score, score == 100));
        assert_eq!(scores, expected);
        assert_eq!(node.stats().await.malformed, 4);
        assert_eq!(node.received_numbers(), [0; 0]);
        hostile.swarm.until_connections(0).await;
        hostile.swarm.dial(node.swarm.address.clone()).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(hostile.swarm.connections().await, 0, "it is refused");
        assert_eq!(node.count(&Event::Connected(peer)), 1);
    }
}

/// Each penalty as offence, score and whether it led to a ban.
fn penalties(node: &Node) -> Vec<(Offence, u32, bool)> {
    let penalty = |event| match event {
        SwarmOutput::Penalised {
            offence,
            score,
            ban,
            ..
        } => Some((offence, score, ban)),
        SwarmOutput::Machine(_) | SwarmOutput::Datagram { .. } => None,
    };
    node.events().into_iter().filter_map(penalty).collect()
}

#[tokio::test(start_paused = true)]
async fn ban_expires() {
    let (node, hostile) = Hostile::and_node(NEITHER, Accepts::AndHolds).await;
    let peer = hostile.swarm.id;
    node.until_event(Event::Connected(peer)).await;
    for _ in 0..2 {
        node.command(Command::Penalise(peer, Offence::Forged)).await;
    }
    node.until_event(Event::Disconnected(peer)).await;
    tokio::time::sleep(Duration::from_secs(301)).await;
    hostile.connect(&node).await;
    node.until_events(Event::Connected(peer), 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_thousand_substreams_are_a_flood() {
    let (node, hostile) = Hostile::and_node(NEITHER, Accepts::AndHolds).await;
    hostile.request(&node, TOY, 1_000).await;
    node.until_event(Event::Disconnected(hostile.swarm.id))
        .await;
    assert!(node.stats().await.refused > 0);
    let last = penalties(&node).pop().unwrap();
    assert_eq!(last, (Offence::Flood, 100, true));
}

#[tokio::test(start_paused = true)]
async fn a_second_substream_replaces_the_first() {
    let (node, mut hostile) = Hostile::and_node(NEITHER, Accepts::AndHolds).await;
    let bytes = framed(&codec::encode(&message(5)));
    let (half, rest) = bytes.split_at(bytes.len() / 2);
    let _first = hostile.write(&node, TOY, half).await;
    let _second = hostile.write(&node, TOY, &bytes).await;
    node.until_event(Event::Received(hostile.swarm.id, 5)).await;
    let mut third = hostile.write(&node, TOY, half).await;
    futures::AsyncWriteExt::write_all(&mut third, rest)
        .await
        .unwrap();
    node.until_events(Event::Received(hostile.swarm.id, 5), 2)
        .await;
}

#[tokio::test(start_paused = true)]
async fn drops_oldest_messages_for_a_stalled_reader() {
    let (node, hostile) = Hostile::and_node(TOY, Accepts::AndHolds).await;
    let peer = hostile.swarm.id;
    node.until_event(Event::Connected(peer)).await;
    let large = super::toy::Message {
        number: 1,
        text: "x".repeat(8_000),
    };
    for _ in 0..2_000 {
        let command = Command::Send(peer, large.clone(), Lane::Bulk);
        node.command(command).await;
    }
    let stats = node.stats().await;
    let waiting = 2_000 - stats.sent - stats.dropped;
    assert!(
        waiting <= 256 * 1_024 / 8_000,
        "{waiting} wait in a lane of 256 KiB"
    );
    // The muxer's window is 256 KiB; a batch and a message more were taken.
    assert!(stats.sent < 60, "{} were taken", stats.sent);
    assert_eq!(node.count(&Event::Disconnected(peer)), 0);
}

#[tokio::test(start_paused = true)]
async fn does_not_send_oversized_message() {
    let (a, b) = Node::connected_pair(Over::Memory).await;
    let large = super::toy::Message {
        number: 1,
        text: "x".repeat(9_000),
    };
    a.command(Command::Send(b.id(), large, Lane::Bulk)).await;
    send_numbers(&a, &b, 2..3).await;
    b.until_event(Event::Received(a.id(), 2)).await;
    assert_eq!(a.stats().await.unsendable, 1);
    assert_eq!(b.received_numbers(), [2]);
}

#[tokio::test(start_paused = true)]
async fn invalid_frames_do_not_affect_messages() {
    let (node, mut hostile) = Hostile::and_node(FRAMES, Accepts::AndHolds).await;
    let _bad = hostile.write(&node, FRAMES, &[0xff; 100]).await;
    let bytes = framed(&codec::encode(&message(5)));
    let _good = hostile.write(&node, TOY, &bytes).await;
    node.until_event(Event::Received(hostile.swarm.id, 5)).await;
}
