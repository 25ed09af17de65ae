//! Timed frames on parallel streams: batches, their lifetimes, and delayed streams.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use opus_model::{Link, Network, flow::Plan};
use opus_relay::{
    Command, Config, FrameKind, FrameResult, Header, ParallelBatch, PathCounts, Purpose,
};

use crate::net::{
    Net, OVERLAY, frames, id,
    plans::{planned, reach, retransmitting},
};

/// Node 0 sends to node 1, which acknowledges.
fn pair() -> Net {
    let links = vec![Link::new(0, 1, 10.0), Link::new(1, 0, 10.0)];
    let network = Network::new(2, links, vec![]).unwrap();
    let plan = retransmitting(Plan::eager([0]), 0);
    planned(&reach(&network, 1, 500.0), &plan, Config::default())
}

fn send(net: &mut Net, frames: usize) {
    let now = net.now;
    let batch = vec![Bytes::from(vec![7; 1_000]); frames];
    let sent = net.nodes[0]
        .forward
        .send(now, OVERLAY, 0, &batch, false, false);
    assert_eq!(sent.unwrap().n, frames);
}

/// Drains node 0's frames for node 1, in fills of `budget` bytes.
fn drain_parallel(net: &mut Net, budget: usize) -> Vec<ParallelBatch> {
    let mut batches = Vec::new();
    while net.nodes[0]
        .forward
        .poll_parallel(net.now, id(1), &mut batches, budget)
    {}

    batches
}

fn frames_of(batch: &ParallelBatch) -> Vec<Bytes> {
    frames(&mut BytesMut::from(&batch.bytes[..]))
}

/// Delivers frames to node 1 and returns the kinds of its replies.
fn answers(net: &mut Net, frames: impl IntoIterator<Item = Bytes>) -> Vec<FrameKind> {
    let now = net.now + Duration::from_millis(10);
    let forward = &mut net.nodes[1].forward;
    for frame in frames {
        assert_eq!(forward.on_frame(now, id(0), frame), FrameResult::Accepted);
    }
    forward.handle_timeout(now + Duration::from_millis(20));
    let mut out = BytesMut::new();
    while forward.poll_send(now, id(0), &mut out, usize::MAX) {}
    let kinds = self::frames(&mut out).into_iter();
    kinds
        .map(|frame| Header::read(&frame).unwrap().kind)
        .collect()
}

#[test]
fn frames_share_a_batch_only_with_time_for_a_repair() {
    for (one_way_ms, count) in [(10, 1), (200, 40)] {
        let mut net = pair();
        net.command(
            0,
            Command::Delay {
                peer: id(1),
                one_way: Duration::from_millis(one_way_ms),
            },
        );
        send(&mut net, 40);

        let batches = drain_parallel(&mut net, 1 << 20);
        assert_eq!(batches.len(), count);
        for batch in batches {
            assert!((500..1_000).contains(&batch.lifetime.as_millis()));
        }
    }
}

#[test]
fn plan_leaves_the_first_repair_to_quic() {
    let first_repetition_ms = |is_quic: bool| {
        let mut net = pair();
        net.nodes[0].forward.link_up_remote(net.now, id(1));
        if is_quic {
            net.nodes[0]
                .forward
                .set_path(net.now, id(1), PathCounts::default());
        }
        send(&mut net, 1);
        drain_parallel(&mut net, 1 << 20);

        let forward = &mut net.nodes[0].forward;
        (1..500)
            .find(|&ms| {
                forward.handle_timeout(net.now + Duration::from_millis(ms));
                forward.queued(id(1)).0 > 0
            })
            .unwrap()
    };

    // A round trip takes 20 ms.
    assert!(first_repetition_ms(false) < 40);
    assert!((45..80).contains(&first_repetition_ms(true)));
}

#[test]
fn only_gaps_on_the_first_substream_trigger_nacks() {
    let mut net = pair();
    send(&mut net, 40);
    let mut streams: Vec<_> = drain_parallel(&mut net, 5_000)
        .iter()
        .map(frames_of)
        .collect();
    let late = streams.remove(3);
    let replies = answers(&mut net, streams.concat());
    assert!(
        replies.contains(&FrameKind::Ack) && !replies.contains(&FrameKind::Nack),
        "{replies:?}"
    );
    let replies = answers(&mut net, late);
    assert!(!replies.contains(&FrameKind::Nack), "{replies:?}");

    send(&mut net, 10);
    let mut out = BytesMut::new();
    let forward = &mut net.nodes[0].forward;
    while forward.poll_send(net.now, id(1), &mut out, usize::MAX) {}
    let mut frames = frames(&mut out);
    frames.remove(4);
    assert!(answers(&mut net, frames).contains(&FrameKind::Nack));
}

#[test]
fn falls_back_to_the_first_substream_and_wakes_again() {
    let mut net = pair();
    send(&mut net, 5);
    let forward = &mut net.nodes[0].forward;
    while forward.poll_wake().is_some() {}
    assert!(
        forward.poll_parallel(net.now, id(1), &mut Vec::new(), 0),
        "frames are pending"
    );
    send(&mut net, 1);
    let forward = &mut net.nodes[0].forward;
    assert_eq!(forward.poll_wake(), Some(id(1)));
    let mut out = BytesMut::new();
    while forward.poll_send(net.now, id(1), &mut out, usize::MAX) {}
    let data = frames(&mut out).into_iter();
    let data = data.filter(|frame| Header::read(frame).unwrap().kind == FrameKind::Data);
    assert_eq!(data.count(), 6);
}

#[test]
fn reports_the_purpose_and_the_payload_of_written_frames() {
    let mut net = pair();
    send(&mut net, 20);
    let (now, forward) = (net.now, &mut net.nodes[0].forward);
    assert_eq!(forward.waiting(id(1)), Some(Purpose::Own));
    let mut outs = Vec::new();
    forward.poll_parallel(now, id(1), &mut outs, 1 << 20);
    assert_eq!(forward.waiting(id(1)), None);
    let mut payload = 0;
    for out in &outs {
        forward.payloads(&out.bytes, |overlay, purpose, bytes| {
            assert_eq!((overlay, purpose), (OVERLAY, Purpose::Own));
            payload += bytes;
        });
    }
    assert_eq!(payload, 20_000);

    let (now, forward) = (now + Duration::from_millis(10), &mut net.nodes[1].forward);
    for frame in outs.iter().flat_map(frames_of) {
        forward.on_frame(now, id(0), frame);
    }
    forward.handle_timeout(now + Duration::from_millis(20));
    assert!(forward.has_control(id(0)));
    let mut answers = BytesMut::new();
    forward.poll_send(now, id(0), &mut answers, usize::MAX);
    assert!(!answers.is_empty());
    forward.payloads(&answers, |_, _, _| {
        panic!("acknowledgements carry no payload")
    });
}
