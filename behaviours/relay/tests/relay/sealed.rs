//! Sealed frames in a chain from the source 0, over node 1 without keys, to node 2.

use bytes::{Bytes, BytesMut};
use opus_model::Class;
use opus_relay::{
    Behind, Command, Config, Event, FLAG_LAST, FLAG_SEALED, Header, Policy, SealCommand, SealEvent,
    SealKey, SendOptions,
};

use crate::net::{
    LOSSLESS, Net, OVERLAY,
    crowd::full_frame,
    flow_of, frames, id, payload,
    programs::{KEEP_FOR, ms, policy, range},
};

const TIMED: Class = Class::Timed { deadline: ms(400) };
const CHAIN: [Option<usize>; 3] = [None, Some(0), Some(1)];

const fn key(id: u8) -> SealKey {
    SealKey {
        id: id as u64,
        secret: [id; 32],
    }
}

fn command(net: &mut Net, node: usize, command: SealCommand) {
    let overlay = OVERLAY;
    net.command(node, Command::Seal { overlay, command });
}

/// Gives node 2 a key of the source.
fn give(net: &mut Net, key: SealKey) {
    command(net, 2, SealCommand::Key { node: id(0), key });
}

/// Makes both ends seal. The source uses key 1.
fn narrow(net: &mut Net) {
    command(net, 0, SealCommand::Own(Some(key(1))));
    command(net, 2, SealCommand::Own(Some(key(9))));
}

fn wide(class: Class, policy: Policy) -> Net {
    let mut net = Net::new(3, class, Config::default(), 1, LOSSLESS);
    net.policy(policy);
    for node in &mut net.nodes {
        node.forward.set_disk_room(1 << 30);
    }

    net.start(&CHAIN, [2]);
    net.run_for(ms(5_000));
    net
}

fn sealed(class: Class) -> Net {
    let mut net = wide(class, policy(Behind::Wait, 1_024));
    narrow(&mut net);
    net
}

fn seal_events(net: &Net, node: usize) -> Vec<&SealEvent> {
    let events = net.nodes[node].events.iter();
    let events = events.filter_map(|event| {
        let Event::Seal { event, .. } = event else {
            return None;
        };
        Some(event)
    });
    events.collect()
}

/// Whether a captured frame shows the filling of a [`full_frame`].
fn shows_plain_text(net: &Net) -> bool {
    let is_filling = |run: &[u8; 64]| run[0] >= 0x80 && *run == [run[0]; 64];
    let mut frames = net.captured.iter().flatten();
    frames.any(|frame| frame.as_chunks().0.iter().any(is_filling))
}

#[test]
fn only_wide_frames_cross_links_in_plain_text() {
    let video = Class::Timed {
        deadline: ms(4_000),
    };
    let pieces = Policy::implied(video).with_failover().with_pieces(1);
    let kept = policy(Behind::Wait, 1_024);

    for (class, policy) in [(TIMED, kept), (Class::Complete, kept), (video, pieces)] {
        for (is_narrow, policy) in [
            (false, policy),
            (true, policy),
            (true, policy.with_signatures()),
        ] {
            let mut net = wide(class, policy);
            net.captured = Some(Vec::new());
            if is_narrow {
                narrow(&mut net);
                give(&mut net, key(1));
            }

            let burst: Vec<_> = (0..12).map(full_frame).collect();
            assert_eq!(net.send(0, &burst).unwrap().n, 12);
            net.run_for(ms(5_000));

            net.assert_whole(2, 12);
            net.assert_no_offence();
            assert_eq!(shows_plain_text(&net), !is_narrow, "{class:?} {policy:?}");
        }
    }
}

#[test]
fn spooled_file_waits_for_its_key_and_arrives_whole() {
    const FRAMES: u64 = 160;
    let mut net = wide(
        Class::Complete,
        Policy::new(Behind::Wait, KEEP_FOR, 1 << 20, KEEP_FOR),
    );
    narrow(&mut net);
    net.captured = Some(Vec::new());

    let bytes = FRAMES * Config::PAYLOAD_MAX as u64;
    net.nodes[0].forward.begin_file(net.now, flow_of(0), bytes);
    for n in 0..FRAMES {
        let options = SendOptions {
            last: n + 1 == FRAMES,
            ..SendOptions::default()
        };
        net.send_as(0, id(0), full_frame(n), options).unwrap();
        net.run_for(ms(50));
    }
    assert_eq!(net.numbers(2), []);

    give(&mut net, key(1));
    net.run_for(ms(5_000));
    net.assert_whole(2, FRAMES);
    assert!(!shows_plain_text(&net));
}

#[test]
fn complete_frames_wait_in_order_across_a_change_of_keys() {
    let mut net = sealed(Class::Complete);
    net.stream(0, 0, 5, ms(10));
    command(&mut net, 0, SealCommand::Own(Some(key(2))));
    net.stream(0, 5, 5, ms(10));

    give(&mut net, key(2));
    net.run_for(ms(1_500));
    assert_eq!(net.numbers(2), []);
    let missing = SealEvent::KeyMissing { node: id(0), id: 1 };
    assert_eq!(seal_events(&net, 2)[1..], [&missing; 2]);

    give(&mut net, key(1));
    assert_eq!((net.numbers(2), net.gaps(2)), (range(0..10), 0));
}

