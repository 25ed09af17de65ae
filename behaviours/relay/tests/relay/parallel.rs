//! Timed frames on parallel streams: round-robin scheduling and delayed streams.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use opus_model::{Link, Network, flow::Plan};
use opus_relay::{Config, FrameKind, FrameResult, Header, Purpose};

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

/// Drains node 0's frames for node 1, per parallel stream.
fn drain_parallel(net: &mut Net, streams: usize) -> Vec<Vec<Bytes>> {
    let mut outs = vec![BytesMut::new(); streams];
    let forward = &mut net.nodes[0].forward;
    assert!(!forward.poll_parallel(net.now, id(1), &mut outs, 1 << 20));
    outs.iter_mut().map(frames).collect()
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
fn streams_rotate_after_each_packet() {
    let mut net = pair();
    send(&mut net, 40);
    let streams = drain_parallel(&mut net, 8);
    assert_eq!(streams.iter().map(Vec::len).collect::<Vec<_>>(), [5; 8]);
    let seq = |frame: &Bytes| Header::read(frame).unwrap().seq;
    let first = streams.iter().map(|frames| seq(&frames[0])).min().unwrap();
    for frames in &streams {
        let turn = (seq(&frames[0]) - first) % 8;
        assert!(frames.iter().all(|frame| (seq(frame) - first) % 8 == turn));
    }
    // Single frames rotate between the streams too.
    for _ in 0..16 {
        send(&mut net, 1);
        let at = |streams: Vec<Vec<Bytes>>| streams.iter().position(|frames| !frames.is_empty());
        let one = at(drain_parallel(&mut net, 8)).unwrap();
        send(&mut net, 1);
        assert_eq!(at(drain_parallel(&mut net, 8)), Some((one + 1) % 8));
    }
}

#[test]
fn only_gaps_on_the_first_substream_trigger_nacks() {
    let mut net = pair();
    send(&mut net, 40);
    let mut streams = drain_parallel(&mut net, 8);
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
        forward.poll_parallel(net.now, id(1), &mut [], 1 << 20),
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
    let mut outs = vec![BytesMut::new(); 8];
    forward.poll_parallel(now, id(1), &mut outs, 1 << 20);
    assert_eq!(forward.waiting(id(1)), None);
    let mut payload = 0;
    for out in &outs {
        forward.payloads(out, |overlay, purpose, bytes| {
            assert_eq!((overlay, purpose), (OVERLAY, Purpose::Own));
            payload += bytes;
        });
    }
    assert_eq!(payload, 20_000);

    let (now, forward) = (now + Duration::from_millis(10), &mut net.nodes[1].forward);
    for frame in outs.iter_mut().flat_map(frames) {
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
