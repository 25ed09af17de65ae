//! Relayed connections carry messages, except those of `direct_only` machines, and never frames.

use std::sync::Arc;

use futures::StreamExt;
use libp2p::{
    Multiaddr, Swarm, Transport,
    core::transport::MemoryTransport,
    multiaddr::Protocol,
    relay,
    swarm::{
        self, NetworkBehaviour, SwarmEvent,
        dial_opts::{DialOpts, PeerCondition},
    },
};
use opus_core::{Lane, NodeId};
use tokio::sync::watch;

use super::{
    lab::{IDLE, keypair, secured},
    plane::TestPlane,
    toy::{Command, Event, Toy, message},
};
use crate::{Behaviour, Clock, Config, Event as SwarmOutput, frames, node_id, peer_id};

/// A node that accepts connections only through the relay.
#[derive(NetworkBehaviour)]
struct Home {
    relay: relay::client::Behaviour,
    /// Uses circuits.
    any: Behaviour<Toy>,
    direct: Behaviour<Toy>,
    frames: frames::Behaviour<TestPlane>,
}

struct Node {
    id: NodeId,
    swarm: Swarm<Home>,
    plane: Arc<TestPlane>,
    any: Vec<Event>,
    direct: Vec<Event>,
}

/// The keypair of the relay.
const RELAY: u8 = 9;

/// Runs the nodes and the relay long enough for all pending work to finish.
async fn settle(nodes: &mut [Node; 2], relay: &mut Swarm<relay::Behaviour>) {
    let quiet = tokio::time::sleep(IDLE / 4);
    tokio::pin!(quiet);
    let [a, b] = nodes;
    loop {
        tokio::select! {
            () = &mut quiet => return,
            event = a.swarm.select_next_some() => a.note(event),
            event = b.swarm.select_next_some() => b.note(event),
            _ = relay.select_next_some() => {}
        }
    }
}

impl Node {
    fn start(index: u8) -> Self {
        let keypair = keypair(index);
        let peer = keypair.public().to_peer_id();
        let id = node_id(&peer).unwrap();
        let (circuits, client) = relay::client::new(peer);
        let transport = secured(circuits.or_transport(MemoryTransport::default()), &keypair);
        let plane = Arc::new(TestPlane::new(watch::channel(0).0));
        let config = Config::new(id);
        let behaviour = Home {
            relay: client,
            any: Behaviour::new(Toy::default(), Clock::new(), config),
            direct: Behaviour::new(Toy::default(), Clock::new(), config.direct_only()),
            frames: frames::Behaviour::new(Arc::clone(&plane), id),
        };
        let config = swarm::Config::with_tokio_executor().with_idle_connection_timeout(IDLE);
        Self {
            id,
            swarm: Swarm::new(transport, behaviour, peer, config),
            plane,
            any: Vec::new(),
            direct: Vec::new(),
        }
    }

    /// Records events of the machines, except their connection to the relay.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "SwarmEvent is non-exhaustive; only the machines concern these tests"
    )]
    fn note(&mut self, event: SwarmEvent<HomeEvent>) {
        let relay = node_id(&keypair(RELAY).public().to_peer_id()).unwrap();
        match event {
            SwarmEvent::Behaviour(
                HomeEvent::Any(SwarmOutput::Machine(event))
                | HomeEvent::Direct(SwarmOutput::Machine(event)),
            ) if event == Event::Connected(relay) => {}
            SwarmEvent::Behaviour(HomeEvent::Any(SwarmOutput::Machine(event))) => {
                self.any.push(event);
            }
            SwarmEvent::Behaviour(HomeEvent::Direct(SwarmOutput::Machine(event))) => {
                self.direct.push(event);
            }
            _ => {}
        }
    }

    fn dial(&mut self, peer: NodeId, address: Multiaddr) {
        let opts = DialOpts::peer_id(peer_id(&peer))
            .condition(PeerCondition::Always)
            .addresses(vec![address]);
        self.swarm.dial(opts.build()).unwrap();
    }
}

/// A relay, and two nodes of which the second has a reservation there.
async fn network() -> ([Node; 2], Swarm<relay::Behaviour>, Multiaddr) {
    let keypair = keypair(RELAY);
    let peer = keypair.public().to_peer_id();
    let transport = secured(MemoryTransport::default(), &keypair);
    let behaviour = relay::Behaviour::new(peer, relay::Config::default());
    let config = swarm::Config::with_tokio_executor().with_idle_connection_timeout(IDLE);
    let mut relay = Swarm::new(transport, behaviour, peer, config);
    let address = listen(&mut relay).await;
    relay.add_external_address(address.clone());
    let circuit = address.with(Protocol::P2p(peer)).with(Protocol::P2pCircuit);
    let mut nodes = [Node::start(0), Node::start(1)];
    nodes[1].swarm.listen_on(circuit.clone()).unwrap();
    settle(&mut nodes, &mut relay).await;
    (nodes, relay, circuit)
}

async fn listen<B: NetworkBehaviour>(swarm: &mut Swarm<B>) -> Multiaddr {
    swarm.listen_on("/memory/0".parse().unwrap()).unwrap();
    loop {
        if let SwarmEvent::NewListenAddr { address, .. } = swarm.select_next_some().await {
            return address;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn circuits_carry_messages_but_no_frames() {
    let (mut nodes, mut relay, circuit) = network().await;
    let [a, b] = [nodes[0].id, nodes[1].id];
    nodes[0].dial(b, circuit);
    settle(&mut nodes, &mut relay).await;
    let say = Command::Send(b, message(7), Lane::Control);
    nodes[0].swarm.behaviour_mut().any.command(say);
    settle(&mut nodes, &mut relay).await;
    assert_eq!(nodes[0].any, [Event::Connected(b)]);
    assert_eq!(nodes[1].any, [Event::Connected(a), Event::Received(a, 7)]);
    assert_eq!((&nodes[0].direct, &nodes[1].direct), (&vec![], &vec![]));
    assert!(!nodes[0].plane.is_up(b) && !nodes[1].plane.is_up(a));
}

#[tokio::test(start_paused = true)]
async fn direct_only_dial_fails_on_a_circuit_and_connects_later() {
    let (mut nodes, mut relay, circuit) = network().await;
    let b = nodes[1].id;
    nodes[0].dial(b, circuit);
    // The machine dials before the circuit is up, and again after.
    let dial = |nodes: &mut [Node; 2]| {
        let direct = &mut nodes[0].swarm.behaviour_mut().direct;
        direct.command(Command::Dial(b));
    };
    dial(&mut nodes);
    settle(&mut nodes, &mut relay).await;
    assert_eq!(nodes[0].direct, [Event::DialFailed(b)]);
    dial(&mut nodes);
    settle(&mut nodes, &mut relay).await;
    assert_eq!(
        nodes[0].direct,
        [Event::DialFailed(b), Event::DialFailed(b)]
    );

    let address = listen(&mut nodes[1].swarm).await;
    nodes[0].dial(b, address);
    settle(&mut nodes, &mut relay).await;
    assert_eq!(nodes[0].direct[2..], [Event::Connected(b)]);
    assert!(nodes[0].plane.is_up(b));
}
