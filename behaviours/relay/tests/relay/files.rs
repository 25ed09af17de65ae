//! Files from the source 0, which five members fetch from each other as pieces.

use std::{ops::Range, time::Duration};

use opus_model::Class;
use opus_relay::{
    Behind, Command, Config, CrowdCommand, Event, FileStatus, Policy, SendOptions, SinkStart,
};

use crate::net::{
    BOOT, LOSSLESS, Net, OVERLAY, att,
    commands::{START_SOURCE, open, root},
    crowd::full_frame,
    flow_of, id,
    programs::{KEEP_FOR, ms, range},
};

const TREE: [Option<usize>; 6] = [None, Some(0), Some(0), Some(1), Some(1), Some(2)];
const MEMBERS: Range<usize> = 1..6;
/// Frames of a file that stays in memory: 4 MiB.
const SHORT: u64 = 64;
/// Frames of a file that exceeds the memory of a node: 40 MiB.
const LONG: u64 = 640;
const LAST: u8 = 4;

fn policy() -> Policy {
    Policy::new(Behind::Wait, Duration::from_secs(120), 1 << 20, KEEP_FOR)
}

/// All nodes have room on disk, and none is in the tree yet.
fn network() -> Net {
    let mut net = Net::new(TREE.len(), Class::Complete, Config::default(), 1, LOSSLESS);
    net.policy(policy());
    for node in &mut net.nodes {
        node.forward.set_disk_room(1 << 30);
    }
    net
}

fn started(sinks: impl IntoIterator<Item = usize>) -> Net {
    let mut net = network();
    net.start(&TREE, sinks);
    net.run_for(ms(3_000));
    net
}

fn begin(net: &mut Net, frames: u64) {
    let bytes = frames * Config::PAYLOAD_MAX as u64;
    let source = &mut net.nodes[0].forward;
    source.begin_file(net.now, flow_of(0), bytes);
    net.drain(0);
}

/// Sends `numbers` of a file that ends before `end`. Returns the first one that the source refuses
/// for 10 s.
fn try_send(net: &mut Net, numbers: Range<u64>, end: u64) -> Option<u64> {
    numbers.into_iter().find(|&n| {
        let options = SendOptions {
            last: n + 1 == end,
            ..SendOptions::default()
        };
        let (frame, until) = (full_frame(n), net.now + ms(10_000));
        while net.now < until {
            if net.send_as(0, id(0), frame.clone(), options).is_ok() {
                return false;
            }
            net.run_for(ms(10));
        }
        true
    })
}

fn send(net: &mut Net, numbers: Range<u64>, end: u64) {
    assert_eq!(try_send(net, numbers, end), None, "the source is blocked");
}

fn publish(net: &mut Net, frames: u64) {
    begin(net, frames);
    send(net, 0..frames, frames);
}

fn file(net: &Net, node: usize) -> FileStatus {
    let files = net.nodes[node].forward.files();
    let [(flow, status)] = files[..] else {
        panic!("node {node} lists {files:?}");
    };
    assert_eq!(flow, flow_of(0));
    assert_eq!(net.nodes[node].forward.file(flow), Some(status));
    status
}

fn assert_whole_at(net: &Net, nodes: impl IntoIterator<Item = usize>, frames: u64) {
    for node in nodes {
        net.assert_whole(node, frames);
        assert_eq!(net.losses(node), 0, "node {node}");
    }
    net.assert_no_offence();
}

#[test]
fn file_reaches_all_members_mostly_from_each_other() {
    let mut net = started(MEMBERS);
    publish(&mut net, LONG);
    net.run_for(ms(10_000));

    assert_whole_at(&net, MEMBERS, LONG);
    let copies = net.stats(0, 0).copies;
    assert!(copies < 2 * LONG, "the source sent {copies} frames");
    assert!((0..6).all(|node| !file(&net, node).is_open));
    assert!(net.ring_bytes_max() < 16 << 20, "{}", net.ring_bytes_max());
}

#[test]
fn stalled_program_delays_only_itself() {
    let mut net = started(MEMBERS);
    net.nodes[1].stuck.push(att(1));
    publish(&mut net, LONG);
    net.run_for(ms(10_000));

    assert_whole_at(&net, 2..6, LONG);
    assert!(net.numbers(1).len() < 320 && file(&net, 0).is_open);

    net.unstick(1);
    net.run_for(ms(5_000));
    assert_whole_at(&net, [1], LONG);
    assert!(!file(&net, 0).is_open);
}

