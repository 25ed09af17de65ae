//! The complete class in a network: exactly-once, in-order delivery despite faults.

use std::time::Duration;

use bytes::Bytes;
use opus_core::{NodeId, Time};
use opus_model::Class;
use opus_relay::{Command, Config, Event, Forward};

use crate::net::{
    BOOT, CUT, Faults, KEY, LOSSLESS, Net, OVERLAY, att,
    commands::{START_SOURCE, open, root, sink_gone},
    id, payload,
    programs::{range, sized},
    window_of,
};

/// 0 - 1 - {2, 3}, 3 - 4.
const TREE: [Option<usize>; 5] = [None, Some(0), Some(1), Some(1), Some(3)];

pub(crate) fn net(faults: Faults) -> Net {
    let mut net = Net::new(5, Class::Complete, Config::default(), 1, faults);
    net.start(&TREE, 1..5);
    net.run_for(Duration::from_millis(500));
    net
}

#[test]
fn lossless_links_deliver_in_order_without_retransmission() {
    let mut net = net(LOSSLESS);
    net.stream(0, 0, 3_000, Duration::from_micros(200));
    net.run_for(Duration::from_secs(2));
    for node in 1..5 {
        assert_eq!(net.numbers(node), range(0..3_000), "sink {node}");
        let stats = net.stats(node, 0);
        assert_eq!((stats.resent, stats.duplicates, stats.repaired), (0, 0, 0));
        assert_eq!(stats.progress.stable, BOOT + 3_000);
        assert!(
            stats.progress.held <= 1_024,
            "only the tail is kept: {}",
            stats.progress.held
        );
    }
    let stable = Event::Stable {
        source: id(0),
        overlay: OVERLAY,
        flow: 0,
        seq: BOOT + 3_000,
    };
    let is_stable = |event: &&Event| matches!(event, Event::Stable { .. });
    assert_eq!(net.nodes[0].events.iter().rfind(is_stable), Some(&stable));
    let latency = net.stats(4, 0).latency;
    assert_eq!(latency.count(), 3_000);
}

/// Switches node 4 from parent 3 to 1 mid-stream. Returns the source's stable position 4 s after
/// the last frame.
fn stable_after_a_move(announced: bool) -> u64 {
    let mut net = net(LOSSLESS);
    net.stream(0, 0, 200, Duration::from_millis(1));
    if announced {
        let (overlay, child) = (OVERLAY, id(4));
        net.command(3, Command::ChildMoved { overlay, child });
    }
    net.set_parent(4, 1);
    for node in [1, 4, 3] {
        net.edges(node);
    }
    net.stream(0, 200, 600, Duration::from_millis(1));
    net.run_for(Duration::from_secs(4));
    assert_eq!(net.numbers(4), range(0..800), "the switch loses no frames");
    net.stats(0, 0).progress.stable
}

#[test]
fn announced_parent_switch_delays_the_source_only_briefly() {
    assert_eq!(stable_after_a_move(true), BOOT + 800);
    assert!(
        stable_after_a_move(false) < BOOT + 800,
        "an unannounced switch causes a hold of 30 s"
    );
}

#[test]
fn idle_network_sends_nothing() {
    let mut net = net(LOSSLESS);
    net.stream(0, 0, 100, Duration::from_millis(1));
    net.run_for(Duration::from_secs(3));
    let before = net.bytes_sent;
    net.run_for(Duration::from_secs(60));
    assert_eq!(net.bytes_sent, before);
}

#[test]
fn delivers_in_order_despite_loss_reordering_and_duplicates() {
    let faults = Faults {
        delay: Duration::from_millis(10),
        jitter: Duration::from_millis(5),
        loss: 0.1,
        copies: 0.02,
    };
    let mut net = net(faults);
    net.stream(0, 0, 5_000, Duration::from_millis(1));
    net.run_for(Duration::from_secs(5));
    for node in 1..5 {
        assert_eq!(net.numbers(node), range(0..5_000), "sink {node}");
    }
    let sent: u64 = (0..5).map(|node| net.stats(node, 0).copies).sum();
    // Four links lose 10 % of all sends, including retransmissions, so the minimum is 1 / 0.9.
    let ratio = sent as f64 / (4.0 * 5_000.0);
    assert!(
        ratio < 1.0 / 0.9 + 0.06,
        "{ratio} copies per frame and link"
    );
}

