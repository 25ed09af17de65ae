//! Commands and nodes that die, and files that change, in the middle of a transfer.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
};

use opus_apps::PeerName;
use opus_fetch::{
    Digest,
    offer::{OfferMessage, Opening},
};
use opus_ipc::message::transfers::{TransferAccept, TransferConfirm, TransferOpen};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{Pair, fails, gate::Gate, names_in, spawn};
use crate::bench::{ends, noise};

/// More than the windows and buffers on the way can hold.
const BYTES: usize = 16_000_000;

async fn pair_with_image() -> Pair {
    let pair = Pair::new().await;
    pair.write("image", &noise(BYTES));
    pair
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_commands_continue_with_the_missing_pieces() {
    let pair = pair_with_image().await;
    let gate = Gate::new(&pair);
    let (mut send, mut receive) = (pair.send("image"), gate.receive(&pair, ""));
    gate.pass(3_000_000).await;
    receive.kill().await;
    assert!(!pair.bench.path("in/image").exists());

    let mut receive = gate.receive(&pair, "");
    gate.pass(3_000_000).await;
    send.kill().await;
    let mut send = pair.send("image");
    gate.open();
    send.succeeds().await;
    receive.succeeds().await;

    pair.assert_arrived("image");
    assert_eq!(names_in(&pair.bench.path("in")), ["image"]);
    assert!(gate.passed() < BYTES + 2_000_000, "{}", gate.passed());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn commands_outlast_the_crash_of_either_node() {
    let mut pair = pair_with_image().await;
    // The receiver's node has this address in its settings.
    let listen = pair.nodes[0].address("/tcp/").await;
    let listen = listen.split("/p2p").next().unwrap();
    pair.nodes[0].command.args(["--listen", listen]);

    let gate = Gate::new(&pair);
    let (mut send, mut receive) = (pair.send("image"), gate.receive(&pair, ""));
    for node in &mut pair.nodes {
        gate.pass(3_000_000).await;
        node.kill().await;
        node.start().await;
    }
    gate.open();
    send.succeeds().await;
    receive.succeeds().await;
    pair.assert_arrived("image");
    assert!(gate.passed() < BYTES + 2_000_000, "{}", gate.passed());
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_send_does_not_wait_for_a_machine_that_has_it() {
    let mut pair = Pair::new().await;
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
    let pair = pair_with_image().await;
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
    let pair = pair_with_image().await;
    pair.write("first", b"old");
    let gate = Gate::new(&pair);
    let (mut send, mut receive) = (pair.send("first image"), gate.receive(&pair, ""));
    gate.pass(BYTES / 2).await;

    // It keeps its size and time.
    let time = fs::metadata(pair.bench.path("first")).unwrap().modified();
    pair.write("first", b"new");
    let file = File::open(pair.bench.path("first")).unwrap();
    file.set_modified(time.unwrap()).unwrap();
    gate.open();
    fails(&mut send, 1, "first has changed").await;
    fails(&mut receive, 1, "first has changed").await;
    assert!(!pair.bench.path("in/image").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn receiver_of_a_dead_sender_ends_with_the_cause() {
    let pair = pair_with_image().await;
    let gate = Gate::new(&pair);
    let (mut send, mut receive) = (pair.send("image"), gate.receive(&pair, "--patience 3"));
    gate.pass(1_000_000).await;

    send.kill().await;
    gate.open();
    fails(&mut receive, 1, "the sender has been silent").await;
    assert!(!pair.bench.path("in/image").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn drop_box_takes_another_transfer_until_its_sender_returns() {
    let pair = pair_with_image().await;
    let gate = Gate::new(&pair);
    let mut follow = gate.receive(&pair, "--follow");
    let mut send = pair.send("image");
    gate.pass(1_000_000).await;

    send.kill().await;
    gate.open();
    follow.logs("the sender has left").await;
    pair.write("note", b"first");
    pair.send("note").succeeds().await;
    pair.send("image").succeeds().await;
    pair.assert_arrived("image");
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_send_repeats_a_version_that_another_has_replaced() {
    let pair = Pair::new().await;
    let late = pair.bench.join("c", &pair.nodes[0], "").await;
    let words = format!("report --to {}", late.id().await);
    for name in ["one", "two"] {
        pair.write(name, name.as_bytes());
    }

    for name in ["one", "two", "one"] {
        fs::rename(pair.bench.path(name), pair.bench.path("report")).unwrap();
        let mut send = pair.send(&words);
        pair.receive("in --update").succeeds().await;
        assert_eq!(pair.read("in/report"), name.as_bytes());
        send.kill().await;
        fs::rename(pair.bench.path("report"), pair.bench.path(name)).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn offer_that_repeats_before_the_receipt_gets_the_verdict() {
    let pair = Pair::new().await;
    let sender = pair.nodes[0].connect("send").await;
    let receiver = pair.nodes[1].connect("receive").await;
    let opening = Opening {
        run: 1,
        manifest: Digest([2; 32]),
        is_offer: true,
    };
    let params = TransferOpen {
        peer: pair.ids[1].clone(),
        direct: false,
    };

    // The links share a tunnel, so the first one waits by the time that the second is taken.
    let mut links = Vec::new();
    for run in [1, 2] {
        let mut link = sender.open_transfer(&params).await.unwrap();
        link.write_all(&Opening { run, ..opening }.encode())
            .await
            .unwrap();
        links.push(link);
    }
    let second = TransferAccept {
        run: Some(2),
        ..TransferAccept::default()
    };
    receiver.accept_transfer(&second).await.unwrap();

    let PeerName(from) = pair.ids[0].parse().unwrap();
    let confirm = TransferConfirm {
        subject: [3; 32].into(),
        receipt: opening.receipt(from).0.into(),
    };
    receiver.call(&confirm).await.unwrap();
    let length = ends("the verdict", links[0].read_u32()).await.unwrap();
    let mut frame = vec![0; length as usize];
    links[0].read_exact(&mut frame).await.unwrap();
    assert_eq!(OfferMessage::decode(frame.into()), Ok(OfferMessage::Whole));
}

#[tokio::test(flavor = "multi_thread")]
async fn drop_box_takes_a_transfer_once_its_name_is_free() {
    let pair = Pair::new().await;
    pair.write("report", b"new");
    pair.write("in/report", b"earlier");
    let (mut send, mut follow) = (
        pair.send("report"),
        pair.receive("in --follow --patience 3"),
    );
    follow.logs("in/report exists").await;

    fs::remove_file(pair.bench.path("in/report")).unwrap();
    send.succeeds().await;
    pair.assert_arrived("report");
}
