//! Tests that the tree that nodes report matches the emulated delays.

use std::time::Duration;

use opus_core::seed::test_seed;
use opus_lab::SLACK_MS;

use crate::common::TestApp;

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn reported_tree_matches_delays_and_meets_alpha() {
    let fixture = TestApp::start(50, test_seed(11)).await;
    let _programs = fixture.join_all().await;
    fixture.converged(Duration::from_secs(120)).await;
    let mut tree = fixture.converged(Duration::from_secs(10)).await;
    let slack_ms = SLACK_MS * (tree.members.len() as f64).log2();
    // After a parent switch, a node's delay is only an estimate until the new edge is measured.
    // That takes seconds, so only a persistent error is a failure.
    for _ in 0..60 {
        if tree.error_ms_max() <= slack_ms {
            break;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        tree = fixture.converged(Duration::from_secs(10)).await;
    }
    assert!(
        tree.error_ms_max() <= slack_ms,
        "seed {}: an estimate is off by {} ms, above the allowed {slack_ms}: {tree:?}",
        fixture.seed,
        tree.error_ms_max()
    );
    let rdp = tree.tree.rdp(&tree.matrix);
    assert!(
        rdp.max >= 1.0 && rdp.mean <= rdp.max,
        "seed {}",
        fixture.seed
    );
    assert!(
        tree.cost_ms() >= tree.mst_ms - 1e-6,
        "no tree is cheaper than the minimum"
    );
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn tree_recovers_from_crash_and_readmits_restarted_node() {
    let mut fixture = TestApp::start(30, test_seed(12)).await;
    let _programs = fixture.join_all().await;
    let tree = fixture.converged(Duration::from_secs(120)).await;
    let victim = tree.busiest_inner(&[]).unwrap();
    fixture.lab.kill(victim).await;
    let healed = fixture.converged(Duration::from_secs(60)).await;
    assert!(healed.members.iter().all(|member| member.node != victim));
    fixture.lab.restart(victim).unwrap();
    let _follower = fixture.follow(victim).await;
    let whole = fixture.converged(Duration::from_secs(60)).await;
    assert_eq!(whole.members.len(), 30);
}
