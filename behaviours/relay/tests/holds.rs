//! Holds for receivers that have disappeared.

mod net;

use std::time::Duration;

use net::{BOOT, CALM, Net, OVERLAY, id, payload};
use opus_model::Class;
use opus_relay::{Command, Config, Event};

#[test]
fn lost_child_blocks_the_source_for_30_s() {
    let config = Config {
        window_frames: 64,
        ..Config::default()
    };
    let mut net = Net::new(2, Class::Complete, config, 1, CALM);
    net.tree(&[None, Some(0)]);
    net.source(0, BOOT | 1);
    net.sink(1, None);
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
    assert!(
        net.nodes[0]
            .events
            .contains(&Event::Room { overlay: OVERLAY })
    );
    assert!(net.send(0, &[payload(74)]).is_ok());
}

/// Applications on many nodes exit after the last frame. A parent leaves first, so its descendants
/// can notify only the source.
#[test]
fn departed_branch_does_not_block_the_source() {
    let mut net = Net::new(5, Class::Complete, Config::default(), 1, CALM);
    net.tree(&[None, Some(0), Some(1), Some(1), Some(3)]);
    net.source(0, BOOT | 1);
    for node in 1..5 {
        net.sink(node, None);
    }
    net.run_for(Duration::from_millis(500));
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
    assert!(net.stats(0, 0).stable < BOOT + 10, "one is still missing");
    net.command(0, left(4));
    net.run_for(Duration::from_secs(1));
    assert_eq!(net.stats(0, 0).stable, BOOT + 10);
}
