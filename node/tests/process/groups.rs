//! Groups: several programs at a node, the member list, direct messages, and crashes of nodes.

pub(crate) mod fixture;
mod sealed;

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use opus_core::NodeId;
use opus_ipc::message::{As, Code, Frame};
use rustix::process::Signal;
use tokio::time::{Instant, interval};

use self::fixture::{Inbox, Network, Program, assert_gapless, code, number, numbered, of_sender};
use super::bench::COMPLETE;

/// A timed group whose deadline no loaded machine misses.
const GAME: &str = "[sla]\ndeadline_ms = 10000\n";

/// Attaches a peer at each of `nodes`, and waits until all list each other.
async fn peers(network: &Network, nodes: &[usize]) -> Vec<Program> {
    let mut peers = Vec::new();
    for (index, &node) in nodes.iter().enumerate() {
        let mut params = network.params(As::Peer);
        params.name = Some(format!("player {index}"));
        peers.push(network.attach_with(node, &params).await.unwrap());
    }
    for peer in &peers {
        peer.members(|it| it.senders.len() == nodes.len()).await;
    }
    peers
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_lists_all_programs_and_their_departure() {
    let network = Network::start(3, "multi-sender", GAME).await;
    let mut peers = peers(&network, &[0, 1, 1]).await;
    let sink = network.attach(2, As::Sink).await;
    assert_eq!(peers[1].id, network.connect(1).await.welcome().id);
    for watcher in peers.iter().chain([&sink]) {
        let complete = |it: &fixture::Members| it.senders.len() == 3 && it.sink_count == Some(1);
        let members = watcher.members(complete).await;
        for (index, peer) in peers.iter().enumerate() {
            let member = &members.senders[&peer.id];
            assert_eq!(member.name, Some(format!("player {index}")));
            assert_eq!(member.role, As::Peer);
        }
    }
    peers[0].members(|it| it.sinks.contains_key(&sink.id)).await;

    let leaver = peers.remove(1);
    let id = leaver.id;
    let is_gone = |it: &fixture::Members| it.senders.len() == 2 && !it.senders.contains_key(&id);
    tokio::join!(sink.members(is_gone), leaver.detach());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn each_program_has_a_gapless_sequence_from_its_first_frame() {
    for tables in [GAME, COMPLETE] {
        let network = Network::start(3, "multi-sender", tables).await;
        let listeners = peers(&network, &[0, 1]).await;
        let mut senders = Vec::new();
        for node in [2, 2, 1, 0] {
            let sender = network.attach(node, As::Peer).await;
            let first = sender.send(numbered(0, 8)).await.seq;
            for (seq, accepted) in [(first + 2, 0), (first + 1, 1)] {
                let sent = sender.send_with(numbered(1, 8), |it| it.seq = Some(seq));
                let sent = sent.await.unwrap();
                assert_eq!((sent.seq, sent.n), (first + 1, accepted));
            }
            senders.push((sender, first));
        }
        for listener in &listeners {
            let frames = listener.frames().await.take(8).await;
            for (sender, first) in &senders {
                let frames = of_sender(&frames, sender.id);
                assert_gapless(&frames, 0..2);
                assert_eq!([frames[0].seq, frames[1].seq], [*first, first + 1]);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sender_beyond_64_is_refused_until_one_leaves() {
    let network = Network::start(2, "multi-sender", GAME).await;
    let mut peers = vec![network.attach(0, As::Peer).await];
    peers.extend(join_all((1..64).map(|at| network.attach(at % 2, As::Peer))).await);
    // Both nodes may begin as roots. The limit covers both once they share one sender list.
    for peer in &peers[..2] {
        peer.members(|it| it.senders.len() == 64).await;
    }
    let params = network.params(As::Peer);
    for node in [0, 1] {
        let refused = network.attach_with(node, &params).await;
        assert_eq!(code(&refused), Some(Code::Quota));
    }
    peers.pop().unwrap().detach().await;
    peers[1].members(|it| it.senders.len() == 63).await;
    network.attach(1, As::Peer).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn direct_messages_reach_only_their_member_in_order() {
    let tables = format!("{COMPLETE}[delivery]\nstall_ms = 2000\n");
    let network = Network::start(3, "multi-sender", &tables).await;
    let peers = peers(&network, &[1, 1, 2, 2, 0]).await;
    let sender = &peers[0];
    let before = sender.send(numbered(100, 8)).await.seq;
    for at in 0..50 {
        for recipient in &peers[1..3] {
            let sent = sender.send_to(recipient.id, numbered(at, 8)).await;
            assert_eq!(sent.unwrap().n, 1);
        }
    }
    sender.flush().await;
    assert_eq!(sender.send(numbered(101, 8)).await.seq, before + 1);
    for (index, peer) in peers.iter().enumerate().skip(1) {
        let frames = peer.frames().await.until(101).await.into_iter();
        let (direct, group): (Vec<_>, Vec<_>) =
            frames.partition(|it| it.flags & Frame::DIRECT != 0);
        assert_gapless(&group, 100..102);
        let count = if (1..3).contains(&index) { 50 } else { 0 };
        assert_gapless(&of_sender(&direct, sender.id), 0..count);
        assert!(direct.windows(2).all(|pair| pair[1].seq == pair[0].seq + 1));
    }
    let unknown = sender.send_to(NodeId([7; 32]), numbered(0, 8)).await;
    assert_eq!(code(&unknown), Some(Code::NotFound));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn stalled_member_stops_only_its_own_direct_messages() {
    let tables = format!("{COMPLETE}[delivery]\npatience_ms = 1000\n");
    let network = Network::start(2, "multi-sender", &tables).await;
    let peers = peers(&network, &[0, 1, 1]).await;
    let [sender, stalled, other] = &peers[..] else {
        unreachable!()
    };
    let mut accepted = 0;
    let refusal = loop {
        let sent = sender.send_to(stalled.id, numbered(accepted, 60_000)).await;
        if sent.is_err() {
            break code(&sent);
        }
        accepted += 1;
        assert!(accepted < 200, "the buffers are unbounded");
    };
    assert_eq!(refusal, Some(Code::Busy));
    sender.send_to(other.id, numbered(7, 8)).await.unwrap();
    assert_eq!(number(&other.frames().await.next().await), 7);
    let frames = stalled.frames().await.until(accepted - 1).await;
    assert_gapless(&frames, 0..accepted);
}

/// Ticks of a player before and after the crash, at 20 Hz.
const TICKS: [u64; 2] = [60, 60];

/// Receives until each of `senders` has sent its last tick. Returns the longest silence of one of
/// them after the first frame.
async fn listen(mut inbox: Inbox, senders: &[NodeId]) -> Duration {
    let end = TICKS[0] + TICKS[1];
    let mut heard: BTreeMap<NodeId, (u64, Instant)> = BTreeMap::new();
    let mut silence = Duration::ZERO;
    while senders
        .iter()
        .any(|id| heard.get(id).is_none_or(|it| it.0 < end))
    {
        let (frame, now) = (inbox.next().await, Instant::now());
        if senders.contains(&frame.src) {
            let (next, at) = heard.get(&frame.src).copied().unwrap_or((0, now));
            assert_eq!(number(&frame), next, "a frame was missed");
            silence = silence.max(now - at);
            heard.insert(frame.src, (next + 1, now));
        }
    }
    silence
}

async fn play(player: &Program, ticks: std::ops::Range<u64>) {
    let mut clock = interval(Duration::from_millis(50));
    for tick in ticks {
        clock.tick().await;
        player.send(numbered(tick, 100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn players_miss_nothing_when_the_root_and_another_node_crash() {
    let network = Network::start(5, "multi-sender", GAME).await;
    let players = peers(&network, &[0, 0, 1, 1, 2, 2, 3, 3, 4, 4]).await;
    let busiest = network.busiest_member().await;
    let (doomed, survivors): (Vec<_>, Vec<_>) =
        (0..players.len()).partition(|at| [0, busiest].contains(&(at / 2)));
    let [doomed, survivors] =
        [doomed, survivors].map(|group| group.iter().map(|&at| &players[at]).collect::<Vec<_>>());
    let ids: Vec<NodeId> = survivors.iter().map(|player| player.id).collect();
    let inboxes = join_all(survivors.iter().map(|player| player.frames())).await;
    let crash = async {
        join_all(doomed.iter().map(|player| play(player, 0..TICKS[0]))).await;
        for node in [0, busiest] {
            network.nodes[node].signal(Signal::KILL);
        }
    };
    let (silences, (), _) = tokio::join!(
        join_all(inboxes.into_iter().map(|inbox| listen(inbox, &ids))),
        crash,
        join_all(survivors.iter().map(|it| play(it, 0..TICKS[0] + TICKS[1]))),
    );
    let longest = silences.into_iter().max().unwrap();
    println!("longest silence during the crash of two nodes: {longest:?}");
}
