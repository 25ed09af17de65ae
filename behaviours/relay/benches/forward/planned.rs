//! Forwarding benchmark for planned flows: the relay has one inbound and two primary links.
//!
//! With a standby link the relay also buffers each frame and exchanges acknowledgements. Those for
//! the previous batch arrive with the next batch, as they do under load.

use std::{cell::RefCell, time::Duration};

use bytes::{Bytes, BytesMut};
use divan::{Bencher, counter::ItemsCount};
use opus_core::{NodeId, Time, pack::Few};
use opus_model::Class;
use opus_relay::{
    Command, Config, FlowId, Forward, InboundLink, Install, OutboundLink, PrimaryLink,
};

use crate::{BATCH, BOOT, OVERLAY, fetch, id, open};

/// Frames per second: one batch per millisecond.
const RATE: u32 = 64_000;
const DEADLINE: Duration = Duration::from_millis(100);

/// Builds a plan part. Frames arrive from `before` and leave over the first `hot` links of `after`.
fn install(before: Option<u32>, after: &[u32], hot: u8, mends: bool) -> Install {
    let link = |&peer: &u32| OutboundLink {
        peer: id(peer),
        delay_us: 10_000,
        timeout_us: 22_700,
        remaining_us: 10_000,
    };
    let awaits = mends;
    let before = before.map(|peer| InboundLink {
        peer: id(peer),
        awaits,
    });
    let spare = if mends {
        after.len() - usize::from(hot)
    } else {
        0
    };
    Install {
        flow: FlowId {
            overlay: OVERLAY,
            source: id(0),
            flow: 0,
        },
        epoch: 1,
        rate: RATE,
        burst: 4_096,
        deadline: DEADLINE,
        inbound: Few(before.into_iter().collect()),
        outbound: Few(after.iter().map(link).collect()),
        primary: Few((0..hot)
            .map(|link| PrimaryLink { link, lazy: false })
            .collect()),
        retransmits: mends,
        standby: Few((hot..).take(spare).collect()),
        serves: false,
    }
}

fn node(me: u32, peers: &[u32], part: &Install) -> Forward {
    let now = Time(1);
    let mut forward = Forward::new(Config::default(), id(me));
    open(&mut forward, Class::Timed { deadline: DEADLINE });
    for &peer in peers {
        forward.link_up(now, id(peer));
    }
    forward
        .install(now, id(0), part)
        .expect("the plan is valid");
    forward
}

/// Source 0, relay 1, primary next hops 2 and 3, and standby next hop 4.
struct Topology {
    source: Forward,
    relay: Forward,
    heads: [Forward; 2],
    out: BytesMut,
    now: Time,
    /// Output of the relay, per neighbour.
    written: [BytesMut; 5],
}

/// Frames that reach the relay together.
type Batch = Vec<(NodeId, Bytes)>;

impl Topology {
    fn new(mends: bool) -> Self {
        let mut source = node(0, &[1], &install(None, &[1], 1, mends));
        let seq_first = BOOT | 1;
        let overlay = OVERLAY;
        source.command(Time(1), Command::Source { overlay, seq_first });
        let flow = install(None, &[], 0, false).flow;
        assert!(source.follow(Time(1), flow, 1));
        let head = |me| node(me, &[1], &install(Some(1), &[], 0, mends));
        Self {
            source,
            relay: node(1, &[0, 2, 3, 4], &install(Some(0), &[2, 3, 4], 2, mends)),
            heads: [head(2), head(3)],
            out: BytesMut::with_capacity(16 << 20),
            now: Time(1),
            written: std::array::from_fn(|_| BytesMut::with_capacity(8 << 20)),
        }
    }

    /// Returns the acknowledgements for the previous batch, followed by new frames.
    fn next(&mut self, payload: &Bytes) -> Batch {
        self.now = Time(self.now.0 + 1_000);
        let mut batch = Vec::new();
        for (head, written) in (2..).zip(&mut self.written[2..4]) {
            let to = &mut self.heads[head as usize - 2];
            let mut rest = Bytes::copy_from_slice(written);
            while !rest.is_empty() {
                let len = u32::from_le_bytes(rest[..4].try_into().expect("four bytes"));
                to.on_frame(self.now, id(1), rest.split_to(4 + len as usize).slice(4..));
            }
            let answers = fetch(to, self.now, 1, &mut self.out);
            batch.extend(answers.into_iter().map(|frame| (id(head), frame)));
        }
        self.written.iter_mut().for_each(BytesMut::clear);
        let frames = vec![payload.clone(); usize::try_from(BATCH).expect("small")];
        self.source
            .send(self.now, OVERLAY, 0, &frames, false, false)
            .expect("a timed flow never blocks");
        let frames = fetch(&mut self.source, self.now, 1, &mut self.out);
        batch.extend(frames.into_iter().map(|frame| (id(0), frame)));
        batch
    }

    /// The measured section.
    fn relay(&mut self, batch: Batch) {
        for (from, frame) in batch {
            divan::black_box(self.relay.on_frame(self.now, from, frame));
        }
        if self
            .relay
            .poll_timeout()
            .is_some_and(|due| due.at <= self.now)
        {
            self.relay.handle_timeout(self.now);
        }
        while let Some(peer) = self.relay.poll_wake() {
            let out = &mut self.written[peer.index() as usize];
            while self.relay.poll_send(self.now, peer, out, usize::MAX) {}
        }
    }
}

#[divan::bench(args = [false, true], consts = [64, 1024], sample_size = 1, sample_count = 3000)]
fn planned<const BYTES: usize>(bencher: Bencher<'_, '_>, standby: bool) {
    let payload = Bytes::from(vec![7; BYTES]);
    let way = RefCell::new(Topology::new(standby));
    let expected = usize::try_from(BATCH).expect("small") * (64 + BYTES);
    bencher
        .counter(ItemsCount::new(2 * BATCH))
        .with_inputs(|| {
            let way = &mut *way.borrow_mut();
            let written = way.written[2].len();
            assert!(written == 0 || written >= expected, "{written} bytes");
            way.next(&payload)
        })
        .bench_local_values(|batch| way.borrow_mut().relay(batch));
}
