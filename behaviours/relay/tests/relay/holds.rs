//! Holds for receivers that have disappeared.

use std::time::Duration;

use opus_model::Class;
use opus_relay::{Command, Config, Event};

use crate::net::{BOOT, LOSSLESS, Net, OVERLAY, att, commands::root, id, payload, window_of};

#[test]
fn lost_child_blocks_the_source_for_30_s() {
    let mut net = Net::new(2, Class::Complete, window_of(64), 1, LOSSLESS);
    net.start(&[None, Some(0)], [1]);
    net.stream(0, 0, 10, Duration::from_millis(1));
    net.run_for(Duration::from_secs(1));
    net.kill(1);
    net.edges(0);
    for n in 10..74 {
        assert!(net.send(0, &[payload(n)]).is_ok());
    }
    assert!(net.send(0, &[payload(74)]).is_err(), "a whole window ahead");
    net.run_for(Duration::from_secs(29));
    assert!(net.send(0, &[payload(74)]).is_err());
    net.run_for(Duration::from_millis(1_500));
    assert!(net.has_event(0, &Event::WindowOpen { overlay: OVERLAY }));
    assert!(net.send(0, &[payload(74)]).is_ok());
}

/// Applications on many nodes exit after the last frame. A parent leaves first, so its descendants
/// can notify only the source.
#[test]
fn departed_branch_does_not_block_the_source() {
    let mut net = crate::complete::net(LOSSLESS);
    net.stream(0, 0, 10, Duration::from_millis(1));
    for node in 1..5 {
        net.kill(node);
    }
    net.edges(0);
    let left = |child| Command::ChildLeft {
        overlay: OVERLAY,
        child: id(child),
    };
    for child in 1..4 {
        net.command(0, left(child));
    }
    net.run_for(Duration::from_secs(1));
    assert!(
        net.stats(0, 0).progress.stable < BOOT + 10,
        "one is still missing"
    );
    net.command(0, left(4));
    net.run_for(Duration::from_secs(1));
    assert_eq!(net.stats(0, 0).progress.stable, BOOT + 10);
}

/// Kills node 1 while 2 is its child or is switching to it. Node 1 restarts at once with its sink.
/// Node 2 notices 8 s later and attaches to 0.
fn late_orphan(moving: bool) -> Net {
    let mut config = Config::default();
    config.buffers.tail_bytes = 0;
    let mut net = Net::new(3, Class::Complete, config, 1, LOSSLESS);
    net.start(&[None, Some(0), Some(usize::from(!moving))], [1, 2]);
    net.run_for(Duration::from_millis(500));
    net.stream(0, 0, 300, Duration::from_millis(1));
    if moving {
        let (overlay, child) = (OVERLAY, id(2));
        net.command(0, Command::ChildMoved { overlay, child });
        net.set_parent(2, 1);
        for node in [1, 2, 0] {
            net.edges(node);
        }
    }
    net.kill(1);
    let seq = net.nodes[1].got[&att(1)].last().map(|(_, got)| got.seq);
    net.parents[1] = None;
    net.edges(0);
    net.restart(1);
    net.parents[2] = None;
    net.set_parent(1, 0);
    net.edges(0);
    net.edges(1);
    net.command(1, root(0));
    net.sink(1, seq);
    net.stream(0, 300, 500, Duration::from_millis(1));
    net.run_for(Duration::from_secs(8));
    net.set_parent(2, 0);
    net.edges(0);
    net.edges(2);
    net.stream(0, 800, 100, Duration::from_millis(1));
    net.run_for(Duration::from_secs(2));
    net
}

#[test]
fn holds_frames_for_orphans_of_a_restarted_node() {
    let net = late_orphan(false);
    assert_eq!(net.numbers(1), (0..900).collect::<Vec<u64>>());
    assert_eq!(net.numbers(2), (0..900).collect::<Vec<u64>>());
}

#[test]
fn holds_frames_for_child_whose_new_parent_crashed() {
    let net = late_orphan(true);
    assert_eq!(net.numbers(1), (0..900).collect::<Vec<u64>>());
    assert_eq!(net.numbers(2), (0..900).collect::<Vec<u64>>());
}

#[test]
fn new_parent_fetches_older_frames_for_an_orphan() {
    // Node 2 is new and has only recent frames. Node 4, orphaned by 3, needs older ones through it.
    let mut net = Net::new(5, Class::Complete, Config::default(), 1, LOSSLESS);
    net.start(&[None, None, None, Some(0), Some(3)], [4]);
    net.stream(0, 0, 200, Duration::from_millis(1));
    net.kill(3);
    net.edges(0);
    net.edges(4);
    net.stream(0, 200, 200, Duration::from_millis(1));
    net.tree(&[None, None, Some(0), None, None]);
    net.sink(2, None);
    net.stream(0, 400, 200, Duration::from_millis(1));
    net.tree(&[None, None, Some(0), None, Some(2)]);
    net.stream(0, 600, 200, Duration::from_millis(1));
    net.run_for(Duration::from_secs(2));
    assert_eq!(net.numbers(4), (0..800).collect::<Vec<u64>>());
    let newcomer = net.numbers(2);
    assert_eq!(
        newcomer,
        (400..800).collect::<Vec<u64>>(),
        "starts at its attachment"
    );
}
