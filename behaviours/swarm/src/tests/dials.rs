//! Dials of machines next to dial-backs to the same peer.

use libp2p::{
    Multiaddr,
    swarm::dial_opts::{DialOpts, PeerCondition},
};
use opus_core::{Lane, NodeId};

use super::{
    lab::{IDLE, Node, Over},
    toy::{Command, Event, message},
};
use crate::{Dials, peer_id};

/// A dial as an `AutoNAT` server makes it.
pub(super) fn dial_back(peer: NodeId, address: Multiaddr) -> DialOpts {
    let opts = DialOpts::peer_id(peer_id(&peer)).condition(PeerCondition::Always);
    opts.addresses(vec![address]).allocate_new_port().build()
}

#[tokio::test(start_paused = true)]
async fn dial_succeeds_whatever_a_dial_back_does() {
    for case in ["succeeds later", "fails later", "has succeeded"] {
        let (a, b) = Node::pair(Over::Memory).await;
        let (peer, mut address) = (b.id(), b.swarm.address.clone());
        if case == "fails later" {
            address = "/memory/1".parse().unwrap();
        }
        let is_concurrent = case != "has succeeded";
        let dial = a.swarm.with(move |swarm| {
            swarm.dial(dial_back(peer, address)).unwrap();
            if is_concurrent {
                swarm.behaviour_mut().toy.command(Command::Dial(peer));
            }
        });
        dial.await;
        if !is_concurrent {
            let is_open = async || a.swarm.connections().await == 1;
            a.swarm.until(case, is_open).await;
            a.command(Command::Dial(peer)).await;
        }
        tokio::time::sleep(IDLE / 2).await;
        let connected = crate::Event::Machine(Event::Connected(peer));
        assert_eq!(a.events(), [connected], "{case}");
        a.command(Command::Send(peer, message(7), Lane::Control))
            .await;
        b.until_event(Event::Received(a.id(), 7)).await;
    }
}

#[test]
fn behaviours_share_one_dial_and_its_outcome() {
    let peer = libp2p::PeerId::random();
    let mut all: [Dials; 3] = Default::default();
    for dials in &mut all {
        dials.request(peer);
    }
    let id = all[0].poll(|_| true).unwrap().connection_id();
    for dials in &mut all {
        dials.on_started(id, Some(peer), &[]);
    }
    assert!(all[1].poll(|_| true).is_none());
    assert_eq!(
        all.each_mut().map(|it| it.on_ended(id)),
        [true, true, false]
    );
    assert!(all[2].poll(|_| true).is_some(), "it was still queued");
}
