//! The timed classes in a network: at most once, in order, and never after the deadline.

use std::time::Duration;

use opus_core::Time;
use opus_model::Class;
use opus_relay::{Command, Config, Event};

use crate::net::{BOOT, Faults, LOSSLESS, Net, OVERLAY, att, commands::edges, id, number, payload};

const DEADLINE: Duration = Duration::from_millis(200);
const TIMED: Class = Class::Timed { deadline: DEADLINE };
const PERIOD: Duration = Duration::from_millis(1);

/// 0 - 1 - {2, 3}, 3 - 4: sinks at 2 and 4, with three and two links to the source.
fn net(faults: Faults) -> Net {
    let mut net = Net::new(5, TIMED, Config::default(), 1, faults);
    net.start(&[None, Some(0), Some(1), Some(1), Some(3)], [2, 4]);
    net
}

/// The source at node 0 and one sink, not yet connected.
fn without_edges(nodes: usize, sink: usize) -> Net {
    let mut net = Net::new(nodes, TIMED, Config::default(), 1, LOSSLESS);
    net.source(0, BOOT | 1);
    net.sink(sink, None);
    net
}

/// Streams frames and checks order and deadlines at each sink. Returns the delivery counts.
/// `extra_delay` is the minimum link delay beyond the configured one.
fn stream_and_check(net: &mut Net, count: u64, extra_delay: Duration) -> [u64; 2] {
    let first = net.now;
    net.stream(0, 0, count, PERIOD);
    net.run_for(Duration::from_secs(5));
    [2, 4].map(|node| {
        let got = &net.nodes[node].got[&att(node)];
        for two in got.windows(2) {
            assert!(
                number(&two[0].1.data) < number(&two[1].1.data),
                "order at {node}"
            );
        }
        for (at, delivery) in got {
            let millis = number(&delivery.data);
            let sent = first + Duration::from_millis(millis);
            assert!(
                *at - sent <= DEADLINE + extra_delay,
                "frame {millis} took {:?}",
                *at - sent
            );
            assert_eq!(delivery.seq, BOOT + 1 + millis, "a gap stays visible");
        }
        got.len() as u64
    })
}

#[test]
fn lossless_links_deliver_all_frames_in_time() {
    let mut net = net(LOSSLESS);
    assert_eq!(
        stream_and_check(&mut net, 10_000, Duration::ZERO),
        [10_000, 10_000]
    );
    let stats = net.stats(4, 0);
    assert_eq!((stats.on_time, stats.late, stats.lost), (10_000, 0, 0));
    // The latency of three 10 ms links is known without comparing clocks.
    assert_eq!(stats.latency.max(), Some(Duration::from_millis(30)));
}

#[test]
fn loss_and_reordering_make_no_frame_late() {
    let faults = Faults {
        jitter: Duration::from_millis(8),
        loss: 0.01,
        copies: 0.02,
        ..LOSSLESS
    };
    let mut net = net(faults);
    let got = stream_and_check(&mut net, 10_000, Duration::ZERO);
    for (node, links, got) in [(2, 2, got[0]), (4, 3, got[1])] {
        let stats = net.stats(node, 0);
        assert_eq!(stats.on_time, got);
        assert_eq!(stats.late, 0, "ordering makes nothing late");
        let due = stats.on_time + stats.lost;
        assert!(
            (9_990..=10_000).contains(&due),
            "{due} accounted for at {node}"
        );
        let share = got as f64 / 10_000.0;
        let expected = 0.99_f64.powi(links);
        assert!(
            (share - expected).abs() < 0.004,
            "{share} of {expected} at {node}"
        );
    }
}

