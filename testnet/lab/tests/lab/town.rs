//! Tests of nodes behind routers, with real circuit relays and default settings.

use std::time::Duration;

use opus_core::{Seed, seed::test_seed};
use opus_ipc::message::{Via, survey::NodePing};
use opus_lab::{Lab, Town, TownTrial};
use opus_runtime::Reachability;
use tokio::time::sleep;

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn homes_punch_holes_unless_a_router_has_random_ports() {
    let town = Town {
        servers: 1,
        homes: 4,
    };
    let trial = TownTrial::start(town, Seed::new(test_seed(61)))
        .await
        .unwrap();
    trial.form().await.unwrap();
    sleep(Duration::from_secs(60)).await;

    let lab = trial.lab();
    for (node, handle) in lab.running() {
        let expected = town
            .router(node)
            .map_or(Reachability::Yes, |_| Reachability::Relayed);
        assert_eq!(
            handle.ask(|core| core.reach()).await.unwrap(),
            expected,
            "n{node}"
        );
    }

    assert_eq!(path(lab, 1, 2).await, Via::Direct);
    assert_eq!(path(lab, 1, 3).await, Via::Relay);
    assert_eq!(path(lab, 3, 0).await, Via::Direct);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn small_town_counts_feeds_and_serves_all_homes() {
    let seed = Seed::new(test_seed(62));
    let trial = TownTrial::start(Town::drawn(24, seed), seed).await.unwrap();

    trial.form().await.unwrap();
    trial.feed().await.unwrap();
    trial.service().await.unwrap();
}

/// The kind of path between two nodes, after they have had time to punch a hole.
async fn path(lab: &Lab, from: usize, to: usize) -> Via {
    let client = lab.client(from).await.unwrap();
    let ping = NodePing {
        peer: opus_swarm::peer_id(&lab.id(to)).to_string(),
        wait_ms: 20_000,
    };

    client.ping(&ping).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    client.ping(&ping).await.unwrap().via
}
