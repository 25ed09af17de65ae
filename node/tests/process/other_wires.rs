//! A peer of the same network and another wire is named and disconnected, but never banned.

#![expect(
    unreachable_code,
    reason = "libp2p's derive wraps events that never occur"
)]

use std::time::Duration;

use futures::{AsyncWriteExt, StreamExt};
use libp2p::{
    Multiaddr, Swarm, identify,
    identity::Keypair,
    ping,
    swarm::{self, NetworkBehaviour, SwarmEvent},
    tcp,
};
use opus_swarm::{node_id, streams};
use opus_transport::net::transport::secure;

use super::bench::{Bench, Node, assert_has, code, ends, printed, until};

/// The protocol version in identify. Nodes of wire 1 print it as the cause of their failure.
const THIS_WIRE: &str = concat!(
    "/opus/main (wire ",
    opus_core::wire_number!(),
    ": upgrade opus-node)"
);

const UNHEALTHY: i32 = 5;

/// A libp2p peer that speaks only identify, and never closes a connection.
struct Peer(Swarm<identify::Behaviour>);

impl Peer {
    async fn dial(node: &Node, protocol_version: &str, version: &str) -> Self {
        let identify = identify::Config::new(protocol_version.to_owned(), keypair().public())
            .with_agent_version(format!("opus-node/{version}"));
        Self(dial(node, identify::Behaviour::new(identify)).await)
    }

    /// Runs until the node disconnects it. Returns the node's protocol version, if that arrived.
    async fn run(&mut self) -> Option<String> {
        let mut received = None;
        loop {
            let event = self.0.select_next_some().await;
            if let SwarmEvent::Behaviour(identify::Event::Received { info, .. }) = event {
                received = Some(info.protocol_version);
            } else if let SwarmEvent::OutgoingConnectionError { error, .. } = event {
                panic!("the node refuses the connection: {error}");
            } else if matches!(event, SwarmEvent::ConnectionClosed { .. }) {
                return received;
            }
        }
    }
}

/// Answers pings and identify, and never asks for the node's identify.
#[derive(NetworkBehaviour)]
struct Incurious {
    identify: streams::Behaviour,
    ping: ping::Behaviour,
}

/// All peers have this identity.
fn keypair() -> Keypair {
    Keypair::ed25519_from_bytes([7; 32]).unwrap()
}

async fn dial<B: NetworkBehaviour>(node: &Node, behaviour: B) -> Swarm<B> {
    let tcp = tcp::tokio::Transport::new(tcp::Config::default());
    let mut swarm = Swarm::new(
        secure(tcp, &keypair()).unwrap(),
        behaviour,
        keypair().public().to_peer_id(),
        swarm::Config::with_tokio_executor()
            .with_idle_connection_timeout(Duration::from_secs(3_600)),
    );

    let address: Multiaddr = node.address("/tcp/").await.parse().unwrap();
    swarm.dial(address).unwrap();
    swarm
}

/// The answer of identify, in protobuf: the key is field 1, and the protocol version field 5.
fn identify_answer(protocol_version: &str) -> Vec<u8> {
    let counted = |bytes: &[u8]| [&[u8::try_from(bytes.len()).unwrap()], bytes].concat();
    let key = counted(&keypair().public().encode_protobuf());
    let version = counted(protocol_version.as_bytes());
    counted(&[vec![0x0a], key, vec![0x2a], version].concat())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "only waits"]
async fn older_peer_that_never_asks_is_disconnected() {
    let bench = Bench::new();
    let [node] = bench.nodes(["n"], "").await;
    let me = node_id(&keypair().public().to_peer_id()).unwrap();
    let mut identify = streams::Behaviour::new("/ipfs/id/1.0.0", me);
    let mut requests = identify.inbound().unwrap();
    let ping = ping::Behaviour::default();
    let mut peer = dial(&node, Incurious { identify, ping }).await;

    let closed = tokio::spawn(async move {
        let is_closed = |event| matches!(event, SwarmEvent::ConnectionClosed { .. });
        while !is_closed(peer.select_next_some().await) {}
    });
    let (_, mut request) = ends("the request", requests.next()).await.unwrap();
    let answer = identify_answer("/opus/main/1");
    request.write_all(&answer).await.unwrap();
    request.close().await.unwrap();

    let status = async || printed(&bench.run("--socket n/s status").await);
    until("its name", async || status().await.contains("upgrade it")).await;
    ends("the disconnection", closed).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn older_peer_is_named_until_it_is_upgraded() {
    assert_named_but_not_banned("/opus/main/1", "0.1.0", "upgrade it").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_peer_asks_for_an_upgrade_of_this_node() {
    let wire = opus_core::wire::NUMBER + 1;
    let newer = format!("/opus/main (wire {wire}: upgrade opus-node)");
    assert_named_but_not_banned(&newer, "0.9.0", "upgrade this node").await;
}

async fn assert_named_but_not_banned(protocol_version: &str, version: &str, advice: &str) {
    let bench = Bench::new();
    let [node, _neighbour] = bench.nodes(["n", "m"], "").await;
    let shown = async |line: &str| printed(&bench.run(&format!("--socket n/s {line}")).await);
    let check = async || code(&bench.run("--socket n/s status --check").await);
    until("a healthy node", async || check().await == 0).await;

    // The peer must learn the cause before it is disconnected, since that is its only message.
    let mut peer = Peer::dial(&node, protocol_version, version).await;
    let received = ends("the disconnection", peer.run()).await;
    assert_eq!(received.as_deref(), Some(THIS_WIRE));

    let id = peer.0.local_peer_id().to_string();
    let short_id = &id.strip_prefix("12D3KooW").unwrap()[..6];
    let message = format!("{short_id} runs {version}; {advice}");
    until(&message, async || shown("status").await.contains(&message)).await;
    assert_has(&shown("doctor").await, &message);
    assert_eq!(check().await, UNHEALTHY);
    assert!(node.peers().await.iter().all(|line| line.peer != id));

    let mut peer = Peer::dial(&node, THIS_WIRE, env!("CARGO_PKG_VERSION")).await;
    let served = async {
        node.knows(&id).await;
        until("no message", async || {
            !(shown("status").await + &shown("doctor").await).contains(advice)
        })
        .await;
        until("a healthy node", async || check().await == 0).await;
    };
    tokio::select! {
        () = served => {}
        _ = peer.run() => panic!("the node disconnects a peer of its own wire"),
    }
    assert!(!node.log().contains("PEER_ABUSE"), "{}", node.log());
}
