//! The delivery policy of complete flows: patience, skipping, and memory.

use opus_model::Class;
use opus_relay::{Behind, Command, Config, Event, Policy};

use crate::net::{
    self, BOOT, Faults, LOSSLESS, Net, OVERLAY, att, id, payload,
    programs::{KEEP_FOR, PATIENCE, ms, policy, range},
};

/// The chain 0, 1, 2, 3, and 4 below 0. All but the source 0 receive.
fn net(policy: Policy, faults: Faults) -> Net {
    let mut net = Net::new(5, Class::Complete, Config::default(), 1, faults);
    net.policy(policy);
    net.tree(&[None, Some(0), Some(1), Some(2), Some(0)]);
    net.source(0, BOOT | 1);
    for node in 1..5 {
        net.sink_with_last(node, 0);
    }
    net.run_for(ms(500));
    net
}

#[test]
#[ignore = "slow"]
fn failed_receiver_delays_the_others_by_at_most_the_patience() {
    let faults: [fn(&mut Net, usize); 3] = [
        |net, node| net.kill(node),
        |net, node| net.nodes[node].alive = false,
        |net, node| net.nodes[node].stuck.push(att(node)),
    ];
    for (kind, fail) in faults.into_iter().enumerate() {
        for victim in 1..4 {
            let mut net = net(policy(Behind::Wait, 8_192), LOSSLESS);
            net.feed(0..100, 8);
            assert_eq!(net.stats(0, 0).progress.left_behind, 0);
            fail(&mut net, victim);
            // These fill the window at once, so that the whole wait shows.
            let began = net.now;
            for n in 100..2_148 {
                net.stream(0, n, 1, ms(0));
            }
            net.feed(2_148..2_149, 8);
            let wait = net.now - began;
            assert!(
                net.stats(0, 0).progress.left_behind > BOOT,
                "{kind} {victim}"
            );
            assert!(wait > PATIENCE / 2, "{kind} {victim}: {wait:?}");
            assert!(wait <= PATIENCE + ms(100), "{kind} {victim}: {wait:?}");
            assert!(net.feed(2_149..7_000, 8) < ms(200), "{kind} {victim}");
            if victim < 3 && !net.nodes[victim].alive {
                net.attach(victim + 1, 4);
            }
            net.run_for(ms(2_000));
            for node in (1..5).filter(|&node| node != victim) {
                assert_eq!(net.numbers(node), range(0..7_000), "{kind} {victim} {node}");
                assert_eq!(net.gaps(node), 0);
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn stalled_sink_continues_from_kept_frames_or_sees_a_gap() {
    for (keep_kib, gaps) in [(8_192, 0), (64, 1)] {
        let mut net = net(policy(Behind::Wait, keep_kib), LOSSLESS);
        net.nodes[2].stuck.push(att(2));
        net.feed(0..6_000, 1_000);
        net.unstick(2);
        net.feed(6_000..6_100, 1_000);
        net.run_for(ms(1_000));
        net.assert_gaps_are_reported(2, 6_099);
        assert_eq!(net.gaps(2), gaps);
        assert_eq!(net.numbers(3), range(0..6_100));
    }
}

#[test]
fn source_waits_for_a_slow_but_active_sink() {
    let mut net = net(policy(Behind::Wait, 0), LOSSLESS);
    net.nodes[3].stuck.push(att(3));
    let mut sent = 0;
    for _ in 0..12 {
        while net.send(0, &[net::programs::sized(sent, 1_000)]).is_ok() {
            sent += 1;
        }
        net.run_for(PATIENCE * 3 / 4);
        let (att, frames, bytes) = (att(3), 100, 0);
        net.command(3, Command::Taken { att, frames, bytes });
    }
    assert!(sent <= 1_024 + 12 * 100, "{sent}");
    net.unstick(3);
    net.run_for(ms(1_000));
    assert_eq!(net.numbers(3), range(0..sent));
}

#[test]
fn idle_flow_does_not_use_up_the_patience() {
    let faults = Faults {
        delay: ms(150),
        ..LOSSLESS
    };
    let mut net = net(policy(Behind::Wait, 0), faults);
    for n in 0..3 {
        net.run_for(KEEP_FOR * 2);
        assert!(
            net.nodes
                .iter()
                .all(|node| node.forward.poll_timeout().is_none())
        );
        net.stream(0, n, 1, ms(0));
    }
    net.run_for(ms(3_000));
    assert_eq!(net.numbers(3), [0, 1, 2]);
    let mut events = net.nodes.iter().flat_map(|node| &node.events);
    assert!(!events.any(|event| matches!(event, Event::SlowBranch { .. })));
}

#[test]
fn implied_policy_waits_30_s_for_a_stalled_sink_and_detaches_it() {
    let mut net = net(Policy::implied(Class::Complete), LOSSLESS);
    net.nodes[3].stuck.push(att(3));
    assert!(net.feed(0..3_000, 8) > ms(28_000));
    let (overlay, att) = (OVERLAY, att(3));
    assert!(net.has_event(3, &Event::SlowSink { overlay, att }));
    assert!(net.stats(0, 0).progress.left_behind > BOOT);
    net.kill(2);
    assert!(net.feed(3_000..6_000, 8) < PATIENCE);
}

#[test]
fn skipping_source_never_waits_and_slow_sinks_see_gaps() {
    let mut net = net(policy(Behind::Skip, 1_024), LOSSLESS);
    net.nodes[1].stuck.push(att(1));
    net.unread.insert((2, 3));
    assert_eq!(net.feed(0..1_500, 16 << 10), ms(0));
    assert!(net.ring_bytes_max() < 9 << 20);
    net.unstick(1);
    net.read_again(2, 3);
    assert_eq!(net.feed(1_500..2_000, 16 << 10), ms(0));
    net.run_for(ms(1_000));
    for (node, has_gaps) in [(1, true), (2, false), (3, true), (4, false)] {
        net.assert_gaps_are_reported(node, 1_999);
        assert_eq!(net.gaps(node) > 0, has_gaps, "{node}");
    }
    assert_eq!(net.stats(0, 0).progress.stable, BOOT + 2_000);
}

#[test]
fn sink_behind_a_slow_link_gets_its_share_of_a_skipping_source() {
    let mut net = net(policy(Behind::Skip, 0), LOSSLESS);
    // Half of the source's 16 MB/s.
    net.rate = Some(8 << 20);
    net.feed(0..4_000, 16 << 10);
    net.run_for(ms(4_000));
    net.assert_gaps_are_reported(4, 3_999);
    let share = net.numbers(4).len() as f64 / 4_000.0;
    assert!((0.4..0.8).contains(&share), "{share}");
}

#[test]
#[ignore = "slow"]
fn kept_frames_stay_within_the_memory_of_the_node() {
    const TOTAL: usize = 2 << 20;
    let huge = Policy::new(Behind::Wait, PATIENCE, u64::MAX, KEEP_FOR);
    for bytes in [8, 4_000] {
        let mut net = net(huge, LOSSLESS);
        for node in &mut net.nodes {
            node.forward.set_ring_bytes(TOTAL);
        }
        for round in 0..15 {
            net.feed(round * 1_000..(round + 1) * 1_000, bytes);
            assert!(net.ring_bytes_max() <= TOTAL);
        }
        net.run_for(ms(2_000));
        assert_eq!(net.numbers(3), range(0..15_000));
        assert!(
            net.nodes[1].forward.ring_bytes() > TOTAL / 4,
            "it keeps what fits"
        );
        net.run_for(KEEP_FOR);
        assert_eq!(net.ring_bytes_max(), 0);
    }
}

#[test]
fn sink_that_attached_under_another_source_receives_the_returning_one() {
    let mut net = net(policy(Behind::Wait, 8_192), LOSSLESS);
    let (overlay, att) = (OVERLAY, att(3));
    net.stream(0, 0, 3, ms(200));
    net.command(3, Command::SinkGone { overlay, att });
    net.source(4, BOOT | 1);
    net.run_for(ms(1_000));
    net.sink_with_last(3, 5);
    net.source(0, BOOT | 1);
    net.send(0, &[payload(3)]).expect("the window is empty");
    net.run_for(ms(1_000));
    assert_eq!(net.numbers_of(3, id(0)), [0, 1, 2, 3]);
}

#[test]
fn skipping_source_learns_that_it_has_overtaken_a_sink() {
    let mut net = net(policy(Behind::Skip, 0), LOSSLESS);
    net.nodes[3].stuck.push(att(3));
    for batch in 0..20 {
        net.feed(batch * 50..(batch + 1) * 50, 32_000);
        net.run_for(ms(30));
    }
    net.unstick(3);
    net.run_for(ms(1_000));

    assert!(net.numbers(3).len() < 1_000);
    assert!(net.stats(0, 0).progress.left_behind > BOOT);
}
