//! Measures how many frames a lost packet delays.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use opus_core::NodeId;
use opus_model::Class;
use opus_node::data::Data;
use opus_swarm::{
    Clock,
    frames::{Plane, Wake},
};

use crate::{
    node::{Arrived, Edges, Node, Over, Start},
    time::keep_pace,
    wire::Wire,
};

const DELAY: Duration = Duration::from_millis(20);
/// The path's delay plus half a round trip.
const DEADLINE: Duration = Duration::from_millis(40);
const FRAMES: u64 = 5_000;
/// Send interval. With [`LENGTH`], about 1,300 bytes are in flight. With more, QUIC would hold back
/// all substreams after a loss, since its congestion window can shrink to two packets.
const EVERY: Duration = Duration::from_millis(4);
const LENGTH: usize = 24;

/// A data plane that counts late frames, and can disable parallel streams.
struct Watched {
    data: Arc<Data>,
    clock: Clock,
    striped: bool,
    late: AtomicU64,
}

impl Plane for Watched {
    fn up(&self, peer: NodeId, wake: Wake) {
        self.data.up(peer, wake);
    }

    fn down(&self, peer: NodeId) {
        self.data.down(peer);
    }

    fn received(&self, peer: NodeId, frames: &mut Vec<Bytes>) -> bool {
        for frame in frames.iter().filter(|frame| frame[17] == 0) {
            let took = Arrived::read(self.clock.now(), &frame.slice(60..)).took;
            self.late.fetch_add(u64::from(took > DEADLINE), Relaxed);
        }
        self.data.received(peer, frames)
    }

    fn fill(&self, peer: NodeId, out: &mut BytesMut, budget: usize) -> bool {
        self.data.fill(peer, out, budget)
    }

    fn fill_stripes(&self, peer: NodeId, outs: &mut [BytesMut], budget: usize) -> bool {
        self.striped && self.data.fill_stripes(peer, outs, budget)
    }
}

/// The fractions of frames that arrive late and that miss the sink, at 1 % packet loss.
async fn late(clock: Clock, striped: bool) -> [f64; 2] {
    let start = |index, dial| Start {
        index,
        over: Over::Quic,
        clock,
        dial,
    };
    let watched = |data| {
        Arc::new(Watched {
            data,
            clock,
            striped,
            late: AtomicU64::default(),
        })
    };
    let source = Node::start(start(0, &[]), watched).await;
    let wire = Wire::to(&source.address, DELAY, 0.01, 1).await;
    let dial = [(source.id, wire.address.clone())];
    let mut plane = None;
    let watched = |data| Arc::clone(plane.insert(watched(data)));
    let sink = Node::start(start(1, &dial), watched).await;
    let plane = plane.unwrap();
    source.until_up(sink.id).await;
    sink.until_up(source.id).await;
    source.measured(sink.id, DELAY);
    sink.measured(source.id, DELAY);
    let class = Class::Timed { deadline: DEADLINE };
    source.join_tree(class, source.id, Edges::new(None, &[sink.id]));
    sink.join_tree(class, source.id, Edges::new(Some(source.id), &[]));
    let received = sink.receive();
    // Warm up until all substreams are open.
    for number in 0..500 {
        source.send(number, LENGTH).await;
        tokio::time::sleep(EVERY).await;
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let (before, late_before) = (received.count(), plane.late.load(Relaxed));
    wire.lossy.store(true, Relaxed);
    for number in 0..FRAMES {
        source.send(number, LENGTH).await;
        tokio::time::sleep(EVERY).await;
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let missed = FRAMES - (received.count() - before) as u64;
    let late = plane.late.load(Relaxed) - late_before;
    let lost = wire.lost.load(Relaxed);
    eprintln!("{late} of {FRAMES} frames late, {missed} missed; {lost} packets lost");
    [late, missed].map(|count| count as f64 / FRAMES as f64)
}

#[tokio::test(start_paused = true)]
async fn parallel_streams_cut_late_frames_to_a_quarter() {
    let clock = keep_pace();
    let one = late(clock, false).await;
    let striped = late(clock, true).await;
    for (one, striped) in one.into_iter().zip(striped) {
        assert!(one > 0.05, "packet loss must delay some frames: {one}");
        assert!(striped <= one / 4.0, "{striped} versus {one}");
    }
}
