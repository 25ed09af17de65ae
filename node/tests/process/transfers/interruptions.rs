//! Commands and nodes that die, and files that change, in the middle of a transfer.

use std::{fs::File, os::unix::fs::FileExt};

use super::{Pair, fails, names_in, spawn, stage_holds};
use crate::bench::noise;

/// The file takes some seconds at this limit.
const SLOW: &str = "--set limits.up=16Mbit/s";
const BYTES: usize = 6_000_000;

async fn slow_pair() -> Pair {
    let pair = Pair::new(SLOW).await;
    pair.write("image", &noise(BYTES));
    pair
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_commands_continue_with_the_missing_pieces() {
    let (pair, inbox) = (slow_pair().await, "in");
    let (mut send, mut receive) = (pair.send("image"), pair.receive(inbox));
    stage_holds(&pair.bench.path(inbox), 2_000_000).await;
    receive.kill().await;
    assert!(!pair.bench.path("in/image").exists());

    let mut receive = pair.receive(inbox);
    stage_holds(&pair.bench.path(inbox), 3_500_000).await;
    send.kill().await;
    pair.send("image").succeeds().await;
    receive.succeeds().await;

    pair.assert_arrived("image");
    assert_eq!(names_in(&pair.bench.path(inbox)), ["image"]);
    let bytes = pair.nodes[0].status().await.traffic.unwrap().sent;
    assert!(
        bytes < 10_000_000,
        "two fresh starts would take 11.5 MB: {bytes}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn commands_outlast_the_crash_of_either_node() {
    let mut pair = slow_pair().await;
    // Only the receiver's node has the other's address in its settings.
    let listen = pair.nodes[0].address("/tcp/").await;
    let listen = listen.split("/p2p").next().unwrap();
    pair.nodes[0].command.args(["--listen", listen]);

    let (mut send, mut receive) = (pair.send("image"), pair.receive("in"));
    for (node, bytes) in [(0, 1_000_000), (1, 3_000_000)] {
        stage_holds(&pair.bench.path("in"), bytes).await;
        pair.nodes[node].kill().await;
        pair.nodes[node].start().await;
    }
    send.succeeds().await;
    receive.succeeds().await;
    pair.assert_arrived("image");
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_send_does_not_wait_for_a_machine_that_has_it() {
    let mut pair = Pair::new("").await;
    let late = pair.bench.join("c", &pair.nodes[0], "").await;
    pair.write("report", b"text");
    let words = format!("report --to {}", late.id().await);

    let mut send = pair.send(&words);
    pair.receive("in").succeeds().await;
    send.kill().await;
    pair.nodes[1].kill().await;
    pair.nodes[1].start().await;

    let mut send = pair.send(&words);
    let line = format!("--socket c/s receive late --from {}", pair.ids[0]);
    spawn(&pair.bench, &line).succeeds().await;
    send.succeeds().await;
    assert_eq!(pair.read("late/report"), b"text");
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_file_fails_both_ends_even_with_its_old_time() {
    let pair = slow_pair().await;
    pair.write("in/image", b"earlier");
    let file = File::options()
        .write(true)
        .open(pair.bench.path("image"))
        .unwrap();

    for keeps_time in [false, true] {
        let time = file.metadata().unwrap().modified().unwrap();
        let mut send = pair.send("image");
        send.logs("waiting").await;
        file.write_all_at(&vec![keeps_time.into(); BYTES], 0)
            .unwrap();
        if keeps_time {
            file.set_modified(time).unwrap();
        }

        fails(&mut pair.receive("in --update"), 1, "has changed").await;
        fails(&mut send, 1, "image has changed").await;
        assert_eq!(pair.read("in/image"), b"earlier");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn change_of_a_file_that_has_arrived_fails_the_transfer() {
    let pair = slow_pair().await;
    pair.write("first", b"old");
    let (mut send, mut receive) = (pair.send("first image"), pair.receive("in"));
    stage_holds(&pair.bench.path("in"), 3_000_000).await;

    pair.write("first", b"newer");
    fails(&mut send, 1, "first has changed").await;
    fails(&mut receive, 1, "first has changed").await;
    assert!(!pair.bench.path("in/image").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn receiver_of_a_dead_sender_ends_with_the_cause() {
    let pair = slow_pair().await;
    let (mut send, mut receive) = (pair.send("image"), pair.receive("in --patience 3"));
    stage_holds(&pair.bench.path("in"), 500_000).await;

    send.kill().await;
    fails(&mut receive, 1, "the sender has been silent").await;
    assert!(!pair.bench.path("in/image").exists());
}
