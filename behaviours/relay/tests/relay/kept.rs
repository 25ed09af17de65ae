//! Kept frames of both classes, for late and returning sinks, and long messages among them.

use bytes::Bytes;
use opus_model::Class;
use opus_relay::{Behind, Command, Config, SendOptions, SinkStart};

use crate::net::{
    self, BOOT, Faults, KEY, LOSSLESS, Net, OVERLAY, att,
    commands::{open, root},
    id, payload,
    programs::{GAP, KEEP_FOR, ms, policy, range, sized},
};

const TIMED: Class = Class::Timed { deadline: ms(300) };
const CLASSES: [Class; 2] = [Class::Complete, TIMED];
const MORE: SendOptions = SendOptions {
    mark: None,
    last: false,
    more: true,
    duplicate: false,
    partial_ok: false,
};

/// The source 0 and three nodes that have yet to join its tree.
fn net(class: Class, keep_kib: u64) -> Net {
    let mut net = Net::new(4, class, Config::default(), 1, LOSSLESS);
    net.policy(policy(Behind::Wait, keep_kib));
    net.source(0, BOOT | 1);
    net
}

/// Joins the nodes as a chain, so that node 3 depends on two others without frames.
fn join(net: &mut Net) {
    net.tree(&[None, Some(0), Some(1), Some(2)]);
    net.run_for(ms(2_000));
}

fn send(net: &mut Net, data: Bytes, options: SendOptions) {
    net.send_as(0, id(0), data, options)
        .expect("the window has space");
}

#[test]
fn sink_gets_the_frames_sent_before_its_node_joined() {
    for before in [0, 1, 50] {
        for owed in [1, 700] {
            let mut net = net(Class::Complete, 8_192);
            net.feed(0..before, 8);
            net.run_for(ms(1_000));
            net.sink_with_last(3, 0);
            net.run_for(ms(1));
            net.feed(before..before + owed, 8);
            net.command(0, Command::SourceGone { overlay: OVERLAY });
            join(&mut net);
            assert_eq!(net.numbers(3), range(before..before + owed));
            assert_eq!(net.gaps(3), 0);
        }
    }
}

#[test]
fn sink_gets_the_frames_since_an_attachment_before_its_node_started() {
    let mut net = net(Class::Complete, 64);
    net.stream(0, 0, 10, ms(1_000));
    net.sink_attached_ago(3, ms(3_500));
    join(&mut net);
    assert_eq!(net.numbers(3), [7, 8, 9]);
}

#[test]
fn overestimated_link_delay_hides_no_frame_from_a_returning_sink() {
    for node in 1..4 {
        let mut net = net(Class::Complete, 64);
        net.stream(0, 0, 2, ms(10_000));
        net.sink_attached_ago(3, ms(10_001));
        net.tree(&[None, Some(0), Some(1), Some(2)]);
        let (peer, one_way) = (id(node - 1), ms(900));
        net.command(node, Command::Delay { peer, one_way });
        net.run_for(ms(2_000));
        assert_eq!(net.numbers(3), [1], "above node {node}");
    }
}

#[test]
fn new_source_sends_no_more_than_it_keeps_until_its_sinks_arrive() {
    let mut net = net(Class::Complete, 512);
    net.sink_with_last(3, 0);
    net.run_for(ms(1));
    let mut sent = 0;
    while net.send(0, &[sized(sent, 10_000)]).is_ok() {
        sent += 1;
    }
    assert_eq!(sent, 52);
    net.run_for(ms(500));
    net.tree(&[None, Some(0), Some(1), Some(2)]);
    net.feed(sent..500, 10_000);
    net.run_for(ms(1_000));
    assert_eq!(net.numbers(3), range(0..500));
}

#[test]
fn sink_whose_frames_are_gone_when_it_joins_sees_a_gap() {
    let mut net = net(Class::Complete, 16);
    net.sink_with_last(3, 0);
    net.run_for(ms(1));
    net.feed(0..1_000, 1_000);
    join(&mut net);
    net.assert_gaps_are_reported(3, 999);
    assert_eq!(net.gaps(3), 1);
}

#[test]
fn late_sink_starts_with_the_last_messages_that_are_kept() {
    for class in CLASSES {
        for (last, keep_kib, first) in [
            (0, 64, 100),
            (1, 64, 99),
            (30, 64, 70),
            (u32::MAX, 64, 0),
            (30, 1, 90),
            (5, 0, 100),
        ] {
            let mut net = net(class, keep_kib);
            net.feed(0..100, 100);
            net.run_for(ms(1_000));
            for node in [0, 3] {
                net.sink_with_last(node, last);
            }
            join(&mut net);
            assert_eq!(net.numbers(3), range(first..100), "{class:?} {last}");
            net.feed(100..110, 100);
            net.run_for(ms(1_000));
            for node in [0, 3] {
                assert_eq!(net.numbers(node), range(first..110), "{class:?} {last}");
                assert_eq!(net.gaps(node), 0);
            }
            net.assert_no_offence();
        }
    }
}

