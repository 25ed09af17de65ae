//! Timed flows under a policy with failover: keepalives, catch-up on new edges, and bursts.

use std::ops::Range;

use bytes::Bytes;
use opus_model::Class;
use opus_relay::{Behind, Command, Config, Event, Policy};

use crate::net::{
    self, BOOT, CUT, LOSSLESS, Net, OVERLAY,
    commands::root,
    id,
    programs::{ms, policy, range, sized},
};

/// Payload of a frame of live video.
const FRAME_BYTES: usize = 60_000;

fn plain() -> Policy {
    policy(Behind::Skip, 0)
}

/// A tree of `parents` with a sink at every node, and no source yet.
fn tree(parents: &[Option<usize>]) -> Net {
    let class = Class::Timed {
        deadline: ms(8_000),
    };
    let mut net = Net::new(parents.len(), class, Config::default(), 1, LOSSLESS);
    net.policy(plain().with_failover());
    net.tree(parents);
    for node in 0..parents.len() {
        net.sink(node, None);
    }
    net.run_for(ms(100));
    net
}

/// Node 0 is the source, and feeds nodes 1 and 2. Below node 1 are node 3 and then node 4.
fn fork() -> Net {
    let mut net = tree(&[None, Some(0), Some(0), Some(1), Some(3)]);
    net.source(0, BOOT | 1);
    net
}

/// Sends a burst from `node`, and waits for `pause_ms`.
fn burst(net: &mut Net, node: usize, numbers: Range<u64>, pause_ms: u64) {
    let frames: Vec<Bytes> = numbers.map(|n| sized(n, FRAME_BYTES)).collect();
    net.send(node, &frames).expect("the node has a source");
    net.run_for(ms(pause_ms));
}

/// The neighbours that `node` has reported as silent.
fn suspects(net: &Net, node: usize) -> Vec<u32> {
    let suspect = |event: &Event| {
        if let Event::Liveness {
            peer,
            is_silent: true,
            ..
        } = event
        {
            Some(peer.index())
        } else {
            None
        }
    };
    net.nodes[node].events.iter().filter_map(suspect).collect()
}

#[test]
fn only_neighbours_of_a_frozen_node_report_silence() {
    let mut net = fork();
    burst(&mut net, 0, 0..13, 5_000);
    assert!((0..5).all(|node| suspects(&net, node).is_empty()));
    net.nodes[1].alive = false;
    net.run_for(ms(400));
    let all = [0, 2, 3, 4].map(|node| suspects(&net, node));
    assert_eq!(all, [vec![1], vec![], vec![1], vec![]]);
}

#[test]
fn late_timers_and_uneven_links_keep_the_reports_right() {
    let mut net = fork();
    net.lag = ms(7);
    net.faults.jitter = ms(120);
    burst(&mut net, 0, 0..13, 20_000);
    assert_eq!(suspects(&net, 3), []);
    net.nodes[1].alive = false;
    net.run_for(ms(1_000));
    assert_eq!(suspects(&net, 3), [1]);
}

#[test]
fn keepalives_end_after_the_stream_without_a_suspicion() {
    let mut net = fork();
    burst(&mut net, 0, 0..13, 40_000);
    for node in 0..5 {
        assert_eq!(suspects(&net, node), []);
        assert_eq!(net.nodes[node].forward.poll_timeout(), None);
    }
}

#[test]
fn new_parent_sends_exactly_the_missing_frames() {
    let mut net = fork();
    burst(&mut net, 0, 0..5, 500);
    net.nodes[1].alive = false;
    burst(&mut net, 0, 5..30, 1_000);
    net.attach(3, 2);
    // These frames reach the new parent before the child's holdings do.
    burst(&mut net, 0, 30..40, 200);
    assert_eq!(net.numbers(4), range(0..40));
    assert_eq!(net.sends[&(2, 3)], 35);
    assert_eq!(net.sends.get(&(3, 2)), None);
    net.assert_no_offence();
}

#[test]
fn reopened_channel_catches_up() {
    let mut net = fork();
    burst(&mut net, 0, 0..5, 100);
    net.disconnect(1, 3);
    burst(&mut net, 0, 5..20, 2_000);
    net.connect(1, 3);
    net.run_for(ms(200));
    assert_eq!(net.numbers(4), range(0..20));
    assert_eq!(net.sends[&(1, 3)], 20);
}

#[test]
fn former_parent_drops_its_queue() {
    let mut net = fork();
    net.unread.insert((1, 3));
    burst(&mut net, 0, 0..13, 100);
    assert_eq!(net.nodes[1].forward.queued(id(3)).0, 13);
    net.attach(3, 2);
    assert_eq!(net.nodes[1].forward.queued(id(3)).0, 0);
}

#[test]
fn newcomer_gets_only_the_newest_frame_of_the_past() {
    let mut net = fork();
    net.kill(4);
    burst(&mut net, 0, 0..13, 1_000);
    net.restart(4);
    net.policy(plain().with_failover());
    net.command(4, root(0));
    net.sink(4, None);
    net.attach(4, 2);
    net.run_for(ms(200));
    assert_eq!(net.numbers(4), [12]);
}

#[test]
fn frames_of_a_leaf_reach_all_members_after_a_switch() {
    let mut net = tree(&[None, Some(0), Some(0), Some(1)]);
    for node in 0..4 {
        net.list(node, &[id(0), id(3)]);
    }
    net.start_sender(3, id(3));
    burst(&mut net, 3, 0..5, 100);
    net.nodes[1].alive = false;
    burst(&mut net, 3, 5..20, 500);
    net.attach(3, 2);
    net.run_for(ms(200));
    assert_eq!(net.numbers(0), range(0..20));
    assert_eq!(net.sends[&(3, 2)], 15);
    assert_eq!(net.sends.get(&(2, 3)), None);
}

#[test]
fn node_without_failover_is_served_and_never_suspected() {
    let mut net = fork();
    let (overlay, policy) = (OVERLAY, plain());
    net.command(3, Command::Policy { overlay, policy });
    net.attach(3, 2);
    burst(&mut net, 0, 0..13, 10_000);
    assert_eq!(net.numbers(4), range(0..13));
    assert!((0..5).all(|node| suspects(&net, node).is_empty()));
    net.assert_no_offence();
}

#[test]
fn lost_frames_hold_later_ones_back_only_briefly() {
    let mut net = fork();
    burst(&mut net, 0, 0..5, 100);
    net.others.insert((1, 3), CUT);
    burst(&mut net, 0, 5..8, 100);
    net.others.clear();
    burst(&mut net, 0, 8..10, 1_600);
    assert_eq!(net.numbers(3), [0, 1, 2, 3, 4, 8, 9]);
}

#[test]
fn large_burst_passes_slow_links_despite_a_stuck_child() {
    let mut net = fork();
    net.rate = Some(2_000_000);
    net.unread.insert((0, 2));
    // Three seconds on each link, and more than a queue or a sink holds otherwise.
    net.nodes[4].stuck.push(net::att(4));
    burst(&mut net, 0, 0..100, 3_500);
    net.unstick(4);
    assert_eq!(net.numbers(4), range(0..100));
}

#[test]
fn repeated_requests_cause_one_catch_up() {
    let mut net = fork();
    burst(&mut net, 0, 0..1, 4_000);
    net.others.insert((1, 3), CUT);
    burst(&mut net, 0, 1..11, 100);
    for _ in 0..5 {
        net.nodes[3].forward.link_up(net.now, id(1));
        net.drain(3);
        net.run_for(ms(100));
    }
    assert_eq!(net.sends[&(1, 3)], 1 + 10 + 10);
}
