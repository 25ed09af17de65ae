//! Retransmissions of a plan whose replies are late, although no frame is lost.

use std::time::Duration;

use bytes::Bytes;
use opus_model::{Link, Network, flow::Plan};
use opus_relay::Config;

use crate::net::{
    Faults, LOSSLESS, Net, att,
    plans::{planned, reach, retransmitting},
};

/// One retransmitting link, which the plan believes to take 10 ms.
fn link() -> Net {
    let links = vec![Link::new(0, 1, 10.0), Link::new(1, 0, 10.0)];
    let network = Network::new(2, links, vec![]).expect("a network");
    let plan = retransmitting(Plan::eager([0]), 0);
    planned(&reach(&network, 1, 1_000.0), &plan, Config::default())
}

/// Sends `count` frames of 20 kB, 10 ms apart.
fn stream(net: &mut Net, count: usize) {
    let frames = [Bytes::from(vec![0; 20_000])];
    for _ in 0..count {
        net.send(0, &frames).expect("a timed flow never blocks");
        net.run_for(Duration::from_millis(10));
    }
}

#[test]
fn late_replies_add_a_bounded_share_of_copies() {
    let mut net = link();
    let delay = Duration::from_millis(200);
    net.others.insert((0, 1), Faults { delay, ..LOSSLESS });
    stream(&mut net, 1_000);
    net.run_for(Duration::from_secs(3));
    assert_eq!(net.nodes[1].got[&att(1)].len(), 1_000);
    let resent = net.stats(0, 0).resent;
    assert!((1..350).contains(&resent), "{resent}");
}

#[test]
fn queued_frames_are_not_repeated() {
    let mut net = link();
    net.unread.insert((0, 1));
    stream(&mut net, 20);
    net.read_again(0, 1);
    net.run_for(Duration::from_secs(3));
    assert_eq!(net.nodes[1].got[&att(1)].len(), 20);
    let resent = net.stats(0, 0).resent;
    assert!(resent < 5, "{resent}");
}