#[test]
fn kept_frames_precede_those_of_a_running_feed() {
    for class in CLASSES {
        let mut net = net(class, 8_192);
        net.feed(0..3_000, 8);
        net.tree(&[None, Some(0), Some(1), Some(2)]);
        net.sink_with_last(2, 0);
        net.feed(3_000..3_500, 8);
        net.sink_with_last(3, 2_000);
        net.feed(3_500..5_000, 8);
        net.run_for(ms(1_000));
        for (node, first) in [(2, 3_000_u64), (3, 1_500)] {
            let got = net.numbers(node);
            // Frames sent around the attachment may count as earlier or as new.
            assert!(
                (first - 50..=first + 1).contains(&got[0]),
                "{class:?} {}",
                got[0]
            );
            assert_eq!(got, range(got[0]..5_000), "{class:?}");
        }
    }
}

#[test]
fn kept_frames_expire() {
    for class in CLASSES {
        let mut net = net(class, 64);
        net.feed(0..5, 8);
        net.run_for(KEEP_FOR / 2);
        net.feed(5..8, 8);
        net.run_for(KEEP_FOR * 2 / 3);
        net.sink_with_last(3, 100);
        join(&mut net);
        assert_eq!(net.numbers(3), [5, 6, 7], "{class:?}");
        net.run_for(KEEP_FOR / 2);
        assert_eq!(net.ring_bytes_max(), 0);
    }
}

#[test]
fn restarted_node_resumes_from_kept_frames_or_sees_a_gap() {
    for class in CLASSES {
        for (keep_kib, gaps) in [(8_192, 0), (64, 1)] {
            let mut net = net(class, keep_kib);
            net.tree(&[None, None, None, Some(0)]);
            net.sink_with_last(3, 0);
            net.run_for(ms(100));
            net.feed(0..100, 100);
            net.kill(3);
            net.edges(0);
            net.feed(100..9_000, 100);
            net.restart(3);
            net.policy(policy(Behind::Wait, keep_kib));
            net.command(3, root(0));
            net.sink_from(3, net.resumption(3));
            join(&mut net);
            net.assert_gaps_are_reported(3, 8_999);
            assert_eq!(net.gaps(3), gaps, "{class:?}");
        }
    }
}

#[test]
fn sink_resumes_the_frames_of_a_replaced_source() {
    let mut net = net(Class::Complete, 64);
    net.feed(0..20, 8);
    let start = SinkStart {
        whole: false,
        confirms: false,
        since: net.now,
        earlier: ms(0),
        last: 0,
        resume: vec![(id(0), BOOT + 10)],
    };
    net.sink_from(3, start);
    net.source(1, BOOT | 1);
    net.tree(&[Some(1), None, Some(1), Some(2)]);
    net.run_for(ms(2_000));
    assert_eq!(net.numbers(3), range(10..20));
}

#[test]
fn sink_gets_no_frame_twice_after_its_overlay_was_reopened() {
    for class in CLASSES {
        let mut net = net(class, 64);
        net.feed(0..10, 8);
        net.run_for(ms(1_000));
        let start = SinkStart {
            whole: false,
            confirms: false,
            since: net.now,
            earlier: ms(0),
            last: 3,
            resume: Vec::new(),
        };
        net.sink_from(3, start.clone());
        join(&mut net);
        let (overlay, key, source) = (OVERLAY, KEY, id(0));
        net.command(3, Command::Close { overlay });
        net.feed(10..20, 8);
        net.run_for(ms(1_000));
        net.command(3, open(class, key));
        net.policy(policy(Behind::Wait, 64));
        net.command(3, Command::Root { overlay, source });
        net.sink_from(3, start);
        join(&mut net);
        assert_eq!(net.numbers(3), range(7..20), "{class:?}");
    }
}

