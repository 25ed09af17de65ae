//! A peer that stops reading neither delays other peers nor increases the node's memory.

use std::time::Duration;

use opus_model::Class;

use crate::{
    node::{Arrived, Node, Over, Received, on_loopback},
    time::STEP,
};

const EVERY: Duration = Duration::from_millis(2);
/// Frame size for 8 MB/s, which fills the transport's buffers (15 MB with QUIC) in two seconds.
const LENGTH: usize = 16 << 10;
/// Long enough that no frame to a reading peer is dropped.
const DEADLINE: Duration = Duration::from_millis(500);

struct Star {
    source: Node,
    /// The first child reads; the second will stop.
    children: [Node; 2],
    received: Received,
    sent: u64,
}

impl Star {
    async fn start(over: Over) -> Self {
        let link = on_loopback(over);
        let source = Node::start(link, 0, &[], |data| data).await;
        let dial = [(source.id, source.address.clone())];
        let children = [
            Node::start(link, 1, &dial, |data| data).await,
            Node::start(link, 2, &dial, |data| data).await,
        ];
        let class = Class::Timed { deadline: DEADLINE };
        let ids = [children[0].id, children[1].id];
        for child in &children {
            source.until_up(child.id).await;
            child.join_tree(class, source.id, Some(source.id), &[]);
        }
        source.join_tree(class, source.id, None, &ids);
        let received = children[0].receive();
        children[1].receive();
        Self {
            source,
            children,
            received,
            sent: 0,
        }
    }

    /// Sends for `seconds`. Returns the 99th percentile of the latency to the first child.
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
    // Latencies below one clock step cannot be measured.
    assert!(after <= 2 * before.max(STEP), "{after:?} after {before:?}");
    // 16 MB were sent meanwhile.
    assert!(memory.bytes_current < 1 << 20, "{memory:?}");
    let (frames, bytes) = star
        .source
        .data
        .inspect(|core| core.queued(star.children[1].id));
    assert!(frames > 0, "the frozen peer must have a backlog");
    eprintln!(
        "{frames} frames, {bytes} bytes wait; {} more than before",
        memory.bytes_current
    );
}

#[test]
#[ignore = "slow"]
fn stalled_tcp_peer_does_not_affect_others() {
    others_do_not_notice(Over::Tcp);
}

#[test]
#[ignore = "slow"]
fn stalled_quic_peer_does_not_affect_others() {
    others_do_not_notice(Over::Quic);
}
