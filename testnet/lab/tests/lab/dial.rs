//! Compares the cost of a measurement over a connection with one over datagrams.

use std::{sync::Arc, time::Duration};

use futures::StreamExt;
use libp2p::{Swarm, core::transport::MemoryTransport, identity::Keypair, multiaddr::Protocol};
use opus_core::{Contact, NodeId, Seed, datagram};
use opus_dicast::Dicast;
use opus_fetch::module::Fetch;
use opus_lab::{EmulatedTransport, OnLinks, Wires};
use opus_market::{cell as trader, cell::Trader};
use opus_model::Matrix;
use opus_net::{Conditions, Network, Topology};
use opus_overlay::Overlay;
use opus_probe::{Command, Probe};
use opus_relay::Forward;
use opus_site::Site;
use opus_swarm::Clock;
use opus_transport::{
    data::Data,
    net::{Behaviour, Guard, Machines, NetOptions, addr::Policy, peers::MeshConfig, transport},
    task::PanicWatch,
};

/// In-process ports far from those of labs.
const PORT_BASE: u64 = 1 << 60;

/// Builds an idle node with the full behaviour.
fn node(index: usize, wires: &Wires) -> (NodeId, Swarm<Behaviour>) {
    let seed = Seed::new(5).derive("node", index as u64);
    let keypair = Keypair::ed25519_from_bytes(seed.bytes()).unwrap();
    let peer = keypair.public().to_peer_id();
    let id = opus_swarm::node_id(&peer).unwrap();
    let emulated = EmulatedTransport::new(MemoryTransport::default(), index, wires.clone());
    let transport = transport::secure(emulated, &keypair).unwrap();
    let clock = Clock::new();
    let rng = |purpose| seed.derive(purpose, 0).rng();
    let machines = Machines {
        roster: None,
        probe: Probe::new(opus_probe::Config::default(), rng("probe")),
        dicast: Dicast::new(
            opus_dicast::Config::default(),
            Contact::bare(id),
            1,
            rng("dicast"),
        ),
        overlay: Overlay::new(id, opus_overlay::Config::default(), rng("overlay")),
        site: Site::new(opus_site::Config::default(), Contact::bare(id), 1, seed),
        trader: Trader::new(trader::Config::default(), id, rng("trader")),
        fetch: Fetch::new(opus_fetch::module::Config::default(), rng("fetch")),
        data: Arc::new(Data::new(
            Forward::new(opus_relay::Config::default(), id),
            clock,
            opus_transport::traffic::Traffic::default(),
        )),
    };
    let options = NetOptions {
        mesh: MeshConfig {
            mesh_min: 0,
            mesh_max: 0,
            ..MeshConfig::default()
        },
        ..NetOptions::isolated()
    };
    let guard = Guard::new(Policy::Any, &[]);
    let behaviour = Behaviour::new(&keypair, &options, &guard, machines, None, clock, &seed);
    let config = libp2p::swarm::Config::with_tokio_executor();
    let mut swarm = Swarm::new(transport, behaviour, peer, config);
    swarm.listen_on(wires.address(index)).unwrap();
    (id, swarm)
}

#[tokio::test(start_paused = true)]
async fn dialled_measurement_costs_four_times_more_than_datagrams() {
    let panics = PanicWatch::start();
    let topology = Topology::from(Matrix::parse("0 20\n20 0").unwrap());
    let network = Network::new(topology, Conditions::default(), Seed::new(5)).unwrap();
    let wires = Wires::new(network, PORT_BASE, Seed::new(1));
    let (_, mut measuring) = node(0, &wires);
    let (target, mut measured) = node(1, &wires);
    let peer = opus_swarm::peer_id(&target);
    let address = wires.address(1).with(Protocol::P2p(peer));
    // Datagrams get no reply here, so the probe dials.
    let behaviour = measuring.behaviour_mut();
    behaviour
        .links
        .peers
        .book
        .add_configured(Clock::new().now(), peer, address);
    behaviour.opus.probe.command(Command::Measure {
        id: 1,
        targets: vec![target],
        age_max: Duration::ZERO,
    });
    let end = tokio::time::sleep(Duration::from_secs(60));
    tokio::pin!(end);
    loop {
        tokio::select! {
            _ = measuring.select_next_some() => {}
            _ = measured.select_next_some() => {}
            () = &mut end => break,
        }
    }
    panics.assert_none();
    let path = measuring.behaviour().opus.probe.machine();
    assert!(path.path(Clock::new().now(), target).is_some());
    assert!(
        !measuring.is_connected(&peer),
        "the idle connection must be closed"
    );
    let OnLinks {
        bytes,
        writes,
        dials,
    } = wires.carried();
    println!("{bytes} bytes in {writes} pieces, both ways, of {dials} dial");
    assert_eq!(dials, 1);
    let pings = u64::from(opus_probe::Config::default().measure.pings);
    let by_datagrams = 2 * pings * datagram::BYTES as u64;
    assert!(bytes >= 4 * by_datagrams, "{bytes} and {by_datagrams}");
}
