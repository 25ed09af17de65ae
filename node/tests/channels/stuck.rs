//! A peer that stops reading: the others get their frames as before, and the node holds no more
//! than its bounds.

use std::time::Duration;

use opus_model::Class;

use crate::{
    node::{Arrived, Edges, Node, Over, Received, Start},
    time::{STEP, keep_pace},
};

const EVERY: Duration = Duration::from_millis(2);
/// 8 MB a second: what transports take for a peer that does not read, 15 MB over QUIC, is full
/// after two seconds.
const LENGTH: usize = 16 << 10;
/// Long enough that nothing is dropped on the way to those that read.
const DEADLINE: Duration = Duration::from_millis(500);

struct Star {
    source: Node,
    /// One that reads, and one that will not.
    children: [Node; 2],
    received: Received,
    sent: u64,
}

impl Star {
    async fn start(over: Over) -> Self {
        let clock = keep_pace();
        let start = |index, dial| Start {
            index,
            over,
            clock,
            dial,
        };
        let source = Node::start(start(0, &[]), |data| data).await;
        let dial = [(source.id, source.address.clone())];
        let children = [
            Node::start(start(1, &dial), |data| data).await,
            Node::start(start(2, &dial), |data| data).await,
        ];
        let class = Class::Timed { deadline: DEADLINE };
        let ids = [children[0].id, children[1].id];
        for child in &children {
            source.until_up(child.id).await;
            child.place(class, source.id, Edges::new(Some(source.id), &[]));
        }
        source.place(class, source.id, Edges::new(None, &ids));
        let received = children[0].receive();
        children[1].receive();
        Self {
            source,
            children,
            received,
            sent: 0,
        }
    }

    /// Sends for `seconds`; gives the 99th percentile of what the frames took to the first child.
    async fn run(&mut self, seconds: u64) -> Duration {
        self.received.0.lock().unwrap().clear();
        let frames = seconds * 500;
        for _ in 0..frames {
            self.source.send(self.sent, LENGTH).await;
            self.sent += 1;
            tokio::time::sleep(EVERY).await;
        }
        let mut took: Vec<Duration> = {
            let received = self.received.0.lock().unwrap();
            received.iter().map(|Arrived { took, .. }| *took).collect()
        };
        took.sort();
        let p99 = took[took.len() * 99 / 100];
        eprintln!("{} of {frames} frames, p99 {p99:?}", took.len());
        p99
    }
}

fn others_do_not_notice(over: Over) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap();
    let (mut star, before) = runtime.block_on(async {
        let mut star = Star::start(over).await;
        star.run(1).await;
        let before = star.run(1).await;
        star.children[1].freeze.notify_one();
        star.run(4).await;
        (star, before)
    });
    let mut after = Duration::ZERO;
    let memory = allocation_counter::measure(|| after = runtime.block_on(star.run(2)));
    // Less than a step of the clock is not seen.
    assert!(after <= 2 * before.max(STEP), "{after:?} after {before:?}");
    // 16 MB were sent meanwhile.
    assert!(memory.bytes_current < 1 << 20, "{memory:?}");
    let (frames, bytes) = star
        .source
        .data
        .inspect(|core| core.queued(star.children[1].id));
    assert!(frames > 0, "it is stuck");
    eprintln!(
        "{frames} frames, {bytes} bytes wait; {} more than before",
        memory.bytes_current
    );
}

#[test]
fn a_peer_that_stops_reading_over_tcp_delays_and_costs_nobody_else() {
    others_do_not_notice(Over::Tcp);
}

#[test]
fn a_peer_that_stops_reading_over_quic_delays_and_costs_nobody_else() {
    others_do_not_notice(Over::Quic);
}