#[test]
fn missing_frame_delays_successors_only_until_its_deadline() {
    let mut net = net(LOSSLESS);
    net.stream(0, 0, 100, PERIOD);
    net.run_for(Duration::from_millis(100));
    let before = net.numbers(2).len();
    assert_eq!(before, 100);
    net.faults.loss = 1.0;
    let lost_at = net.now;
    net.stream(0, 100, 1, PERIOD);
    net.faults.loss = 0.0;
    net.stream(0, 101, 20, PERIOD);
    net.run_for(Duration::from_secs(1));
    let got = &net.nodes[2].got[&att(2)];
    assert_eq!(got.len(), 120);
    let after = got[100].0 - lost_at;
    assert!(
        after > Duration::from_millis(100) && after <= DEADLINE,
        "{after:?}"
    );
    assert_eq!(net.stats(2, 0).lost, 1);
}

#[test]
fn overloaded_link_drops_excess_and_delivers_the_rest() {
    let mut net = net(LOSSLESS);
    // Half the offered 1,000 frames/s of 72 bytes. Writing a frame takes 2 ms on each of three
    // links.
    net.rate = Some(36_000);
    net.run_for(Duration::from_secs(1));
    let got = stream_and_check(&mut net, 3_000, Duration::from_millis(6));
    assert!(got[0] > 1_300, "half of 3,000, and a queue: {got:?}");
    assert_eq!(net.stats(2, 0).on_time, got[0]);
    let dropped = net.stats(0, 0).dropped;
    assert!(
        dropped > 1_000,
        "the queue of the slow link drops them: {dropped}"
    );
}

#[test]
fn top_reveals_frames_lost_at_the_end() {
    let mut net = net(LOSSLESS);
    net.stream(0, 0, 100, PERIOD);
    net.run_for(Duration::from_millis(100));
    net.faults.loss = 1.0;
    net.stream(0, 100, 50, PERIOD);
    net.faults.loss = 0.0;
    net.run_for(Duration::from_secs(4));
    let stats = net.stats(4, 0);
    assert_eq!((stats.offered, stats.on_time, stats.lost), (150, 100, 50));
    let before = net.bytes_sent;
    net.run_for(Duration::from_secs(60));
    assert_eq!(net.bytes_sent, before, "an idle flow sends nothing");
}

#[test]
fn stalled_sink_keeps_the_latest_frames() {
    let mut config = Config::default();
    config.sink.unconsumed_frames = 8;
    config.sink.buffer_bytes = 160;
    let mut net = Net::new(2, TIMED, config, 1, LOSSLESS);
    net.start(&[None, Some(0)], [1]);
    net.nodes[1].stuck.push(att(1));
    net.stream(0, 0, 100, PERIOD);
    net.run_for(Duration::from_secs(1));
    assert_eq!(net.numbers(1).len(), 8);
    net.nodes[1].stuck.clear();
    net.command(
        1,
        Command::Taken {
            att: att(1),
            frames: 8,
            bytes: 64,
        },
    );
    net.run_for(Duration::from_secs(1));
    let got = &net.nodes[1].got[&att(1)];
    assert_eq!(net.numbers(1)[8..], (88..100).collect::<Vec<_>>());
    assert_eq!((got[8].1.flags, got[9].1.flags), (2, 0));
    assert_eq!(net.stats(1, 0).dropped, 80);
}

#[test]
fn parent_switch_delivers_no_duplicates() {
    let mut net = net(LOSSLESS);
    net.stream(0, 0, 100, PERIOD);
    net.tree(&[None, Some(0), Some(0), Some(1), Some(2)]);
    net.stream(0, 100, 200, PERIOD);
    net.run_for(Duration::from_secs(1));
    for node in [2, 4] {
        let got = net.numbers(node);
        assert!(got.windows(2).all(|two| two[0] < two[1]));
        assert!(
            got.len() >= 280,
            "only frames in flight may be lost: {}",
            got.len()
        );
    }
    let is_count =
        |event: &Event| matches!(event, Event::FlowCounts { .. } | Event::Progress { .. });
    let mut nodes = net.nodes.iter();
    assert!(
        nodes.all(|node| node.events.iter().all(is_count)),
        "no honest peer is blamed"
    );
}

