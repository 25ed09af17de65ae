//! A restart of the source causes a gap exactly at the sinks that lack earlier frames.

use opus_model::Class;
use opus_relay::{Behind, Command, Config, Predecessor, SendOptions};

use crate::net::{
    BOOT, LOSSLESS, Net, OVERLAY, id, payload,
    programs::{KEEP_FOR, ms, policy, range},
};

const CHAIN: [Option<usize>; 3] = [None, Some(0), Some(1)];

/// A chain of three nodes, whose sink at node 2 has the frames 0 to 4.
fn chain() -> Net {
    let mut net = Net::new(3, Class::Complete, Config::default(), 1, LOSSLESS);
    net.policy(policy(Behind::Wait, 64));
    net.source(0, BOOT | 1);
    net.tree(&CHAIN);
    net.sink_with_last(2, 0);
    send(&mut net, 0, 5);
    net
}

/// Sends frames, and waits until slow receivers are left behind and notices are due.
fn send(net: &mut Net, first: u64, count: u64) {
    net.stream(0, first, count, ms(1));
    net.run_for(ms(5_000));
}

/// Restarts `nodes`. The source begins incarnation `boot`, and states `end`.
fn restart(net: &mut Net, nodes: &[usize], boot: u64, end: Option<u64>) {
    for &node in nodes {
        net.kill(node);
        net.restart(node);
    }
    net.policy(policy(Behind::Wait, 64));
    if let Some(seq) = end {
        let predecessor = Predecessor {
            seq,
            age: ms(5_000),
        };
        let forward = &mut net.nodes[0].forward;
        forward.set_predecessor(net.now, OVERLAY, id(0), predecessor);
    }
    net.source(0, (boot * BOOT) | 1);
    net.tree(&CHAIN);
}

fn resume(net: &mut Net) {
    let start = net.resumption(2);
    net.sink_from(2, start);
    net.run_for(ms(5_000));
}

/// Whether each notice for node 2 since the last call reports a gap.
fn notices(net: &mut Net) -> Vec<bool> {
    let notices = std::iter::from_fn(|| net.nodes[2].forward.poll_notice());
    notices.map(|notice| notice.has_gap).collect()
}

#[test]
fn returning_sink_has_a_gap_only_if_it_missed_frames() {
    for missed in [0, 3] {
        for restarts in 1..=2 {
            let mut net = chain();
            net.kill(2);
            send(&mut net, 5, missed);
            for boot in 2..2 + restarts {
                restart(&mut net, &[0, 1, 2], boot, Some(BOOT + 5 + missed));
            }
            resume(&mut net);
            assert_eq!(notices(&mut net), [missed > 0], "without a further frame");
            send(&mut net, 5 + missed, 2);
            net.assert_gaps_are_reported(2, 6 + missed);
            net.assert_no_offence();
        }
    }
}

#[test]
fn sink_below_a_cut_link_learns_of_its_gap() {
    for missed in [0, 3] {
        let mut net = chain();
        net.disconnect(0, 1);
        send(&mut net, 5, missed);
        restart(&mut net, &[0], 2, Some(BOOT + 5 + missed));
        net.run_for(ms(5_000));
        assert_eq!(notices(&mut net).contains(&true), missed > 0);
        send(&mut net, 5 + missed, 2);
        net.assert_gaps_are_reported(2, 6 + missed);
    }
}

#[test]
fn returning_sink_gets_both_incarnations_from_a_relay() {
    let mut net = chain();
    net.kill(2);
    send(&mut net, 5, 3);
    restart(&mut net, &[0], 2, Some(BOOT + 8));
    send(&mut net, 8, 2);
    restart(&mut net, &[2], 2, None);
    resume(&mut net);
    assert!(!notices(&mut net).contains(&true));
    assert_eq!(net.numbers_of(2, id(0)), range(0..10));
    assert_eq!(net.gaps(2), 0);
}

#[test]
fn new_relay_fetches_the_start_of_the_new_incarnation() {
    let mut net = chain();
    net.kill(2);
    restart(&mut net, &[0], 2, Some(BOOT + 5));
    send(&mut net, 5, 3);
    restart(&mut net, &[1], 2, None);
    net.run_for(ms(1_000));
    send(&mut net, 8, 1);
    restart(&mut net, &[2], 2, None);
    resume(&mut net);
    assert_eq!(net.numbers_of(2, id(0)), range(0..9));
    assert_eq!(net.gaps(2), 0);
}

#[test]
fn unknown_end_is_a_gap_and_unstated_one_only_after_absence() {
    let unknown = Predecessor::unknown_after(BOOT + 1, ms(0)).seq;
    for (end, is_away, gaps) in [(Some(unknown), false, 1), (None, false, 0), (None, true, 1)] {
        let mut net = chain();
        restart(&mut net, if is_away { &[0, 1, 2] } else { &[0] }, 2, end);
        resume(&mut net);
        send(&mut net, 5, 1);
        assert_eq!(net.gaps(2), gaps, "{end:?}, {is_away}");
    }
}

#[test]
fn sink_without_a_position_misses_frames_since_it_attached() {
    for (attached_ms, gaps) in [(4_000, 0), (6_000, 1)] {
        let mut net = chain();
        restart(&mut net, &[0, 1, 2], 2, Some(BOOT + 5));
        net.sink_attached_ago(2, ms(attached_ms));
        net.run_for(ms(5_000));
        assert_eq!(notices(&mut net).len(), gaps);
        send(&mut net, 5, 1);
        assert_eq!(net.gaps(2), gaps);
    }
}

#[test]
fn expired_frames_are_reported_without_a_further_frame() {
    let mut net = chain();
    net.kill(2);
    send(&mut net, 5, 3);
    net.run_for(KEEP_FOR);
    restart(&mut net, &[2], 1, None);
    resume(&mut net);
    assert_eq!(notices(&mut net), [true]);
}

/// Crashes the source, and lets node 1 take over. Returns the gaps reported at node 2.
fn gaps_of_takeover(mut net: Net) -> usize {
    net.run_for(ms(100));
    net.kill(0);
    net.tree(&[None, None, Some(1)]);
    net.source(1, BOOT | 1);
    net.run_for(ms(5_000));
    net.stream(1, 100, 1, ms(100));
    notices(&mut net).len() + net.gaps(2)
}

#[test]
fn takeover_is_a_gap_unless_the_end_is_known() {
    assert_eq!(gaps_of_takeover(chain()), 1, "crashed");

    let mut net = chain();
    net.policy(policy(Behind::Wait, 0));
    assert_eq!(gaps_of_takeover(net), 1, "closed before a notice is due");

    let mut net = chain();
    let last = SendOptions {
        last: true,
        ..SendOptions::default()
    };
    net.send_as(0, id(0), payload(5), last).unwrap();
    assert_eq!(gaps_of_takeover(net), 0, "ended");

    let mut net = chain();
    net.command(0, Command::SourceGone { overlay: OVERLAY });
    assert_eq!(gaps_of_takeover(net), 0, "detached");

    let mut net = chain();
    net.command(0, Command::SourceGone { overlay: OVERLAY });
    net.source(0, BOOT | 1);
    send(&mut net, 5, 1);
    assert_eq!(gaps_of_takeover(net), 1, "crashed after a return");
}
