//! Plants failures in the demo's network, and checks that the demo names them.

use opus_config::{Apps, HostingScope};
use opus_lab::Wires;

use super::*;

const NODES: u16 = 8;
/// A node that the site failure spares.
const SURVIVOR: usize = 1;

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn fails_if_a_receiver_cannot_join() {
    let network = network();
    network.lab.wires().network().partition(&[3]).unwrap();

    let error = Box::pin(failure(network)).await;
    let expected = "the network failed with seed 7: still waiting for all receivers to join";
    assert!(error.starts_with(expected), "{error}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn fails_if_the_tree_is_not_repaired() {
    let network = network();
    let wires = network.lab.wires().clone();
    tokio::spawn(async move {
        site_failure(&wires).await;
        wires.network().partition(&[SURVIVOR]).unwrap();
    });

    let error = Box::pin(failure(network)).await;
    let expected = "the ticker's repaired tree: 6 members did not converge";
    assert!(error.contains(expected), "{error}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn fails_if_the_website_stops_serving() {
    let network = network();
    let wires = network.lab.wires().clone();
    let nodes: Vec<_> = network
        .lab
        .running()
        .map(|(_, node)| node.clone())
        .collect();
    tokio::spawn(async move {
        site_failure(&wires).await;
        for node in nodes {
            let policy = Apps {
                hosting: HostingScope::None,
                ..Apps::default()
            };
            node.order(|core| core.set_program_policy(policy));
        }
    });

    let error = Box::pin(failure(network)).await;
    assert!(error.contains("the website answered only"), "{error}");
}

fn network() -> DemoNetwork {
    DemoNetwork::set(NODES.into(), 7).unwrap()
}

/// Runs the demo, and returns its error as the program prints it.
async fn failure(network: DemoNetwork) -> String {
    let args = DemoArgs {
        nodes: NODES,
        seed: 7,
        interval_ms: 100,
        report: network.dir.path().join("demo.html"),
    };
    format!("{:#}", Box::pin(run_on(network, &args)).await.unwrap_err())
}

/// Waits until the demo has killed a node.
async fn site_failure(wires: &Wires) {
    while (0..NODES.into()).all(|node| wires.network().is_up(node)) {
        sleep(Duration::from_millis(100)).await;
    }
}
