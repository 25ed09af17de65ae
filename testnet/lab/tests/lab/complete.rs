//! Tests that the complete class delivers every frame once and in order, despite failures.

use std::time::Duration;

use opus_core::Seed;
use opus_ipc::message::As;
use opus_lab::LabConfig;
use opus_net::{Conditions, Loss};
use opus_samples::ticker::{self, Market};

use crate::common::{TestApp, attach, client, joined, seed};

async fn every_survivor_is_whole(mut fixture: TestApp, kill: bool) {
    let source = fixture.source().await;
    let mut followers = Vec::new();
    for node in 1..fixture.lab.len() {
        followers.push((node, fixture.follow(node).await));
    }
    joined(&source, fixture.lab.len() - 1).await;
    let tree = fixture.converged(Duration::from_secs(120)).await;
    let market_seed = Seed::new(fixture.seed).derive("market", 0);
    let publishing = tokio::spawn(async move {
        let mut market = Market::new(market_seed.rng());
        ticker::publish(&source, &mut market, Duration::from_millis(20), |n| {
            n >= 999
        })
        .await
    });
    tokio::time::sleep(Duration::from_secs(5)).await;
    let mut killed = None;
    if kill {
        let children = tree.tree.children();
        let row = (1..children.len())
            .max_by_key(|&row| children[row].len())
            .unwrap();
        assert!(!children[row].is_empty(), "the tree has an inner node");
        killed = Some(tree.members[row].node);
        fixture.lab.kill(tree.members[row].node).await;
    }
    let sent = publishing.await.unwrap().unwrap();
    assert_eq!(sent, 1_000);
    for (node, follower) in followers {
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
async fn every_receiver_gets_every_tick() {
    every_survivor_is_whole(TestApp::start(20, seed(21)).await, false).await;
}

#[tokio::test(start_paused = true)]
async fn survivors_get_every_tick_after_inner_node_crash() {
    every_survivor_is_whole(TestApp::start(20, seed(22)).await, true).await;
}

#[tokio::test(start_paused = true)]
async fn delivers_all_ticks_despite_loss_and_jitter() {
    let seed = seed(23);
    let mut config = LabConfig::wide_area(15, Seed::new(seed)).unwrap();
    config.conditions = Conditions {
        jitter: 0.2,
        loss: Loss::Bernoulli { rate: 0.02 },
        ..Conditions::default()
    };
    let fixture = TestApp::with(config, seed).await;
    let source = fixture.source().await;
    let mut followers = Vec::new();
    for node in 1..fixture.lab.len() {
        followers.push(fixture.follow(node).await);
    }
    joined(&source, fixture.lab.len() - 1).await;
    let mut market = Market::new(Seed::new(seed).rng());
    let sent = ticker::publish(&source, &mut market, Duration::from_millis(20), |n| {
        n >= 499
    })
    .await;
    assert_eq!(sent.unwrap(), 500);
    for follower in followers {
        let followed = follower.await.unwrap().unwrap();
        assert!(
            followed.is_whole() && followed.ticks == 500,
            "seed {seed}: {followed:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn late_sink_gets_all_ticks_after_joining() {
    let fixture = TestApp::start(10, seed(24)).await;
    let source = fixture.source().await;
    let early = fixture.follow(1).await;
    joined(&source, 1).await;
    let market_seed = Seed::new(fixture.seed);
    let publishing = tokio::spawn(async move {
        let mut market = Market::new(market_seed.rng());
        ticker::publish(&source, &mut market, Duration::from_millis(20), |n| {
            n >= 499
        })
        .await
    });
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
    let fixture = TestApp::start(5, seed(25)).await;
    let _source = fixture.source().await;
    let _follower = fixture.follow(2).await;
    fixture.converged_with(2, Duration::from_secs(60)).await;
    let other = client(&fixture.lab, 2).await;
    let refused = attach(&other, &fixture.app, As::Source).await.unwrap_err();
    let fault = refused.fault().expect("the error is a fault");
    assert_eq!(fault.code, opus_ipc::Code::Busy, "{fault}");
}
