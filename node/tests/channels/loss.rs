//! Measures how many timed frames a lost packet delays, with one substream and with the parallel
//! streams of QUIC.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use libp2p::{Multiaddr, Stream, multiaddr::Protocol};
use opus_core::NodeId;
use opus_model::Class;
use opus_swarm::{
    Clock,
    frames::{Plane, TimedBatch, TimedTransport, Wake},
};
use opus_transport::data::Data;
use tokio::time::{interval, sleep};

use crate::{
    node::{Arrived, Link, Node, Over, Received, on_loopback},
    stream_wire,
    wire::Wire,
};

pub(crate) const DELAY: Duration = Duration::from_millis(20);
pub(crate) const DROP_RATE: f64 = 0.01;
/// The path's delay plus half a round trip.
const DEADLINE: Duration = Duration::from_millis(40);
const FRAMES: u64 = 5_000;

/// The rates of docs/reference/performance.md: the interval in milliseconds, and the payload in
/// bytes.
const RATES: [(u64, usize); 5] = [(5, 100), (4, 24), (3, 24), (2, 24), (2, 100)];

/// The remedies that a link may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remedies {
    None,
    ParallelStreams,
}

/// A data plane that notes the punctual frames, and can withhold remedies.
struct Watched {
    data: Arc<Data>,
    clock: Clock,
    remedies: Remedies,
    punctual: Mutex<BTreeSet<u64>>,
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
            let frame = Arrived::read(self.clock.now(), &frame.slice(60..));
            if frame.took <= DEADLINE {
                self.punctual.lock().unwrap().insert(frame.number);
            }
        }
        self.data.received(peer, frames)
    }

    fn fill(&self, peer: NodeId, out: &mut BytesMut, budget: usize) -> bool {
        self.data.fill(peer, out, budget)
    }

    fn timed_transport(&self, stream: &mut Stream) -> Option<Box<dyn TimedTransport>> {
        if self.remedies == Remedies::None {
            return None;
        }

        self.data.timed_transport(stream)
    }

    fn fill_timed(&self, peer: NodeId, out: &mut VecDeque<TimedBatch>, budget: usize) -> bool {
        self.data.fill_timed(peer, out, budget)
    }
}

/// A source and a sink of a timed flow, with a wire between them.
struct Pair {
    source: Node,
    sink: Arc<Watched>,
    received: Received,
    wire: Wire,
    sent: u64,
}

/// Frame counts of one [`Pair::send`].
#[derive(Clone, Copy, Debug)]
struct Fate {
    late: u64,
    /// Frames that the sink's program did not get.
    missed: u64,
}

impl Pair {
    async fn start(link: Link, remedies: Remedies, wire: impl AsyncFn(&Multiaddr) -> Wire) -> Self {
        let start = async |index, dial: &[(NodeId, Multiaddr)]| {
            let mut plane = None;
            let watched = |data| {
                Arc::clone(plane.insert(Arc::new(Watched {
                    data,
                    clock: link.clock,
                    remedies,
                    punctual: Mutex::default(),
                })))
            };
            let node = Node::start(link, index, dial, watched).await;
            (node, plane.unwrap())
        };
        let listener = start(0, &[]).await;
        let wire = wire(&listener.0.address).await;
        wire.lossy.store(false, Relaxed);
        let dialler = start(1, &[(listener.0.id, wire.address.clone())]).await;
        let ((source, _), (sink, plane)) = if link.source_dials {
            (dialler, listener)
        } else {
            (listener, dialler)
        };
        source.until_up(sink.id).await;
        sink.until_up(source.id).await;
        source.measured(sink.id, DELAY);
        sink.measured(source.id, DELAY);
        let class = Class::Timed { deadline: DEADLINE };
        source.join_tree(class, source.id, None, &[sink.id]);
        sink.join_tree(class, source.id, Some(source.id), &[]);
        Self {
            source,
            sink: plane,
            received: sink.receive(),
            wire,
            sent: 0,
        }
    }

