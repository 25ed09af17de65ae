//! Tests timed flows on real swarms when a link or node of the plan fails.

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use opus_apps::{AppKind, Spec};
use opus_core::seed::test_seed;
use opus_ipc::{
    client::Attachment,
    message::{As, Frame},
};
use opus_lab::{LabConfig, joined};
use opus_samples::lowloss::{self, Beat};

use crate::common::TestApp;

/// Interval between frames.
const INTERVAL: Duration = Duration::from_millis(5);
/// Frames sent before the fault. A plan takes about five seconds to become active.
const BEFORE: u64 = 2_000;
/// Total number of frames.
const ALL: u64 = BEFORE + 600;
const SINKS: usize = 5;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Cut,
    Kill,
}

type Numbers = Arc<Mutex<BTreeSet<u64>>>;

/// The numbers of the frames that come to a sink on `node`.
async fn listen(fixture: &TestApp, node: usize) -> Numbers {
    let sink = fixture.lab.attach(node, &fixture.app, As::Sink);
    let sink = sink.await.unwrap();
    let numbers = Numbers::default();
    let received = Arc::clone(&numbers);
    tokio::spawn(async move {
        let mut frames = sink.frames(Some(0), 1_024);
        while let Some(Ok(Frame { data, .. })) = frames.next().await {
            let number = Beat::decode(&data).unwrap().number;
            assert!(
                received.lock().unwrap().insert(number),
                "{number} came twice"
            );
        }
    });
    numbers
}

async fn send(source: &Attachment, numbers: Range<u64>) {
    let mut clock = tokio::time::interval(INTERVAL);
    for number in numbers {
        clock.tick().await;
        let predicted = None;
        let payload = Beat { number, predicted }.encode(200);
        source.send(vec![payload], false).await.unwrap();
    }
}

/// Fails the source's first hop, and checks that sinks with two primary paths lose no frames.
async fn two_branches_bear(fault: Fault, seed: u64) {
    let config = LabConfig::wide_area(7, opus_core::Seed::new(seed)).unwrap();
    let kind = AppKind::Multicast;
    let spec = Spec {
        kind,
        ..lowloss::spec().unwrap()
    };
    let mut fixture = TestApp::of(config, seed, &spec).await;
    let source = fixture.source().await;
    let mut sinks = Vec::new();
    for node in 1..=SINKS {
        sinks.push((node, listen(&fixture, node).await));
    }
    joined(&source, SINKS).await.unwrap();
    send(&source, 0..BEFORE).await;
    let overlay = fixture.app.overlay;
    let root = fixture.lab.handle(0).unwrap();
    let plan = root.ask(move |core| core.site().plan(overlay)).await;
    let plan = plan.unwrap().expect("a target of .999 is planned for");
    assert!(plan.followed, "seed {seed}: {plan:?}");
    let me = fixture.lab.id(0);
    let next = plan.hot.iter().find(|(from, _)| *from == me).unwrap().1;
    let next = fixture.lab.index_of(next).unwrap();
    match fault {
        Fault::Cut => {
            let mut network = fixture.lab.wires().network();
            network.cut(&[0], &[next]).unwrap();
        }
        Fault::Kill => fixture.lab.kill(next).await,
    }
    send(&source, BEFORE..ALL).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut borne = 0;
    for (node, received) in sinks {
        let id = fixture.lab.id(node);
        let branches = plan.hot.iter().filter(|(_, to)| *to == id).count();
        if branches < 2 || !fixture.lab.is_running(node) {
            continue;
        }
        let received = received.lock().unwrap();
        // Include the frames that were in flight during the fault.
        let missed: Vec<u64> = (BEFORE - 100..ALL)
            .filter(|n| !received.contains(n))
            .collect();
        assert!(
            missed.is_empty(),
            "seed {seed}, {fault:?} of node {next}: node {node} misses {missed:?}"
        );
        borne += 1;
    }
    assert!(borne >= 2, "seed {seed}: {plan:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn two_primary_paths_survive_a_cut_link() {
    two_branches_bear(Fault::Cut, test_seed(31)).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn two_primary_paths_survive_a_node_crash() {
    two_branches_bear(Fault::Kill, test_seed(31)).await;
}