#[test]
fn crash_of_an_inner_node_loses_no_frames() {
    let mut net = net(LOSSLESS);
    // Remove its sink, or the source would wait for it once the window is full.
    net.command(1, sink_gone(att(1)));
    net.stream(0, 0, 500, Duration::from_millis(1));
    net.kill(1);
    net.edges(0);
    net.stream(0, 500, 300, Duration::from_millis(1));
    net.tree(&[None, None, Some(0), Some(0), Some(3)]);
    net.stream(0, 800, 1_200, Duration::from_millis(1));
    net.run_for(Duration::from_secs(2));
    for node in 2..5 {
        assert_eq!(net.numbers(node), range(0..2_000), "sink {node}");
    }
    let got = &net.nodes[4].got[&att(4)];
    let stall = got.windows(2).map(|two| two[1].0 - two[0].0).max().unwrap();
    // 300 ms without a parent plus one round trip to fetch. The source keeps sending meanwhile.
    assert!(stall < Duration::from_millis(400), "{stall:?}");
}

#[test]
fn restarted_sink_resumes_without_gap_or_duplicate() {
    let mut net = net(LOSSLESS);
    net.stream(0, 0, 400, Duration::from_millis(1));
    net.kill(3);
    net.edges(1);
    net.stream(0, 400, 400, Duration::from_millis(1));
    let resume = net.deliveries(3).last().map(|got| got.seq);
    net.restart(3);
    net.tree(&TREE);
    net.command(3, root(0));
    net.run_for(Duration::from_millis(300));
    net.sink(3, resume);
    net.stream(0, 800, 400, Duration::from_millis(1));
    net.run_for(Duration::from_secs(2));
    for node in [1, 2, 3, 4] {
        assert_eq!(net.numbers(node), range(0..1_200), "sink {node}");
    }
    assert_eq!(net.losses(3), 0);
}

#[test]
fn sink_receives_every_frame_after_attaching() {
    let mut net = Net::new(3, Class::Complete, Config::default(), 1, LOSSLESS);
    net.start(&[None, Some(0), None], [1]);
    net.stream(0, 0, 100, Duration::from_millis(1));
    net.sink(2, None);
    net.tree(&[None, Some(0), Some(1)]);
    net.stream(0, 100, 100, Duration::from_millis(1));
    net.run_for(Duration::from_secs(1));
    let got = net.numbers(2);
    assert_eq!(got, range(got[0]..200));
    assert!(
        got[0] <= 100,
        "the first frame after the attachment is due: {}",
        got[0]
    );
}

#[test]
fn restarted_source_continues_with_a_new_incarnation() {
    let mut net = net(LOSSLESS);
    net.stream(0, 0, 300, Duration::from_millis(1));
    net.run_for(Duration::from_millis(100));
    net.kill(0);
    net.edges(1);
    net.run_for(Duration::from_secs(1));
    net.restart(0);
    net.tree(&TREE);
    net.source(0, 2 << 40 | 1);
    net.stream(0, 300, 300, Duration::from_millis(1));
    net.run_for(Duration::from_secs(2));
    for node in 1..5 {
        assert_eq!(net.numbers(node), range(0..600), "sink {node}");
        let seqs: Vec<u64> = net.deliveries(node).map(|got| got.seq).collect();
        assert_eq!((seqs[299], seqs[300]), (BOOT + 300, 2 * BOOT + 1));
    }
    assert!(net.send(0, &[payload(600)]).is_ok());
}

#[test]
fn reopened_overlay_does_not_reuse_sequence_numbers() {
    let mut forward = Forward::new(Config::default(), NodeId::from_index(0));
    let begin = |forward: &mut Forward| {
        forward.command(Time::ZERO, open(Class::Complete, KEY));
        forward.command(Time::ZERO, START_SOURCE);
        let frames = [payload(0), payload(1)];
        let sent = forward.send(Time::ZERO, OVERLAY, 0, &frames, false, false);
        sent.unwrap().seq
    };
    assert_eq!(begin(&mut forward), BOOT + 1);
    forward.command(Time::ZERO, Command::Close { overlay: OVERLAY });
    assert_eq!(begin(&mut forward), BOOT + 3);
}

