//! Signed frames in a chain from the source 0, over node 1 without sinks, to node 2.

use bytes::{Bytes, BytesMut};
use opus_model::Class;
use opus_relay::{
    Behind, Command, Config, Event, FLAG_LAST, FrameKind, FrameResult, Header, SendError,
    SendOptions, program_id,
};

use crate::net::{
    LOSSLESS, Net, OVERLAY, frames, id, payload,
    programs::{ms, policy, sized},
};

const TIMED: Class = Class::Timed { deadline: ms(400) };
const CHAIN: [Option<usize>; 3] = [None, Some(0), Some(1)];

fn signed(class: Class) -> Net {
    let mut net = Net::new(3, class, Config::default(), 1, LOSSLESS);
    net.policy(policy(Behind::Wait, 1_024).with_signatures());
    net
}

/// Sends a frame from the source, and takes it off the link.
fn intercept(net: &mut Net) -> (Header, Vec<u8>) {
    let (source, mut out) = (&mut net.nodes[0].forward, BytesMut::new());
    source
        .send(net.now, OVERLAY, 0, &[payload(1)], false, false)
        .unwrap();
    source.poll_send(net.now, id(1), &mut out, usize::MAX);
    let frame = frames(&mut out).pop().unwrap();
    let header = Header::read(&frame).unwrap();
    assert_eq!(header.kind, FrameKind::Data);
    (header, frame[60..].to_vec())
}

/// Passes node 1 a frame with a valid tag.
fn inject(net: &mut Net, header: &Header, content: &[u8]) -> FrameResult {
    let node = &mut net.nodes[1].forward;
    let result = node.on_frame(net.now, id(0), node.tagged(header, content).unwrap());
    net.drain(1);
    result
}

#[test]
fn forgeries_travel_one_hop_and_displace_nothing() {
    let forgeries: [fn(&mut Header, &mut Vec<u8>); 4] = [
        |_, content| content[0] ^= 2,
        |_, content| content.truncate(8),
        |header, _| header.seq += 1 << 32,
        |header, _| header.flags |= FLAG_LAST,
    ];
    for class in [TIMED, Class::Complete] {
        let mut net = signed(class);
        net.start(&CHAIN, [2]);
        net.stream(0, 0, 1, ms(500));
        let (header, content) = intercept(&mut net);
        for forge in forgeries.iter().cycle().take(100) {
            let (mut header, mut content) = (header, content.clone());
            forge(&mut header, &mut content);
            assert_ne!(inject(&mut net, &header, &content), FrameResult::Accepted);
        }
        net.run_for(ms(100));
        inject(&mut net, &header, &content);
        net.run_for(ms(100));
        assert_eq!(net.numbers(2), [0, 1]);
        assert_eq!(inject(&mut net, &header, b""), FrameResult::Duplicate);
        // The other forgeries were not worth a verification.
        assert_eq!(
            [1, 2].map(|it| net.nodes[it].forward.forged(OVERLAY)),
            [20, 0]
        );
        net.assert_no_offence();
    }
}

#[test]
fn late_sink_gets_a_second_programs_largest_frames_unchanged() {
    for class in [TIMED, Class::Complete] {
        let (mut net, program) = (signed(class), program_id(id(0), 1));
        net.tree(&CHAIN);
        for node in 0..3 {
            net.mesh(node, (0..3).filter(|it| node.abs_diff(*it) == 1));
            let list = Command::Senders {
                overlay: OVERLAY,
                senders: vec![program],
                nodes: [(program, id(0))].into(),
                copies: 1,
            };
            net.command(node, list);
        }
        net.start_sender(0, program);
        let sent = [
            sized(0, Config::PAYLOAD_MAX),
            payload(1),
            Bytes::new(),
            payload(2),
        ];
        for data in &sent {
            let options = SendOptions {
                more: data.len() > 8,
                last: data.is_empty(),
                ..SendOptions::default()
            };
            net.send_as(0, program, data.clone(), options).unwrap();
            net.run_for(ms(500));
        }
        net.sink_with_last(2, 2);
        net.run_for(ms(2_000));
        // The end of an earlier stream is no message.
        let messages = sent.iter().filter(|it| !it.is_empty());
        assert!(net.deliveries(2).map(|it| &it.data).eq(messages));
    }
}

#[test]
fn copy_without_remaining_time_displaces_nothing_in_a_mesh() {
    let mut net = signed(TIMED);
    net.connect(0, 1);
    for node in 0..2 {
        net.mesh(node, [1 - node]);
        net.list(node, &[id(0)]);
    }
    net.start_sender(0, id(0));
    let (header, content) = intercept(&mut net);
    inject(&mut net, &Header { left: 0, ..header }, &content);
    assert_eq!(inject(&mut net, &header, &content), FrameResult::Accepted);
}

#[test]
fn node_that_expects_no_signatures_ignores_signed_frames() {
    let mut net = signed(TIMED);
    net.restart(2);
    net.start(&CHAIN, [1, 2]);
    net.stream(0, 0, 3, ms(100));
    assert_eq!([1, 2].map(|it| net.numbers(it).len()), [3, 0]);
    net.assert_no_offence();
}

#[test]
fn source_waits_and_warns_at_the_rate_limit() {
    let mut net = signed(TIMED);
    net.start(&[None], []);
    let batch = vec![payload(0); 250];
    let errors = [(); 3].map(|()| net.send(0, &batch).err());
    assert_eq!(errors, [None, None, Some(SendError::Blocked)]);
    net.run_for(ms(50));
    assert!(matches!(
        net.nodes[0].events[..],
        [Event::Refused { .. }, Event::WindowOpen { .. }]
    ));
    assert!(net.send(0, &batch).is_ok() && net.send(0, &batch[..1]).is_err());
}
