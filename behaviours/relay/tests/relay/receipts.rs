//! The source learns which nodes have its stream whole.

use std::time::Duration;

use opus_model::Class;
use opus_relay::{Behind, Command, Config, MARK_BYTES, ReceiptState, SendOptions, SinkStart};

use crate::net::{
    BOOT, LOSSLESS, Net, OVERLAY, att,
    commands::sink_gone,
    flow_of, id, payload,
    programs::{ms, policy, sized},
};

const STALL: Duration = Duration::from_secs(60);

/// The chain 0, 1, 2, and 3 below the source 0. The nodes of `confirming` have such a sink.
fn net(confirming: &[usize]) -> Net {
    let mut net = Net::new(4, Class::Complete, Config::default(), 1, LOSSLESS);
    net.policy(policy(Behind::Wait, 8_192).with_stall(STALL));
    net.tree(&[None, Some(0), Some(1), Some(0)]);
    net.source(0, BOOT | 1);
    for node in 1..4 {
        attach(&mut net, node, confirming.contains(&node));
    }
    net.run_for(ms(500));
    net
}

fn attach(net: &mut Net, node: usize, confirms: bool) {
    let start = SinkStart {
        since: net.now,
        confirms,
        ..SinkStart::default()
    };
    net.sink_from(node, start);
}

fn end_stream(net: &mut Net, number: u64) {
    let last = SendOptions {
        last: true,
        ..SendOptions::default()
    };
    net.send_as(0, id(0), payload(number), last).unwrap();
    net.run_for(ms(1_000));
}

fn confirm(net: &mut Net, node: usize) {
    net.nodes[node].forward.confirm(net.now, OVERLAY, att(node));
    net.drain(node);
    net.run_for(ms(1_000));
}

/// The sorted states at the source, and whether all its frames are stable.
fn states(net: &Net) -> (Vec<ReceiptState>, bool) {
    let receipts = net.nodes[0].forward.receipts(flow_of(0), 0);
    let mut states: Vec<_> = receipts.iter().map(|receipt| receipt.state).collect();
    states.sort();

    let progress = net.stats(0, 0).progress;
    (states, progress.stable + 1 == progress.next)
}

#[test]
fn end_is_stable_only_with_each_confirmation() {
    let mut net = net(&[2]);
    net.feed(0..5, 8);
    end_stream(&mut net, 5);
    let expected = vec![
        ReceiptState::Begun,
        ReceiptState::Whole,
        ReceiptState::Whole,
    ];
    assert_eq!(states(&net), (expected, false));
    assert!(net.nodes[3].forward.has_unheard_receipt(OVERLAY));

    confirm(&mut net, 2);
    assert_eq!(states(&net), (vec![ReceiptState::Whole; 3], true));
    assert!(!net.nodes[2].forward.has_unheard_receipt(OVERLAY));
}

#[test]
fn sink_that_leaves_or_never_confirms_is_behind() {
    for leaves in [true, false] {
        let mut net = net(&[2]);
        net.feed(0..5, 8);
        net.run_for(ms(100));
        if leaves {
            net.command(2, sink_gone(att(2)));
        }

        end_stream(&mut net, 5);
        net.run_for(if leaves { ms(0) } else { STALL });
        let expected = vec![
            ReceiptState::Behind,
            ReceiptState::Whole,
            ReceiptState::Whole,
        ];
        assert_eq!(states(&net), (expected, true), "{leaves}");
    }
}

#[test]
fn slow_confirmation_outlasts_a_short_stall() {
    let mut net = net(&[2]);
    net.policy(policy(Behind::Wait, 8_192).with_stall(ms(2_000)));
    end_stream(&mut net, 0);
    net.run_for(ms(30_000));
    assert!(!states(&net).1);

    confirm(&mut net, 2);
    assert_eq!(states(&net), (vec![ReceiptState::Whole; 3], true));
}

#[test]
fn stalled_sink_gets_a_minute_and_is_forgiven_when_whole() {
    let mut net = net(&[]);
    net.nodes[2].stuck.push(att(2));
    net.feed(0..5, 8);
    end_stream(&mut net, 5);
    net.run_for(ms(55_000));
    assert!(!states(&net).1);

    net.run_for(ms(6_000));
    assert_eq!(net.stats(0, 0).progress.left_behind, BOOT + 6);
    net.unstick(2);
    net.run_for(ms(1_000));
    assert_eq!(states(&net), (vec![ReceiptState::Whole; 3], true));
}

#[test]
fn branch_that_finds_another_parent_is_not_left_behind() {
    let mut net = net(&[]);
    net.feed(0..5, 8);
    net.run_for(ms(500));
    let (overlay, child) = (OVERLAY, id(1));
    net.command(0, Command::ChildLeft { overlay, child });
    net.kill(1);
    net.edges(0);

    net.feed(5..10, 8);
    net.run_for(ms(3_000));
    assert_eq!(states(&net), (vec![ReceiptState::Gone], true));
    net.attach(2, 3);
    net.run_for(ms(1_000));
    assert_eq!(states(&net), (Vec::new(), true));
}

#[test]
fn file_awaits_its_receivers_and_reaches_each_once() {
    let mut net = net(&[1, 2, 3]);
    net.command(2, sink_gone(att(2)));
    let source = &mut net.nodes[0].forward;
    source.begin_file(net.now, flow_of(0), 8);
    source.await_receivers(net.now, flow_of(0), 3, STALL);
    end_stream(&mut net, 7);
    confirm(&mut net, 1);
    confirm(&mut net, 3);
    assert_eq!(states(&net), (vec![ReceiptState::Whole; 2], false));

    attach(&mut net, 1, true);
    attach(&mut net, 2, true);
    net.run_for(ms(1_000));
    confirm(&mut net, 2);
    assert_eq!(states(&net), (vec![ReceiptState::Whole; 3], true));

    end_stream(&mut net, 8);
    assert_eq!((net.numbers(1), net.gaps(1)), (vec![7, 8], 0));
}

#[test]
fn mark_travels_beside_a_full_payload() {
    let mut net = net(&[]);
    let full = sized(1, Config::PAYLOAD_MAX);
    let options = SendOptions {
        mark: Some([7; MARK_BYTES]),
        ..SendOptions::default()
    };
    net.send_as(0, id(0), full.clone(), options).unwrap();
    net.run_for(ms(1_000));

    let delivery = net.deliveries(2).next().unwrap();
    assert!(delivery.data == full);
    assert_eq!(delivery.mark.as_deref(), Some(&[7; MARK_BYTES][..]));
}