#[test]
fn earlier_key_opens_no_later_frame() {
    for class in [TIMED, Class::Complete] {
        let mut net = sealed(class);
        give(&mut net, key(1));
        net.stream(0, 0, 3, ms(50));

        command(&mut net, 0, SealCommand::Own(Some(key(2))));
        give(&mut net, SealKey { id: 2, ..key(1) });
        net.stream(0, 3, 3, ms(500));
        assert_eq!(net.numbers(2), range(0..3));
    }
}

#[test]
fn timed_frames_wait_for_their_key_until_their_deadline() {
    let mut net = sealed(TIMED);
    net.stream(0, 0, 4, ms(150));
    give(&mut net, key(1));
    assert_eq!((net.numbers(2), net.gaps(2)), (range(2..4), 1));
}

#[test]
fn late_sink_gets_kept_messages_after_the_key() {
    for class in [TIMED, Class::Complete] {
        let mut net = Net::new(3, class, Config::default(), 1, LOSSLESS);
        net.policy(policy(Behind::Wait, 1_024));
        net.start(&CHAIN, []);
        narrow(&mut net);
        for data in [payload(0), payload(1), Bytes::new(), payload(2)] {
            let options = SendOptions {
                last: data.is_empty(),
                ..SendOptions::default()
            };
            net.send_as(0, id(0), data, options).unwrap();
            net.run_for(ms(500));
        }

        net.sink_with_last(2, 2);
        net.run_for(ms(2_000));
        give(&mut net, key(1));
        assert_eq!(net.numbers(2), [1, 2], "{class:?}");
    }
}

#[test]
fn unavailable_key_causes_a_gap() {
    let mut net = sealed(Class::Complete);
    net.stream(0, 0, 2, ms(50));
    command(&mut net, 0, SealCommand::Own(Some(key(2))));
    give(&mut net, key(2));
    net.stream(0, 2, 2, ms(50));

    command(&mut net, 2, SealCommand::Unavailable { node: id(0), id: 1 });
    assert_eq!((net.numbers(2), net.gaps(2)), (range(2..4), 1));
}

#[test]
fn sink_without_a_key_blocks_only_for_the_patience() {
    let patience = ms(3_000);
    let mut net = wide(
        Class::Complete,
        Policy::new(Behind::Wait, patience, 32 << 20, KEEP_FOR),
    );
    narrow(&mut net);

    let longest = net.feed(0..1_500, 1 << 10);
    assert!(
        (ms(1_000)..patience + ms(1_000)).contains(&longest),
        "{longest:?}"
    );

    give(&mut net, key(1));
    net.run_for(ms(5_000));
    assert_eq!((net.numbers(2), net.gaps(2)), (range(0..1_500), 0));
}

#[test]
fn stream_stays_whole_while_it_becomes_narrow_and_wide() {
    let mut net = wide(Class::Complete, policy(Behind::Wait, 1_024));
    net.stream(0, 0, 2, ms(50));

    // The receiver learns of each change at the worse time.
    command(&mut net, 2, SealCommand::Own(Some(key(9))));
    net.stream(0, 2, 2, ms(50));
    command(&mut net, 0, SealCommand::Own(Some(key(1))));
    give(&mut net, key(1));
    net.stream(0, 4, 2, ms(50));
    assert_eq!(net.numbers(2), range(0..2));

    let [SealEvent::Began(ends)] = seal_events(&net, 0)[..] else {
        panic!("the source states its plain ends");
    };
    let (node, ends) = (id(0), ends.clone());
    command(&mut net, 2, SealCommand::PlainEnds { node, ends });
    net.run_for(ms(2_000));

    command(&mut net, 0, SealCommand::Own(None));
    net.stream(0, 6, 2, ms(50));
    assert_eq!(net.numbers(2), range(0..6));
    command(&mut net, 2, SealCommand::Own(None));
    assert_eq!((net.numbers(2), net.gaps(2)), (range(0..8), 0));
}

#[test]
fn forwarder_cannot_pass_off_plain_or_altered_frames() {
    let forgeries: [fn(&mut Header, &mut Vec<u8>); 4] = [
        |header, content| {
            header.flags &= !FLAG_SEALED;
            *content = payload(7).to_vec();
        },
        |_, content| content[0] ^= 1,
        |_, content| content.truncate(8),
        |header, _| header.flags |= FLAG_LAST,
    ];
    for class in [TIMED, Class::Complete] {
        for forge in forgeries {
            let mut net = sealed(class);
            give(&mut net, key(1));
            net.stream(0, 0, 1, ms(100));

            let (source, mut out) = (&mut net.nodes[0].forward, BytesMut::new());
            source
                .send(net.now, OVERLAY, 0, &[payload(1)], false, false)
                .unwrap();
            source.poll_send(net.now, id(1), &mut out, usize::MAX);
            let frame = frames(&mut out).pop().unwrap();
            let (mut header, mut content) = (Header::read(&frame).unwrap(), frame[60..].to_vec());
            forge(&mut header, &mut content);

            let forwarder = &mut net.nodes[1].forward;
            let forged = forwarder.tagged(&header, &content).unwrap();
            forwarder.on_frame(net.now, id(0), forged);
            net.drain(1);
            net.stream(0, 2, 1, ms(100));

            let (node, ends) = (id(0), Vec::new());
            command(&mut net, 2, SealCommand::PlainEnds { node, ends });
            assert_eq!((net.numbers(2), net.gaps(2)), (vec![0, 2], 1), "{class:?}");
        }
    }
}