#[test]
fn source_restart_causes_no_delay_or_loss() {
    let mut net = net(LOSSLESS);
    net.stream(0, 0, 100, PERIOD);
    net.run_for(Duration::from_millis(100));
    net.kill(0);
    net.restart(0);
    net.tree(&[None, Some(0), Some(1), Some(1), Some(3)]);
    net.source(0, 2 << 40 | 1);
    let at: Time = net.now;
    net.stream(0, 100, 100, PERIOD);
    net.run_for(Duration::from_secs(1));
    let got = &net.nodes[4].got[&att(4)];
    assert_eq!(net.numbers(4), (0..200).collect::<Vec<_>>());
    assert_eq!(got[100].0 - at, Duration::from_millis(30));
    assert_eq!(net.stats(4, 0).lost, 0);
}

#[test]
fn the_last_frame_of_a_stream_is_marked() {
    let mut net = net(LOSSLESS);
    let frames: Vec<_> = (0..3).map(payload).collect();
    let now = net.now;
    net.nodes[0]
        .forward
        .send(now, OVERLAY, 0, &frames, true, true)
        .unwrap();
    net.drain(0);
    net.run_for(Duration::from_secs(1));
    let flags: Vec<u8> = net.deliveries(4).map(|got| got.flags).collect();
    assert_eq!(flags, [0, 0, 4]);
}

#[test]
fn late_joiner_receives_unexpired_frames() {
    let mut net = without_edges(3, 2);
    // There are no edges yet, so the first two frames expire.
    net.stream(0, 0, 4, Duration::from_millis(80));
    net.tree(&[None, Some(0), None]);
    net.stream(0, 4, 1, Duration::from_millis(20));
    net.tree(&[None, Some(0), Some(1)]);
    net.stream(0, 5, 1, PERIOD);
    net.run_for(Duration::from_secs(1));
    assert_eq!(net.numbers(2), [2, 3, 4, 5]);
    assert_eq!(net.nodes[1].forward.ring_bytes(), 0);
}

#[test]
fn buffers_frames_until_their_edge_is_known() {
    let mut net = without_edges(2, 1);
    net.set_parent(1, 0);
    net.edges(0);
    net.stream(0, 0, 20, PERIOD);
    net.run_for(Duration::from_millis(30));
    assert_eq!(net.numbers(1), [0; 0], "1 does not know its parent");
    net.edges(1);
    net.stream(0, 20, 20, PERIOD);
    net.run_for(Duration::from_secs(1));
    assert_eq!(net.numbers(1), (0..40).collect::<Vec<u64>>());
}

#[test]
fn expired_early_frames_do_not_displace_later_ones() {
    let mut net = without_edges(2, 1);
    net.set_parent(1, 0);
    net.edges(0);
    net.stream(0, 0, 100, PERIOD);
    net.run_for(Duration::from_secs(2));
    net.stream(0, 100, 20, PERIOD);
    net.run_for(Duration::from_millis(30));
    net.edges(1);
    net.run_for(Duration::from_secs(1));
    assert_eq!(net.numbers(1), (100..120).collect::<Vec<u64>>());
}

#[test]
fn early_frames_from_a_non_parent_are_never_delivered() {
    let mut net = without_edges(3, 1);
    net.connect(0, 1);
    net.connect(0, 2);
    // Node 2 wrongly considers itself the parent of 1 and floods it with frames.
    net.connect(1, 2);
    net.set_parent(2, 0);
    net.edges(0);
    net.edges(2);
    net.command(2, edges(Some(id(0)), vec![id(1)]));
    net.stream(0, 0, 200, PERIOD);
    net.command(1, edges(Some(id(0)), vec![]));
    net.run_for(Duration::from_secs(1));
    assert_eq!(net.numbers(1), [0; 0]);
}
