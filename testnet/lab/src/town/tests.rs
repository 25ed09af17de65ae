//! Tests of the routers, without nodes.

use std::{collections::BTreeSet, time::Duration};

use futures::{AsyncReadExt, AsyncWriteExt};
use libp2p::core::{
    Endpoint, Transport,
    transport::{DialOpts, ListenerId, PortUse},
};
use opus_core::Time;
use opus_net::Network;
use opus_transport::net::{Guard, addr::Policy};
use tokio::time::{Timeout, timeout};

use super::{routers::Routers, transport::TownTransport, *};
use crate::{LabConfig, Wires};

/// Nodes 1 and 2 keep their ports, and node 3 has random ones.
const TOWN: Town = Town {
    servers: 1,
    homes: 4,
};

#[tokio::test(start_paused = true)]
async fn dial_reaches_server_and_times_out_at_homes() {
    let mut nodes = listening();

    assert!(dial(&mut nodes[1], 0).await.unwrap().is_ok());
    for home in TOWN.home_nodes() {
        assert!(dial(&mut nodes[0], home).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn opposite_dials_meet_only_if_both_routers_keep_ports() {
    let mut nodes = listening();

    let (first, second) = tokio::join!(dial(&mut nodes[1], 2), dial(&mut nodes[2], 1));
    let mut received = Vec::new();
    first.unwrap().unwrap().write_all(b"punched").await.unwrap();
    second
        .unwrap()
        .unwrap()
        .read_to_end(&mut received)
        .await
        .unwrap();
    assert_eq!(received, b"punched");

    let (first, second) = tokio::join!(dial(&mut nodes[1], 3), dial(&mut nodes[3], 1));
    assert!(first.is_err() && second.is_err());
}

#[test]
fn routers_admit_only_timely_replies_to_datagrams() {
    let at = |node| SocketAddr::new(public_ip(node), 1);
    let (now, later) = (Time::ZERO, Time::ZERO + Duration::from_secs(31));
    for home in [1, 3] {
        let mut routers = Routers::default();
        assert_eq!(routers.inner_port(TOWN, now, at(0), at(home)), None);

        let observed = routers.map_datagram(TOWN, now, home, 1, at(0));
        assert_eq!(observed == at(home), home == 1);
        assert_eq!(routers.inner_port(TOWN, now, at(0), observed), Some(1));
        assert_eq!(routers.inner_port(TOWN, now, at(2), observed), None);
        assert_eq!(routers.inner_port(TOWN, later, at(0), observed), None);
    }
}

#[test]
fn small_town_draws_one_to_three_servers() {
    let drawn = (0..100).map(|seed| Town::drawn(24, Seed::new(seed)).servers);
    assert_eq!(drawn.collect::<BTreeSet<_>>(), BTreeSet::from([1, 2, 3]));
}

fn listening() -> Vec<TownTransport> {
    let config = LabConfig::town(TOWN, Seed::new(1)).unwrap();
    let network = Network::new(config.topology, config.conditions, config.seed).unwrap();
    let wires = Wires::of_town(network, TOWN, false, config.seed);
    let listen = |node| {
        let guard = Guard::new(Policy::Any, &[]);
        let mut transport = TownTransport::new(TOWN, node, wires.clone(), guard);
        transport
            .listen_on(ListenerId::next(), wires.address(node))
            .unwrap();
        transport
    };
    (0..TOWN.nodes()).map(listen).collect()
}

fn dial(from: &mut TownTransport, to: usize) -> Timeout<<TownTransport as Transport>::Dial> {
    let address = tcp_address(SocketAddr::new(public_ip(to), LISTEN_PORT));
    let opts = DialOpts {
        role: Endpoint::Dialer,
        port_use: PortUse::Reuse,
    };
    timeout(Duration::from_secs(10), from.dial(address, opts).unwrap())
}