#[test]
fn member_that_reads_no_link_delays_only_itself() {
    let mut net = started(MEMBERS);
    net.unread.extend((0..5).map(|from| (from, 5)));
    publish(&mut net, LONG);
    net.run_for(ms(5_000));
    assert_whole_at(&net, 1..5, LONG);

    (0..5).for_each(|from| net.read_again(from, 5));
    net.run_for(ms(20_000));
    assert_whole_at(&net, [5], LONG);
}

#[test]
fn late_sink_gets_the_file_from_its_first_frame() {
    let mut net = started(1..5);
    begin(&mut net, LONG);
    send(&mut net, 0..LONG - 1, LONG);
    net.run_for(ms(10_000));

    net.sink_with_last(5, 0);
    net.run_for(ms(500));
    send(&mut net, LONG - 1..LONG, LONG);
    net.run_for(ms(10_000));
    assert_whole_at(&net, MEMBERS, LONG);
}

#[test]
fn late_node_gets_the_file_from_its_first_frame() {
    let mut net = network();
    net.kill(5);
    net.start(&TREE, 1..5);
    begin(&mut net, LONG);
    send(&mut net, 0..LONG - 1, LONG);
    net.run_for(ms(10_000));

    let since = net.now;
    join_late(
        &mut net,
        SinkStart {
            since,
            ..SinkStart::default()
        },
    );
    net.run_for(ms(100));
    send(&mut net, LONG - 1..LONG, LONG);
    net.run_for(ms(20_000));
    assert_whole_at(&net, MEMBERS, LONG);
}

#[test]
fn node_that_joins_after_a_file_gets_only_the_next_one() {
    for (frames, pause) in [(SHORT, 0), (SHORT, 3_000), (LONG, 0), (LONG, 3_000)] {
        let mut net = network();
        net.kill(5);
        net.start(&TREE, 1..5);
        publish(&mut net, frames);
        net.run_for(ms(10_000));
        assert!(!file(&net, 0).is_open);

        let start = SinkStart {
            since: net.now,
            ..SinkStart::default()
        };
        join_late(&mut net, start);
        net.run_for(ms(pause));
        assert!(net.numbers(5).is_empty(), "{frames}, {pause}");

        begin(&mut net, frames);
        send(&mut net, frames..2 * frames, 2 * frames);
        net.run_for(ms(20_000));
        let expected = (range(frames..2 * frames), 0);
        assert_eq!((net.numbers(5), net.gaps(5)), expected, "{frames}, {pause}");
    }
}

/// Lets the restarted node 5 join below node 2, with a sink that starts at `start`.
fn join_late(net: &mut Net, start: SinkStart) {
    net.restart(5);
    net.policy(policy());
    net.command(5, root(0));
    net.sink_from(5, start);
    net.attach(5, 2);
}

/// Sends a stream of two frames, and a second later `sent` frames of a file. Then node 5 joins,
/// whose sink has attached before that stream or after it. Returns its numbers and gaps.
fn join_behind_a_stream(is_owed: bool, sent: u64) -> (Vec<u64>, usize) {
    let mut net = network();
    net.kill(5);
    net.start(&TREE, 1..5);
    net.run_for(ms(3_000));
    let before = net.now;
    net.run_for(ms(500));
    send(&mut net, 0..2, 2);
    net.run_for(ms(500));
    let since = if is_owed { before } else { net.now };
    net.run_for(ms(500));

    begin(&mut net, SHORT);
    send(&mut net, 2..2 + sent, 2 + SHORT);
    net.run_for(ms(5_000));
    join_late(
        &mut net,
        SinkStart {
            since,
            ..SinkStart::default()
        },
    );
    net.run_for(ms(1_000));
    send(&mut net, 2 + sent..2 + SHORT, 2 + SHORT);
    net.run_for(ms(10_000));
    (net.numbers(5), net.gaps(5))
}

#[test]
fn joining_sink_gets_the_kept_stream_before_a_file() {
    assert_eq!(join_behind_a_stream(true, 4), (range(0..2 + SHORT), 0));
}

#[test]
fn joining_sink_sees_a_gap_for_a_displaced_stream() {
    let file = range(2..2 + SHORT);
    assert_eq!(join_behind_a_stream(true, SHORT - 1), (file, 1));
}

#[test]
fn joining_sink_is_owed_no_stream_before_it_attached() {
    for sent in [4, SHORT - 1] {
        assert_eq!(join_behind_a_stream(false, sent), (range(2..2 + SHORT), 0));
    }
}