#[test]
fn former_source_frames_arrive_after_a_source_change() {
    let mut net = net(LOSSLESS);
    net.sink(0, None);
    // The former source's channel is down, so its last frames have not left it.
    net.disconnect(0, 1);
    net.stream(0, 0, 50, Duration::from_millis(1));
    net.connect(0, 1);
    net.command(0, Command::SourceGone { overlay: OVERLAY });
    // Node 3 is the new root, and 0 a leaf below 1.
    net.tree(&[Some(1), Some(3), Some(1), None, Some(3)]);
    net.source(3, 7 << 40 | 1);
    net.stream(3, 1_000, 50, Duration::from_millis(1));
    net.run_for(Duration::from_secs(3));
    for node in [0, 1, 2, 3, 4] {
        let mut got = net.numbers(node);
        let of_new: Vec<u64> = got.iter().copied().filter(|&n| n >= 1_000).collect();
        got.retain(|&n| n < 1_000);
        assert_eq!(got, range(0..50), "former source, at {node}");
        assert_eq!(of_new, range(1_000..1_050), "new source, at {node}");
    }
}

#[test]
fn stalled_sink_is_cut_off_after_30_s() {
    let mut config = window_of(64);
    config.sink.unconsumed_frames = 16;
    let mut net = Net::new(3, Class::Complete, config, 1, LOSSLESS);
    net.start(&[None, Some(0), Some(1)], [1, 2]);
    net.nodes[2].stuck.push(att(2));
    net.run_for(Duration::from_secs(1));
    net.stream(0, 0, 200, Duration::from_millis(1));
    net.run_for(Duration::from_secs(2));
    assert_eq!(net.numbers(1), range(0..200));
    let (overlay, att) = (OVERLAY, att(2));
    assert!(net.has_event(2, &Event::SlowSink { overlay, att }));
    let cut = |event: &Event| matches!(event, Event::SlowBranch { .. });
    assert!(
        !net.nodes.iter().any(|node| node.events.iter().any(cut)),
        "the branch itself is fine"
    );
    assert_eq!(net.numbers(2).len(), 16, "limited to its unconsumed frames");
}

#[test]
fn silent_branch_is_cut_off_after_30_s() {
    let mut net = Net::new(3, Class::Complete, window_of(64), 1, LOSSLESS);
    net.start(&[None, Some(0), Some(0)], [1, 2]);
    net.run_for(Duration::from_secs(1));
    // The channel closes without the overlay noticing.
    net.disconnect(0, 2);
    net.stream(0, 0, 200, Duration::from_millis(1));
    net.run_for(Duration::from_secs(2));
    assert_eq!(net.numbers(1), range(0..200));
    let cut = Event::SlowBranch {
        overlay: OVERLAY,
        child: id(2),
    };
    assert!(net.has_event(0, &cut));
    // After reconnecting, it skips the evicted frames and receives the rest in order.
    net.connect(0, 2);
    net.stream(0, 200, 100, Duration::from_millis(1));
    net.run_for(Duration::from_secs(2));
    let got = net.numbers(2);
    assert_eq!(got, range(got[0]..300));
}

#[test]
fn back_pressure_keeps_the_source_within_its_window() {
    let mut net = Net::new(2, Class::Complete, window_of(32), 1, LOSSLESS);
    net.start(&[None, Some(0)], [1]);
    net.run_for(Duration::from_secs(1));
    let batch: Vec<_> = (0..32).map(payload).collect();
    assert_eq!(net.send(0, &batch).unwrap().n, 32);
    assert!(net.send(0, &batch).is_err());
    assert_eq!(net.stats(0, 0).refused, 32);
    net.run_for(Duration::from_secs(1));
    assert!(net.has_event(0, &Event::WindowOpen { overlay: OVERLAY }));
    assert_eq!(net.send(0, &batch).unwrap().seq, BOOT + 33);
}

#[test]
fn recovers_from_partition_within_two_digest_intervals() {
    let mut net = net(LOSSLESS);
    net.stream(0, 0, 200, Duration::from_millis(1));
    net.disconnect(1, 3);
    net.stream(0, 200, 500, Duration::from_millis(10));
    net.connect(1, 3);
    net.run_for(Duration::from_millis(420));
    for node in [3, 4] {
        assert_eq!(net.numbers(node), range(0..700), "sink {node}");
    }
}

