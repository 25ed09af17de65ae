//! Tests that overlays use the hierarchy's knowledge of a cell. All nodes here form one cell.

use std::{collections::BTreeSet, time::Duration};

use opus_core::seed::test_seed;
use tokio::time::{Instant, sleep};

use crate::common::TestApp;

const NODES: usize = 12;

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn overlay_members_meet_through_cell_directory() {
    let fixture = TestApp::start(NODES, test_seed(51)).await;
    let handles = (0..NODES).map(|node| fixture.lab.handle(node).unwrap());
    let mut events: Vec<_> = handles
        .map(|handle| handle.event_log().subscribe())
        .collect();
    // Wait until all nodes have joined and the agent is stable.
    sleep(Duration::from_secs(30)).await;
    let _programs = fixture.join_all().await;
    sleep(Duration::from_secs(5)).await;
    let mut met = BTreeSet::new();
    for (node, events) in events.iter_mut().enumerate() {
        while let Ok(event) = events.try_recv() {
            if event.msg.contains("members of its cell") {
                met.insert(node);
            }
        }
    }
    // The first member to join finds the directory empty.
    assert!(met.len() >= NODES - 1, "seed {}: {met:?}", fixture.seed);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn silent_member_is_removed_before_hold_expires() {
    let fixture = TestApp::start(NODES, test_seed(52)).await;
    let _programs = fixture.join_all().await;
    fixture.converged(Duration::from_secs(120)).await;
    sleep(Duration::from_secs(30)).await;
    let root = fixture.lab.handle(0).unwrap().clone();
    let tree = root.ask(|core| core.dicast().root()).await.unwrap();
    let agent = tree.and_then(|top| fixture.lab.index_of(top.agent.id));
    let mut others = (1..NODES).filter(|&node| Some(node) != agent);
    let (victim, overlay) = (others.next().unwrap(), fixture.app.overlay);
    let id = fixture.lab.id(victim);
    // The connections stay open but silent, as after a power failure.
    let wires = fixture.lab.wires();
    wires.network().partition(&[victim]).unwrap();
    let began = Instant::now();
    loop {
        let members = root.ask(move |core| core.site().members(overlay));
        let members = members.await.unwrap();
        if members.iter().all(|member| member.contact.id != id) {
            break;
        }
        sleep(Duration::from_millis(500)).await;
    }
    let took = began.elapsed();
    assert!(
        took < Duration::from_secs(20),
        "seed {}: {took:?}",
        fixture.seed
    );
}