#[test]
fn newcomer_accepts_frames_that_were_kept_under_an_earlier_key() {
    for class in CLASSES {
        let mut net = net(class, 64);
        net.tree(&[None, Some(0), None, None]);
        net.run_for(ms(100));
        net.feed(0..10, 8);
        net.run_for(ms(1_000));
        // The source's node restarts with a new key, which is all that nodes 2 and 3 know.
        net.kill(0);
        net.restart(0);
        let (overlay, key) = (OVERLAY, [9; 32]);
        for node in 0..4 {
            if node != 1 {
                net.command(node, Command::Close { overlay });
            }
            net.command(node, open(class, key));
        }
        net.policy(policy(Behind::Wait, 64));
        net.source(0, (2 * BOOT) | 1);
        net.run_for(ms(5_000));
        net.sink_with_last(3, 2);
        join(&mut net);
        net.feed(10..12, 8);
        net.run_for(ms(1_000));
        assert_eq!(net.numbers(3), range(8..12), "{class:?}");
        net.assert_no_offence();
    }
}

#[test]
fn last_counts_whole_messages_and_no_end_markers() {
    let end = SendOptions {
        last: true,
        ..SendOptions::default()
    };
    for class in CLASSES {
        let mut net = net(class, 64);
        for n in 0..3 {
            send(&mut net, payload(n), MORE);
            send(&mut net, payload(n), MORE);
            let duplicate = SendOptions {
                duplicate: true,
                ..SendOptions::default()
            };
            send(&mut net, payload(n), duplicate);
            send(&mut net, Bytes::new(), end);
        }
        net.run_for(ms(1_000));
        net.sink_with_last(3, 2);
        join(&mut net);
        let got: Vec<_> = net
            .deliveries(3)
            .map(|got| (got.seq - BOOT, got.flags & !1))
            .collect();
        let expected = [
            (5, 32),
            (6, 32),
            (7, 16),
            (9, 32),
            (10, 32),
            (11, 16),
            (12, 4),
        ];
        assert_eq!(got, expected, "{class:?}");
    }
}

#[test]
fn sink_never_gets_the_tail_of_a_message_alone() {
    for class in CLASSES {
        let mut net = net(class, 0);
        join(&mut net);
        send(&mut net, payload(0), MORE);
        net.run_for(ms(1_000));
        net.sink_with_last(3, 0);
        send(&mut net, payload(1), SendOptions::default());
        net.run_for(ms(1_000));
        assert_eq!(
            net.stats(0, 0).progress.stable > BOOT + 1,
            class == Class::Complete
        );
        // The program ends in the middle of a message, and another one follows.
        send(&mut net, payload(2), MORE);
        net.command(0, Command::SourceGone { overlay: OVERLAY });
        net.source(0, BOOT | 1);
        send(&mut net, payload(3), SendOptions::default());
        net.run_for(ms(1_000));
        assert_eq!(net.numbers(3), [2, 3], "{class:?}");
        let flags: Vec<u8> = net.deliveries(3).map(|got| got.flags & !1).collect();
        assert_eq!(flags, [32, GAP]);
    }
}

#[test]
fn lossy_timed_flow_delivers_whole_messages_or_reports_the_break() {
    let mut net = net(TIMED, 0);
    net.sink(3, None);
    join(&mut net);
    net.faults = Faults {
        loss: 0.05,
        ..LOSSLESS
    };
    for n in 0..900 {
        let more = n % 3 != 2;
        send(&mut net, payload(n), SendOptions { more, ..MORE });
        net.run_for(ms(5));
    }
    net.run_for(ms(1_000));
    let (mut parts, mut whole) = (Vec::new(), 0);
    for (_, got) in &net.nodes[3].got[&att(3)] {
        if got.flags & GAP != 0 {
            parts.clear();
        }
        parts.push(net::number(&got.data));
        if got.flags & 32 == 0 {
            let first = parts[0] / 3 * 3;
            assert_eq!(std::mem::take(&mut parts), range(first..first + 3));
            whole += 1;
        }
    }
    assert!((150..280).contains(&whole), "{whole}");
}

/// A chain with a sink at its end, after one frame.
fn open_chain() -> Net {
    let mut net = net(Class::Complete, 64);
    net.sink(3, None);
    join(&mut net);
    net.stream(0, 0, 1, ms(2_000));
    net
}

#[test]
fn lone_frame_costs_about_one_control_frame_per_link() {
    let mut net = open_chain();
    let received = |net: &Net| -> usize { net.nodes.iter().map(|node| node.verdicts.len()).sum() };
    let before = received(&net);

    net.stream(0, 1, 50, ms(1_000));

    assert_eq!(net.numbers(3), range(0..51));
    let data = 50 * 3;
    let control = received(&net) - before - data;
    assert!(control <= data * 5 / 4, "{control} control frames");
}

#[test]
fn lone_frames_expire_at_every_node() {
    let mut net = open_chain();
    net.stream(0, 1, 3, ms(1_000));

    net.run_for(KEEP_FOR + ms(2_000));

    for node in 0..4 {
        assert_eq!(net.stats(node, 0).progress.held, 0, "node {node}");
    }
}
