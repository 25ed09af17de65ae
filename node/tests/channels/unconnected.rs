//! Delay measurements between unconnected nodes, over real sockets.

use std::time::Duration;

use libp2p::{Multiaddr, identity::Keypair};
use opus_core::{Contact, Seed};
use opus_probe::Command;
use opus_runtime::{Handle, MachineConfigs, Parts, Runtime};
use opus_transport::net::{
    Guard, NetOptions,
    addr::{self, Policy},
    datagrams::{DatagramTransport, Socket},
    peers::MeshConfig,
    transport,
};

/// A running node without a mesh, so that only the probe dials.
struct Node {
    handle: Handle,
    /// UDP port for pings.
    port: Option<u16>,
}

impl Node {
    fn start(key: u8, datagrams: bool, ask_timeout: Duration) -> Self {
        let keypair = Keypair::ed25519_from_bytes([key; 32]).unwrap();
        let listen: Vec<Multiaddr> = vec!["/ip4/127.0.0.1/tcp/0".parse().unwrap()];
        let guard = Guard::new(Policy::LoopbackOnly, &[]);
        let (transport, _) = transport::real(&keypair, None, false, guard.clone()).unwrap();
        let line = datagrams.then(|| Socket::open(&listen, 0).unwrap());
        let port = line.as_ref().map(DatagramTransport::port);
        let parts = Parts {
            keypair,
            transport,
            line: line.map(|line| Box::new(line) as Box<dyn DatagramTransport>),
            relay_client: None,
            guard,
            gatekeeper: None,
            options: NetOptions {
                listen,
                mesh: MeshConfig {
                    mesh_min: 0,
                    mesh_max: 0,
                    ..MeshConfig::default()
                },
                ..NetOptions::isolated()
            },
            machines: MachineConfigs {
                probe: opus_probe::Config {
                    datagram: opus_probe::DatagramConfig {
                        timeout: ask_timeout,
                        ..Default::default()
                    },
                    ..opus_probe::Config::default()
                },
                ..MachineConfigs::default()
            },
            boots: 1,
            seed: Seed::new(key.into()),
        };
        let (runtime, handle) = Runtime::new(parts).unwrap();
        tokio::spawn(runtime.run());
        Self { handle, port }
    }

    /// Waits until the node listens, and returns its contact.
    async fn contact(&self) -> Contact {
        loop {
            let listening = self.handle.ask(|core| core.listening()).await.unwrap();
            if !listening.is_empty() {
                return Contact {
                    id: self.handle.me(),
                    hint: addr::hint_of(&listening, self.port),
                };
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Lets `from` measure `to`. Returns the round trip in microseconds, and both connection counts.
async fn measured(from: &Node, to: &Node) -> (u32, [usize; 2]) {
    let target = to.contact().await;
    let id = target.id;
    let request = from.handle.ask(move |core| {
        // Like the overlay, provide the address before requesting the measurement.
        core.learn_hint(&target);
        core.behaviour().opus.probe.command(Command::Measure {
            id: 1,
            targets: vec![id],
            age_max: Duration::ZERO,
        });
    });
    request.await.unwrap();
    loop {
        let path = from
            .handle
            .ask(move |core| core.probe().path(core.now(), id));
        if let Some(path) = path.await.unwrap().filter(|path| path.sent >= 3) {
            let from = from.handle.ask(|core| core.peer_count()).await.unwrap();
            let to = to.handle.ask(|core| core.peer_count()).await.unwrap();
            return (path.rtt_min_us, [from, to]);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn measures_by_datagrams_without_connecting() {
    // A long timeout prevents the fallback to dialling on a busy machine.
    let timeout = Duration::from_secs(600);
    let [a, b] = [1, 2].map(|key| Node::start(key, true, timeout));
    let (rtt_us, connections) = measured(&a, &b).await;
    assert!(rtt_us > 0);
    assert_eq!(connections, [0, 0]);
}

#[tokio::test]
async fn dials_a_node_without_datagrams() {
    let soon = Duration::from_millis(100);
    let (a, b) = (Node::start(3, true, soon), Node::start(4, false, soon));
    let (_, connections) = measured(&a, &b).await;
    assert_eq!(connections, [1, 1]);
}
