//! Frames that are held for receivers which are gone.

mod net;

use std::time::Duration;

use net::{BOOT, CALM, Net, OVERLAY, id, payload};
use opus_model::Class;
use opus_relay::{Command, Config, Event};

#[test]
fn a_lost_child_with_a_sink_is_held_for_30_s_and_then_the_source_goes_on() {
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

/// Programs at many nodes end with the last frame: a parent first, and then those below it, which
/// have nobody but the source to tell.
#[test]
fn whole_branch_that_left_holds_up_nobody() {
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
