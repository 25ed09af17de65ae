//! Tests that the complete class delivers every frame once and in order, despite failures.

use std::time::Duration;

use opus_core::{Seed, seed::test_seed};
use opus_ipc::{
    client::{Attachment, CallError},
    message::As,
};
use opus_lab::{LabConfig, SLACK_MS, joined};
use opus_net::Conditions;
use opus_samples::ticker::{self, Market};

use crate::common::TestApp;

/// Publishes `ticks` ticks, 50 per second.
async fn publish(source: Attachment, seed: u64, ticks: u64) -> Result<u64, CallError> {
    let mut market = Market::new(Seed::new(seed).derive("market", 0).rng());
    let interval = Duration::from_millis(20);
    ticker::publish(&source, &mut market, interval, |n| n + 1 >= ticks).await
}

async fn every_survivor_is_whole(mut fixture: TestApp, kill: bool) {
    let (source, followers) = fixture.join_all().await;
    let tree = fixture.converged(Duration::from_secs(120)).await;
    let publishing = tokio::spawn(publish(source, fixture.seed, 1_000));
    tokio::time::sleep(Duration::from_secs(5)).await;
    let killed = kill.then(|| tree.busiest_inner(&[]).expect("the tree has an inner node"));
    if let Some(node) = killed {
        fixture.lab.kill(node).await;
    }
    let sent = publishing.await.unwrap().unwrap();
    assert_eq!(sent, 1_000);
    for (node, follower) in (1..).zip(followers) {
        if Some(node) == killed {
            continue;
        }
        let followed = tokio::time::timeout(Duration::from_secs(60), follower).await;
        let followed = followed.expect("the last tick comes").unwrap().unwrap();
        assert!(
            followed.is_whole(),
            "seed {} node {node}: {followed:?}",
            fixture.seed
        );
        assert_eq!(
            (followed.first, followed.ticks),
            (Some(0), sent),
            "node {node}"
        );
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn every_receiver_gets_every_tick() {
    every_survivor_is_whole(TestApp::start(20, test_seed(21)).await, false).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn survivors_get_every_tick_after_inner_node_crash() {
    every_survivor_is_whole(TestApp::start(20, test_seed(22)).await, true).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn delivers_all_ticks_despite_loss_and_jitter() {
    let seed = test_seed(23);
    let mut config = LabConfig::wide_area(15, Seed::new(seed)).unwrap();
    config.conditions = Conditions {
        jitter: 0.2,
        ..Conditions::lossy(0.02)
    };
    let fixture = TestApp::of(config, seed, &ticker::spec().unwrap()).await;
    let (source, followers) = fixture.join_all().await;
    assert_eq!(publish(source, seed, 500).await.unwrap(), 500);
    for follower in followers {
        let followed = follower.await.unwrap().unwrap();
        assert!(
            followed.is_whole() && followed.ticks == 500,
            "seed {seed}: {followed:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn late_sink_gets_all_ticks_after_joining() {
    let fixture = TestApp::start(10, test_seed(24)).await;
    let source = fixture.source().await;
    let early = fixture.follow(1).await;
    joined(&source, 1).await.unwrap();
    let publishing = tokio::spawn(publish(source, fixture.seed, 500));
    tokio::time::sleep(Duration::from_secs(3)).await;
    let late = fixture.follow(9).await;
    publishing.await.unwrap().unwrap();
    assert_eq!(early.await.unwrap().unwrap().ticks, 500);
    let late = late.await.unwrap().unwrap();
    assert!(
        late.is_whole() && late.first > Some(0),
        "seed {}: {late:?}",
        fixture.seed
    );
}

#[tokio::test(start_paused = true)]
async fn second_source_is_refused_as_busy() {
    let fixture = TestApp::start(5, test_seed(25)).await;
    let _source = fixture.source().await;
    let _follower = fixture.follow(2).await;
    let (lab, app) = (&fixture.lab, &fixture.app);
    let limit = Duration::from_secs(60);
    lab.converged(app, 2, SLACK_MS, limit).await.unwrap();
    let refused = lab.attach(2, app, As::Source).await.unwrap_err();
    let refused: CallError = refused.downcast().unwrap();
    let fault = refused.fault().expect("the error is a fault");
    assert_eq!(fault.code, opus_ipc::Code::Busy, "{fault}");
}