#[test]
fn returning_sinks_get_the_new_file_after_all_nodes_restart() {
    let mut net = started(MEMBERS);
    begin(&mut net, SHORT);
    send(&mut net, 0..4, SHORT);
    net.run_for(ms(5_000));

    (0..6).for_each(|node| net.kill(node));
    (0..6).for_each(|node| net.restart(node));
    net.policy(policy());
    net.source(0, (2 * BOOT) | 1);
    begin(&mut net, SHORT - 4);
    send(&mut net, 4..5, SHORT);
    net.run_for(ms(500));

    MEMBERS.for_each(|node| net.sink_from(node, net.resumption(node)));
    net.tree(&TREE);
    net.run_for(ms(1_000));
    send(&mut net, 5..SHORT, SHORT);
    net.run_for(ms(10_000));
    MEMBERS.for_each(|node| assert_eq!(net.numbers(node), range(0..SHORT), "node {node}"));
}

#[test]
fn only_receiver_spools_nothing_until_it_has_another_partner() {
    let mut net = network();
    for node in [1, 3, 4, 5] {
        net.kill(node);
    }
    net.start(&TREE, [2]);
    net.run_for(ms(3_000));
    begin(&mut net, LONG);
    send(&mut net, 0..LONG - 8, LONG);
    net.run_for(ms(3_000));
    assert_eq!(net.nodes[2].disk.writes, 0);
    assert!(!file(&net, 2).lacks_room);

    let start = SinkStart {
        since: net.now,
        ..SinkStart::default()
    };
    join_late(&mut net, start);
    net.run_for(ms(1_000));
    send(&mut net, LONG - 8..LONG, LONG);
    net.run_for(ms(20_000));
    assert!(net.nodes[2].disk.writes > 0);
    assert_whole_at(&net, [2, 5], LONG);
}

#[test]
fn full_disk_is_reported_only_at_its_member() {
    let mut net = started(MEMBERS);
    net.nodes[1].disk.writes_max = Some(200);
    net.nodes[2].forward.set_disk_room(1 << 20);
    publish(&mut net, LONG);
    net.run_for(ms(10_000));

    assert!(net.nodes[1].disk.failures > 0);
    let lacking = (0..6).filter(|&node| file(&net, node).lacks_room);
    assert_eq!(lacking.collect::<Vec<_>>(), [1, 2]);
    assert_whole_at(&net, MEMBERS, LONG);
}

#[test]
fn member_with_a_damaged_disk_fetches_again() {
    let mut net = started(MEMBERS);
    net.nodes[1].stuck.push(att(1));
    net.nodes[1].disk.is_damaged = true;
    publish(&mut net, LONG);
    net.run_for(ms(10_000));
    assert_whole_at(&net, 2..6, LONG);

    net.unstick(1);
    net.run_for(ms(60_000));
    assert!(net.nodes[1].disk.failures > 0);
    assert_whole_at(&net, MEMBERS, LONG);
    let lacking = (0..6).filter(|&node| file(&net, node).lacks_room);
    assert_eq!(lacking.collect::<Vec<_>>(), [1]);
    assert!((0..6).all(|node| !file(&net, node).is_unreadable));
}

#[test]
fn source_with_a_damaged_disk_reports_its_file_as_unreadable() {
    let mut net = started([0]);
    net.nodes[0].stuck.push(att(0));
    publish(&mut net, LONG);
    net.run_for(ms(10_000));
    assert!(!file(&net, 0).is_unreadable);

    net.nodes[0].disk.is_damaged = true;
    net.unstick(0);
    assert!(file(&net, 0).is_unreadable);
}

#[test]
fn source_without_room_waits_for_the_slowest_and_delivers() {
    let mut net = started(MEMBERS);
    net.nodes[0].forward.set_disk_room(0);
    net.nodes[5].stuck.push(att(5));
    begin(&mut net, LONG);
    let refused = try_send(&mut net, 0..LONG, LONG).expect("the source must wait");
    assert!(file(&net, 0).lacks_room);

    net.unstick(5);
    send(&mut net, refused..LONG, LONG);
    net.run_for(ms(10_000));
    assert_whole_at(&net, MEMBERS, LONG);
    assert_eq!(net.nodes[0].disk.writes, 0);
}

#[test]
fn spools_and_partners_go_after_the_keeping_time() {
    let mut net = started(MEMBERS);
    publish(&mut net, 160);
    net.run_for(ms(10_000));
    assert!(net.nodes.iter().all(|node| !node.disk.records.is_empty()));

    net.run_for(2 * KEEP_FOR);
    for node in &net.nodes {
        assert!(node.disk.records.is_empty());
        assert_eq!(node.forward.files(), []);
        assert_eq!(node.forward.crowd(OVERLAY).unwrap_or_default().partners, []);
    }
}