    /// Sends `frames` at `rate`, and waits for the last ones.
    async fn send(&mut self, frames: u64, (every_ms, length): (u64, usize)) -> Fate {
        let (first, received) = (self.sent, self.received.count());
        let mut tick = interval(Duration::from_millis(every_ms));
        self.sent += frames;
        for number in first..self.sent {
            tick.tick().await;
            self.source.send(number, length).await;
        }
        sleep(Duration::from_secs(1)).await;
        Fate {
            late: frames - self.sink.punctual.lock().unwrap().range(first..).count() as u64,
            missed: frames - (self.received.count() - received) as u64,
        }
    }
}

async fn measure(
    link: Link,
    remedies: Remedies,
    rate: (u64, usize),
    wire: &impl AsyncFn(&Multiaddr) -> Wire,
) -> Fate {
    let mut pair = Pair::start(link, remedies, wire).await;
    // Warm up until all substreams are open.
    pair.send(500, rate).await;

    // Let the congestion window adapt to the losses.
    pair.wire.lossy.store(true, Relaxed);
    pair.send(1_500, rate).await;

    pair.send(FRAMES, rate).await
}

/// TCP has no remedy. A loss delays the frames of about a round trip, and no others.
pub(crate) async fn assert_tcp_recovers(link: Link, wire: &impl AsyncFn(&Multiaddr) -> Wire) {
    for rate @ (every_ms, length) in RATES {
        let late = measure(link, Remedies::None, rate, wire).await.late as f64 / FRAMES as f64;
        eprintln!(
            "Tcp, {} frames/s of {length} B: {:.1} % late",
            1_000 / every_ms,
            100.0 * late
        );

        let frames_per_stall = (3 * DELAY).div_duration_f64(Duration::from_millis(every_ms));
        assert!((DROP_RATE..DROP_RATE * frames_per_stall).contains(&late));
    }
}

/// Returns the late or missed frames with `remedies`, divided by those on one substream, whichever
/// ratio is worse.
async fn compare(
    link: Link,
    remedies: Remedies,
    rate: (u64, usize),
    wire: &impl AsyncFn(&Multiaddr) -> Wire,
) -> f64 {
    let one = measure(link, Remedies::None, rate, wire).await;
    let remedy = measure(link, remedies, rate, wire).await;

    let percent = |count| count as f64 * 100.0 / FRAMES as f64;
    eprintln!(
        "{:?}, {} frames/s of {} B: {:.1} % late on one substream, {:.1} % with {remedies:?}; \
         missed {:.1} and {:.1} %",
        link.over,
        1_000 / rate.0,
        rate.1,
        percent(one.late),
        percent(remedy.late),
        percent(one.missed),
        percent(remedy.missed),
    );
    // A loss delays the frames of the next 25 ms or so, which are fewer at the lowest rate.
    let late_min = if rate == RATES[0] { 4.0 } else { 5.0 };
    assert!(percent(one.late) > late_min, "losses must delay frames");
    (remedy.late as f64 / one.late as f64).max(remedy.missed as f64 / one.missed as f64)
}

/// A lossy wire for the transport of `listener`.
async fn lossy_wire(listener: &Multiaddr) -> Wire {
    if listener.iter().any(|part| part == Protocol::QuicV1) {
        Wire::to(listener, DELAY, DROP_RATE, 1).await
    } else {
        stream_wire::to(listener, DELAY, DROP_RATE, 1).await
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn late_frames_fall_to_a_quarter_over_quic() {
    let mut link = on_loopback(Over::Quic);
    for rate in RATES {
        link.source_dials = !link.source_dials;
        assert!(compare(link, Remedies::ParallelStreams, rate, &lossy_wire).await <= 0.25);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn late_frames_are_bounded_over_tcp() {
    assert_tcp_recovers(on_loopback(Over::Tcp), &lossy_wire).await;
}
