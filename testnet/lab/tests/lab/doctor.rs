//! `doctor` and `status` report a failure while it lasts, and only then.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use opus_core::seed::test_seed;
use opus_ipc::message::{NodeStatus, Verdict};
use opus_lab::Lab;
use tokio::time::sleep;

use crate::common::TestApp;

/// Long enough for a node to notice a crash or a return, and for its grace period.
const SETTLE: Duration = Duration::from_secs(90);

/// The cause of the check `name` at `node`, if it fails.
async fn cause(lab: &Lab, node: usize, name: &str) -> Option<String> {
    let client = lab.client(node).await.unwrap();
    let status = client.call(&NodeStatus {}).await.unwrap();
    let mut checks = status.checks.unwrap().into_iter();
    let check = checks.find(|check| check.name == name).unwrap();
    assert!(check.ok || status.verdict != Verdict::Ok);
    check.cause
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn subscribers_report_an_unreachable_source() {
    let mut fixture = TestApp::start(12, test_seed(1)).await;
    sleep(SETTLE).await;
    for node in 1..12 {
        fixture.follow(node).await;
    }
    let expect = async |lab: &Lab, fails: bool, when: &str| {
        sleep(SETTLE).await;
        for node in 1..12 {
            let cause = cause(lab, node, "overlays").await;
            assert_eq!(cause.is_some(), fails, "node {node} {when}: {cause:?}");
        }
    };
    expect(&fixture.lab, false, "without a source").await;
    let _source = fixture.source().await;
    expect(&fixture.lab, false, "with a source").await;
    fixture.lab.kill(0).await;
    expect(&fixture.lab, true, "after its crash").await;
    fixture.lab.restart(0).unwrap();
    sleep(SETTLE).await;
    let _source = fixture.source().await;
    expect(&fixture.lab, false, "after its return").await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn nodes_are_missing_only_until_they_return() {
    let mut lab = TestApp::start(12, test_seed(2)).await.lab;
    for _ in 0..2 {
        sleep(SETTLE).await;
        assert_eq!(cause(&lab, 0, "tree").await, None);
        for node in 9..12 {
            lab.kill(node).await;
        }
        sleep(SETTLE).await;
        let cause = cause(&lab, 0, "tree").await.unwrap();
        assert!(cause.starts_with("3 of 12 nodes are missing"), "{cause}");
        for node in 9..12 {
            lab.restart(node).unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn panic_of_any_task_fails_doctor_and_the_lab() {
    let lab = TestApp::start(2, test_seed(3)).await.lab;
    assert_eq!(cause(&lab, 0, "panics").await, None);
    tokio::spawn(async { panic!("planted") }).await.unwrap_err();
    let cause = cause(&lab, 0, "panics").await.unwrap();
    assert!(cause.starts_with("a task panicked: planted at "), "{cause}");
    assert!(catch_unwind(AssertUnwindSafe(|| drop(lab))).is_err());
}
