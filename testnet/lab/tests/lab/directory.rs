//! Tests dicast's directory over Kademlia: the root publishes its address, and other nodes store
//! it.

use std::time::Duration;

use opus_core::{Seed, seed::test_seed};
use opus_lab::{Lab, LabConfig};

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn root_publishes_record_and_peers_store_it() {
    let nodes = 12;
    let seed = test_seed(33);
    let mut config = LabConfig::wide_area(nodes, Seed::new(seed)).unwrap();
    config.kademlia = true;
    let lab = Lab::start(config).unwrap();
    // The root publishes after each lookup, at intervals that start at 10 s and double.
    tokio::time::sleep(Duration::from_secs(120)).await;
    let (mut kept, mut roots) = (0, 0);
    for node in 0..nodes {
        let handle = lab.handle(node).unwrap();
        let counts = handle.ask(|core| (core.directory_counts(), core.dicast().root()));
        let (counts, root) = counts.await.unwrap();
        assert_eq!(counts.refused, 0, "seed {seed}: node {node}");
        let root = root.expect("it is in a tree");
        if root.agent.id == lab.id(node) {
            roots += 1;
            assert!(counts.published >= 1, "seed {seed}: {counts:?}");
        }
        kept += counts.stored;
    }
    assert_eq!(roots, 1, "seed {seed}");
    // Each record is sent to eight others.
    assert!(kept >= 4, "seed {seed}: {kept} kept");
}