/// Bytes needed for 20,000 frames of 1 KiB over two links, one per millisecond. `cut` interrupts
/// the first link for 5 s: `Some(true)` closes the channel, `Some(false)` drops frames silently.
fn bytes_over_two_links(loss: f64, cut: Option<bool>) -> u64 {
    let faults = Faults { loss, ..LOSSLESS };
    let mut net = Net::new(3, Class::Complete, Config::default(), 1, faults);
    net.start(&[None, Some(0), Some(1)], [2]);
    net.run_for(Duration::from_millis(500));
    let mut heals = None;
    for n in 0..20_000_u64 {
        if let Some(announced) = cut.filter(|_| n == 10_000) {
            net.others.extend([((0, 1), CUT), ((1, 0), CUT)]);
            heals = Some(net.now + Duration::from_secs(5));
            if announced {
                net.disconnect(0, 1);
            }
        }
        let frame = [sized(n, 1_024)];
        // The source blocks when it is a window ahead.
        while net.send(0, &frame).is_err() {
            net.run_for(Duration::from_millis(1));
            if heals.take_if(|at| *at <= net.now).is_some() {
                net.others.clear();
                net.connect(0, 1);
            }
        }
        net.run_for(Duration::from_millis(1));
    }
    assert!(heals.is_none(), "the window spans less than the partition");
    net.run_for(Duration::from_secs(5));
    assert_eq!(net.numbers(2), range(0..20_000));
    net.bytes_sent
}

#[test]
#[ignore = "slow"]
fn loss_and_partition_add_at_most_15_percent_traffic() {
    let lossless = bytes_over_two_links(0.0, None) as f64;
    for cut in [None, Some(true), Some(false)] {
        let ratio = bytes_over_two_links(0.1, cut) as f64 / lossless;
        println!("cut: {cut:?}, {ratio:.4} x the bytes of lossless links");
        assert!(ratio <= 1.15, "cut: {cut:?}, {ratio}");
    }
}

#[test]
fn skips_unrecoverable_frames() {
    let mut config = window_of(16);
    config.buffers.tail_bytes = 0;
    let mut net = Net::new(3, Class::Complete, config, 1, LOSSLESS);
    net.start(&[None, Some(0), Some(0)], [1, 2]);
    net.run_for(Duration::from_secs(1));
    net.stream(0, 0, 10, Duration::from_millis(1));
    net.disconnect(0, 2);
    net.stream(0, 10, 100, Duration::from_millis(1));
    net.run_for(Duration::from_secs(2));
    // Node 2 returns after being cut off. Its frames were evicted, and no new frame reveals that.
    net.connect(0, 2);
    net.run_for(Duration::from_secs(2));
    assert_eq!(net.stats(0, 0).progress.acked, BOOT + 110);
    let batch: Vec<_> = (110..126).map(payload).collect();
    assert_eq!(
        net.send(0, &batch).map(|sent| sent.n),
        Ok(16),
        "the whole window is free"
    );
    net.run_for(Duration::from_secs(2));
    let got = net.numbers(2);
    assert_eq!(got.last(), Some(&125));
    assert_eq!(net.losses(2), 1);
    assert_eq!(net.gaps(2), 1, "the sink sees the loss flag");
}

#[test]
fn small_rings_slow_a_stream_down_without_repeating_it() {
    const FRAMES: usize = 600;
    const RING_BYTES: usize = 1 << 20;
    for limited in [0, 3] {
        let mut net = net(LOSSLESS);
        net.nodes[limited].forward.set_ring_bytes(RING_BYTES);
        net.nodes[4].stuck.push(att(4));
        let (frame, mut sent) = (Bytes::from(vec![7; 48 << 10]), 0);
        for round in 0..1_200 {
            if round == 200 {
                resume(&mut net, 4);
            }
            while sent < FRAMES && net.send(0, std::slice::from_ref(&frame)).is_ok() {
                sent += 1;
            }
            net.run_for(Duration::from_millis(25));
            let held = net.nodes[limited].forward.ring_bytes();
            assert!(held <= RING_BYTES + (128 << 10), "{limited}: {held}");
        }
        assert_eq!(net.nodes[4].got[&att(4)].len(), FRAMES, "{limited}");
        let resent = net.stats(1, 0).resent;
        assert!(
            resent <= 200,
            "{limited}: {resent}, more than the first window"
        );
    }
}

/// Makes the stalled sink at `node` consume its pending and future deliveries.
fn resume(net: &mut Net, node: usize) {
    net.nodes[node].stuck.clear();
    let given = &net.nodes[node].got[&att(node)];
    let taken = Command::Taken {
        att: att(node),
        frames: given.len().try_into().expect("a few frames"),
        bytes: given.iter().map(|(_, it)| it.data.len() as u64).sum(),
    };
    net.command(node, taken);
}