#[test]
fn forged_piece_is_discarded_and_its_sender_dropped() {
    let mut net = started(MEMBERS);
    net.tamper = Some(Box::new(|piece| {
        piece.body[100] ^= u8::from(piece.from == 5 && piece.to == 3);
        true
    }));
    publish(&mut net, 160);
    net.run_for(ms(10_000));

    assert_whole_at(&net, MEMBERS, 160);
    let (overlay, peer) = (OVERLAY, id(5));
    assert!(net.has_event(3, &Event::Forged { overlay, peer }));
    assert!(!net.has_partner(3, 5) && net.has_partner(3, 1));
    let deceived = (0..6).filter(|&node| net.nodes[node].forward.forged(OVERLAY) > 0);
    assert_eq!(deceived.collect::<Vec<_>>(), [3]);
}

#[test]
fn revoked_member_gets_no_further_piece() {
    let mut net = started(1..5);
    begin(&mut net, 160);
    send(&mut net, 0..80, 160);
    net.run_for(ms(5_000));
    let fetched = file(&net, 5).fetched_bytes;
    assert!(fetched > 0);

    for node in 0..5 {
        let (overlay, command) = (OVERLAY, CrowdCommand::Revoked([id(5)].into()));
        net.command(node, Command::Crowd { overlay, command });
    }
    net.parents[5] = None;
    net.edges(2);
    send(&mut net, 80..160, 160);
    net.run_for(ms(20_000));

    assert_whole_at(&net, 1..5, 160);
    assert_eq!(file(&net, 5).fetched_bytes, fetched);
}

#[test]
fn node_without_the_key_gets_no_piece_of_a_file() {
    let mut net = network();
    net.command(5, Command::Close { overlay: OVERLAY });
    net.command(5, open(Class::Complete, [9; 32]));
    net.policy(policy());

    // As a child it learns of the file, so it has every reason to greet and to request.
    net.start(&TREE, 1..5);
    publish(&mut net, SHORT);
    net.run_for(ms(20_000));

    assert_whole_at(&net, 1..5, SHORT);
    assert_eq!(file(&net, 5).fetched_bytes, 0);
    assert!((0..5).all(|node| !net.has_partner(node, 5)));
}

#[test]
fn member_lists_a_file_after_its_last_delivery() {
    let keeps_nothing = Policy::new(Behind::Wait, ms(2_000), 0, Duration::ZERO);
    for (policy, frames) in [(policy(), 1), (policy(), SHORT), (keeps_nothing, SHORT)] {
        let mut net = started(MEMBERS);
        net.policy(policy);
        publish(&mut net, frames);

        let until = net.now + ms(10_000);
        while !net.deliveries(5).any(|got| got.flags & LAST != 0) {
            assert!(net.now < until, "the file does not end");
            net.run_for(ms(1));
        }

        // The time in which a program reacts to the delivery.
        net.run_for(ms(20));
        let (status, bytes) = (file(&net, 5), frames * Config::PAYLOAD_MAX as u64);
        assert_eq!(status.first, BOOT | 1);
        assert_eq!((status.bytes, status.fetched_bytes), (bytes, bytes));
    }
}

/// Sends half of a file, calls `abort`, and sends another file of the same length.
fn assert_file_follows_aborted_one(abort: impl FnOnce(&mut Net)) {
    let (aborted, end) = (80, 240);
    let mut net = started(1..5);
    begin(&mut net, end - aborted);
    send(&mut net, 0..aborted, end);
    abort(&mut net);

    begin(&mut net, end - aborted);
    assert_eq!(file(&net, 0).first, (BOOT | 1) + aborted);
    send(&mut net, aborted..end - 1, end);
    net.run_for(ms(10_000));
    net.sink_with_last(5, 0);
    net.run_for(ms(500));
    send(&mut net, end - 1..end, end);
    net.run_for(ms(10_000));

    assert_whole_at(&net, 1..5, end);
    assert_eq!(net.numbers(5), range(aborted..end));
    for node in 0..6 {
        let status = file(&net, node);
        assert_eq!(status.first, (BOOT | 1) + aborted);
        assert_eq!(status.fetched_bytes, status.bytes, "node {node}");
        assert!(!status.is_open);
    }
}

#[test]
fn new_file_follows_one_whose_source_has_detached() {
    assert_file_follows_aborted_one(|net| {
        net.command(0, Command::SourceGone { overlay: OVERLAY });
        net.command(0, START_SOURCE);
    });
}

#[test]
fn new_file_follows_one_that_never_ended() {
    assert_file_follows_aborted_one(|_| {});
}
