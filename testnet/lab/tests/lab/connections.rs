//! Kademlia must not grow a full mesh: with libp2p's defaults, 300 nodes fed by identify opened
//! 88,000 connection ends.

use std::time::Duration;

use opus_core::{Seed, seed::test_seed};
use opus_lab::{Lab, LabConfig};

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn kademlia_keeps_network_connected_with_bounded_connections() {
    let nodes = 40;
    let seed = test_seed(31);
    let mut config = LabConfig::wide_area(nodes, Seed::new(seed)).unwrap();
    config.kademlia = true;
    // Enough for the members of one agent.
    config.connections_max = 64;
    let (kept_max, limit) = (config.mesh.mesh_max, config.connections_max as usize);
    let lab = Lab::start(config).unwrap();
    // Run long enough for idle connections to close and for libp2p's periodic bootstrap (5 minutes)
    // to occur.
    for _ in 0..33 {
        tokio::time::sleep(Duration::from_secs(10)).await;
        for (node, peers) in peers_of(&lab).await.into_iter().enumerate() {
            assert!(peers <= limit, "seed {seed}: node {node} has {peers} peers");
        }
    }
    let peers = peers_of(&lab).await;
    let alone: Vec<_> = (0..nodes).filter(|&node| peers[node] == 0).collect();
    assert!(alone.is_empty(), "seed {seed}: alone: {alone:?}");
    let (ends, full) = (peers.iter().sum::<usize>(), nodes * (nodes - 1));
    // In addition to the mesh, each node keeps a connection to its agent.
    assert!(
        ends <= nodes * (kept_max + 2),
        "seed {seed}: {ends} ends of {full} in a full mesh"
    );
}

async fn peers_of(lab: &Lab) -> Vec<usize> {
    let mut counts = Vec::new();
    for node in 0..lab.len() {
        let count = lab.handle(node).unwrap().ask(|core| core.peer_count());
        counts.push(count.await.unwrap());
    }
    counts
}
