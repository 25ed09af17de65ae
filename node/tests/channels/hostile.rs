//! Replayed frames, modified frames and frames from non-members are dropped, while genuine frames
//! are delivered.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use libp2p::Stream;
use opus_core::NodeId;
use opus_model::Class;
use opus_relay::Forward;
use opus_swarm::frames::{Plane, TimedBatch, TimedTransport, Wake};
use opus_transport::data::Data;

use crate::{
    node::{Node, Over, on_loopback},
    time::until,
};

/// Data frames that passed the relay, with their length prefixes.
type Seen = Arc<Mutex<Vec<Bytes>>>;

/// A relay that surrounds each data frame with two forged frames and a replayed one.
struct TamperingRelay {
    data: Arc<Data>,
    seen: Seen,
}

impl TamperingRelay {
    fn tamper(&self, out: &mut BytesMut) {
        let mut rest = std::mem::take(out).freeze();
        let mut seen = self.seen.lock().unwrap();
        while !rest.is_empty() {
            let length = u32::from_le_bytes(rest[..4].try_into().unwrap()) as usize;
            let frame = rest.split_to(4 + length);
            let is_data = frame[21] == 0;
            if is_data {
                // Corrupt the payload in one copy, and the sequence number in the other.
                for at in [frame.len() - 1, 33] {
                    let mut forged = BytesMut::from(&frame[..]);
                    forged[at] ^= 1;
                    out.extend_from_slice(&forged);
                }
            }
            out.extend_from_slice(&frame);
            if is_data {
                let old = &seen[..];
                out.extend_from_slice(old.get(old.len() / 2).unwrap_or(&frame));
                seen.push(frame);
            }
        }
    }
}

impl Plane for TamperingRelay {
    fn up(&self, peer: NodeId, wake: Wake) {
        self.data.up(peer, wake);
    }

    fn down(&self, peer: NodeId) {
        self.data.down(peer);
    }

    fn received(&self, peer: NodeId, frames: &mut Vec<Bytes>) -> bool {
        self.data.received(peer, frames)
    }

    fn fill(&self, peer: NodeId, out: &mut BytesMut, budget: usize) -> bool {
        let more = self.data.fill(peer, out, budget);
        self.tamper(out);
        more
    }

    fn timed_transport(&self, stream: &mut Stream) -> Option<Box<dyn TimedTransport>> {
        self.data.timed_transport(stream)
    }

    fn fill_timed(&self, peer: NodeId, out: &mut VecDeque<TimedBatch>, budget: usize) -> bool {
        let more = self.data.fill_timed(peer, out, budget);
        for batch in out {
            let mut bytes = BytesMut::from(&batch.bytes[..]);
            self.tamper(&mut bytes);
            batch.bytes = bytes.freeze();
        }
        more
    }
}

/// A non-member that keeps replaying the relay's frames.
struct Replayer {
    seen: Seen,
    wakes: Mutex<Vec<Wake>>,
    replayed: Mutex<usize>,
}

impl Plane for Replayer {
    fn up(&self, _: NodeId, wake: Wake) {
        self.wakes.lock().unwrap().push(wake);
    }

    fn down(&self, _: NodeId) {}

    fn received(&self, _: NodeId, _: &mut Vec<Bytes>) -> bool {
        true
    }

    fn fill(&self, _: NodeId, out: &mut BytesMut, _: usize) -> bool {
        let seen = self.seen.lock().unwrap();
        for frame in seen.iter().rev().take(20) {
            out.extend_from_slice(frame);
            *self.replayed.lock().unwrap() += 1;
        }
        false
    }
}

async fn assert_only_genuine_frames_arrive(over: Over, class: Class) {
    const FRAMES: usize = 1_000;
    let link = on_loopback(over);
    let seen = Seen::default();
    let source = Node::start(link, 0, &[], |data| data).await;
    let sink = Node::start(link, 1, &[], |data| data).await;
    let dial = [&source, &sink].map(|node| (node.id, node.address.clone()));
    let tampering = |data| {
        let seen = Arc::clone(&seen);
        Arc::new(TamperingRelay { data, seen })
    };
    let relay = Node::start(link, 2, &dial, tampering).await;
    let replayer = Arc::new(Replayer {
        seen: Arc::clone(&seen),
        wakes: Mutex::default(),
        replayed: Mutex::default(),
    });
    let other = Node::start(link, 3, &dial[1..], |_| Arc::clone(&replayer)).await;
    for node in [&source, &sink] {
        node.until_up(relay.id).await;
    }
    sink.until_up(other.id).await;
    source.join_tree(class, source.id, None, &[relay.id]);
    relay.join_tree(class, source.id, Some(source.id), &[sink.id]);
    sink.join_tree(class, source.id, Some(relay.id), &[]);
    let received = sink.receive();
    tokio::time::sleep(Duration::from_secs(1)).await;
    for number in 0..FRAMES {
        source.send(number as u64, 100 + number % 1_000).await;
        if number % 10 == 0 {
            let wakes = replayer.wakes.lock().unwrap();
            wakes.iter().for_each(Wake::wake);
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    until("all frames arrive", || received.count() >= FRAMES).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    let numbers: Vec<u64> = {
        let received = received.0.lock().unwrap();
        received.iter().map(|frame| frame.number).collect()
    };
    let sent: Vec<u64> = (0..FRAMES as u64).collect();
    assert_eq!(numbers, sent, "exactly once and in order");
    let stats = sink.data.inspect(Forward::flows)[0].1.clone();
    assert!(stats.forged >= FRAMES as u64 && stats.duplicates >= FRAMES as u64 / 2);
    assert!(*replayer.replayed.lock().unwrap() >= FRAMES);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn forged_old_and_foreign_frames_are_not_delivered() {
    let deadline = Duration::from_secs(2);
    for over in [Over::Tcp, Over::Quic] {
        assert_only_genuine_frames_arrive(over, Class::Timed { deadline }).await;
        assert_only_genuine_frames_arrive(over, Class::Complete).await;
    }
}
