//! Measurements by datagram, and the fallback when datagrams are blocked.

use super::*;
use crate::config;

/// A network that drops all datagrams to the nodes selected by `blocked`.
fn net_blocking(nodes: u32, blocked: fn(u32) -> bool) -> Net<Probe> {
    let mut net = net_of(nodes, &Config::default());
    net.lose_if(move |_, _, to, message| {
        let is_datagram = matches!(
            message,
            Message::DatagramPing { .. } | Message::DatagramPong { .. }
        );
        is_datagram && blocked(to.index())
    });
    net
}

#[test]
fn measures_unconnected_peer_without_dialling() {
    let mut net = net_blocking(2, |_| false);
    measure(&mut net, 0, 1, &[1], LONG);
    net.run_for(Duration::from_secs(2));
    assert_eq!(answers(&net, 0), [(1, 1, Some(20_000))]);
    assert_eq!((net.sent, net.dials), (6, 0));
    let path = net.machine(id(0)).path(net.now(), id(1)).unwrap();
    assert_eq!((path.sent, path.lost), (3, 0));
}

#[test]
fn measured_peer_updates_its_coordinate_too() {
    let mut net = net_blocking(2, |_| false);
    let before = net.machine(id(1)).coordinate();
    measure(&mut net, 0, 1, &[1], LONG);
    net.run_for(Duration::from_secs(2));
    assert_ne!(net.machine(id(1)).coordinate(), before);
}

#[test]
fn retries_lost_datagram_without_dialling() {
    let mut net = net_blocking(2, |_| false);
    let mut count = 0;
    net.lose_if(move |_, _, _, _| {
        count += 1;
        count == 3
    });
    measure(&mut net, 0, 1, &[1], LONG);
    net.run_for(Duration::from_secs(2));
    assert_eq!(answers(&net, 0), [(1, 1, Some(20_000))]);
    let path = net.machine(id(0)).path(net.now(), id(1)).unwrap();
    assert_eq!((path.sent, path.lost, net.dials), (4, 1, 0));
}

#[test]
fn dials_blocked_peer_and_suspends_its_datagrams() {
    let mut net = net_blocking(3, |node| node == 1);
    let took = |net: &mut Net<Probe>, request, peer| {
        let (begun, known) = (net.now(), answers(net, 0).len());
        measure(net, 0, request, &[peer], Duration::ZERO);
        while answers(net, 0).len() == known {
            net.run_for(Duration::from_millis(10));
        }
        let took = net.now().since(begun);
        net.disconnect(id(0), id(peer));
        net.run_for(Duration::from_secs(200));
        took
    };
    let timeout = Config::default().datagram.timeout;
    assert!(took(&mut net, 1, 1) > timeout);
    assert!(took(&mut net, 2, 1) < timeout, "remembered");
    assert_eq!(net.dials, 2);
    took(&mut net, 3, 2);
    assert_eq!(net.dials, 2, "other peers still get datagrams");
    net.run_for(config::DATAGRAM_SUSPENSION);
    assert!(took(&mut net, 4, 1) > timeout, "datagrams are retried");
}

#[test]
fn suspends_datagrams_when_all_peers_block_them() {
    let mut net = net_blocking(40, |_| true);
    let first: Vec<u32> = (1..5).collect();
    measure(&mut net, 0, 1, &first, LONG);
    net.run_for(Duration::from_secs(5));
    assert_eq!(answers(&net, 0).len(), 4);
    let rest: Vec<u32> = (5..15).collect();
    measure(&mut net, 0, 2, &rest, LONG);
    net.run_for(Duration::from_millis(300));
    assert_eq!(answers(&net, 0).len(), 14, "dialled immediately");
}

#[test]
fn disabled_datagrams_are_neither_sent_nor_answered() {
    let quiet = (id(1), probe(1, dialling()));
    let mut net = Net::new([(id(0), probe(0, Config::default())), quiet]);
    measure(&mut net, 0, 1, &[1], LONG);
    net.run_for(Duration::from_millis(300));
    assert_eq!((net.sent, net.dials), (1, 0), "the ping is not answered");
    net.run_for(Duration::from_secs(2));
    assert_eq!(answers(&net, 0), [(1, 1, Some(20_000))]);
    net.disconnect(id(0), id(1));
    net.run_for(Duration::from_secs(1));
    measure(&mut net, 1, 1, &[0], LONG);
    net.run_for(Duration::from_millis(300));
    assert_eq!(answers(&net, 1), [(1, 0, Some(20_000))]);
    assert_eq!(net.dials, 2);
}

#[test]
fn datagram_flood_is_limited_but_not_penalised() {
    let mut net = net_blocking(2, |_| false);
    for nonce in 0..100 {
        let message = Message::DatagramPing {
            nonce,
            coordinate: Coordinate::default().into(),
            rtt_us: 1,
        };
        net.receive(id(0), id(1), message);
        let coordinate = Position([i32::MAX; 3], u32::MAX, 0);
        let message = Message::DatagramPong { nonce, coordinate };
        net.receive(id(0), id(1), message);
    }
    assert_eq!(net.sent, u64::from(Config::default().replies_burst));
    assert_eq!(net.penalties, []);
    assert_eq!(net.machine(id(0)).paths(net.now()).count(), 0);
}

#[test]
fn datagram_measurement_requests_no_connection() {
    let mut net = net_blocking(2, |_| false);
    measure(&mut net, 0, 1, &[1], LONG);
    net.command(id(0), Command::Watch(id(1)));
    net.run_for(Duration::from_secs(1));
    assert_eq!(net.dials, 1, "only the watch dials");
    assert_eq!(answers(&net, 0).len(), 2);
}
