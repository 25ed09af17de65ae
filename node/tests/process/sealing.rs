//! Nodes outside a narrow audience cannot read the frames that they forward.
//!
//! Any node may send in these groups. The outsider's silent publisher makes it their root.

use std::fs;

use opus_ipc::message::{As, AttachParams, Attached, Code};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt},
    time::{Duration, timeout},
};

use self::capture::{Word, is_in_memory, line};
use super::{
    bench::{Bench, Clock, Node, Running, TCP, ends, eventually, scaled, until},
    groups::fixture::{Program, code},
};

mod capture;

const COMPLETE: &str = "[sla]\nreliability = 1.0\n[delivery]\npatience_ms = 60000\nkeep_s = 600\n";
const TIMED: &str = "[sla]\nreliability = 0.9\ndeadline_ms = 1500\n";
/// Time for which the nodes accept an expired permit.
const EXPIRY_TOLERANCE_S: i64 = 60;

struct Group {
    outsider: Node,
    sender: Node,
    receiver: Node,
    /// The outsider's publisher.
    root: Option<Running>,
    /// The tables of the spec, without `[access]`.
    tables: &'static str,
    version: u64,
    bench: Bench,
}

impl Group {
    async fn start(tables: &'static str, receive: &str) -> Self {
        let bench = Bench::new();
        let [outsider, sender, receiver] =
            bench.nodes(["outsider", "sender", "receiver"], "").await;
        let mut group = Self {
            outsider,
            sender,
            receiver,
            root: None,
            tables,
            version: 0,
            bench,
        };
        group.deploy(receive).await;

        group.root = Some(group.spawn("outsider", "publish chat"));
        until("the outsider is the root", async || {
            group.bench.json("--socket outsider/s app list").await[0]["state"] == "rooted"
        })
        .await;
        group
    }

    /// Deploys the next version, in which `receive` is the audience, and waits until it has spread.
    async fn deploy(&mut self, receive: &str) {
        self.version += 1;
        let (version, tables) = (self.version, self.tables);
        let spec = format!(
            "name = \"chat\"\nkind = \"multi-sender\"\nversion = {version}\n{tables}\
             [access]\nsend = \"any\"\nreceive = \"{receive}\"\n"
        );
        self.bench.sign("chat", &spec).await;
        self.bench
            .json("--socket sender/s app deploy chat.app")
            .await;

        for node in ["outsider", "receiver"] {
            self.await_spec(node).await;
        }
    }

    async fn await_spec(&self, node: &str) {
        until("the spec has spread", async || {
            let apps = self
                .bench
                .json(&format!("--socket {node}/s app list"))
                .await;
            apps[0]["version"] == self.version
        })
        .await;
    }

    /// The permit with which `node` may receive.
    async fn permit(&self, node: &Node, flags: &str) -> String {
        let line = format!(
            "--socket sender/s app permit chat --node {} --key owner.key --role receive {flags}",
            node.id().await
        );
        self.bench.text(&line).await.trim().to_owned()
    }

    async fn subscribe(&self, flags: &str) -> Running {
        let permit = self.permit(&self.receiver, "").await;
        self.spawn(
            "receiver",
            &format!("subscribe chat --follow --permit {permit} {flags}"),
        )
    }

    fn spawn(&self, node: &str, line: &str) -> Running {
        Running::start(&self.bench, &format!("--socket {node}/s {line}"))
    }
}

async fn peer(node: &Node, permit: &str) -> Program {
    let mut params = AttachParams::new("chat", As::Peer);
    params.permit = Some(permit.into());

    let client = node.connect("peer").await;
    let Attached { att, id, .. } = client.call(&params).await.unwrap();
    Program { client, att, id }
}

async fn send(publisher: &mut Running, word: Word) {
    publisher.write(line(word) + "\n").await;
}

/// Repeats a line until the subscriber has printed it.
async fn repeat(publisher: &mut Running, subscriber: &mut Running, word: Word) {
    let (mut printed, expected) = (Vec::new(), line(word) + "\n");
    until(word, async || {
        send(publisher, word).await;

        let pause = Duration::from_millis(200);
        while let Ok(read) = timeout(pause, subscriber.output.read_until(b'\n', &mut printed)).await
        {
            assert_ne!(read.unwrap(), 0, "the subscriber keeps running");
        }
        printed.ends_with(expected.as_bytes())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarder_holds_plain_text_only_while_the_audience_is_wide() {
    for tables in [COMPLETE, TIMED] {
        let mut group = Group::start(tables, "any").await;
        let mut subscriber = group.subscribe("").await;
        let mut publisher = group.spawn("sender", "publish chat");

        for (receive, word) in [
            ("any", "Wide-one"),
            ("owner", "Narrow-1"),
            ("any", "Wide-two"),
        ] {
            group.deploy(receive).await;
            repeat(&mut publisher, &mut subscriber, word).await;

            let is_captured = is_in_memory(&group.outsider, word);
            assert_eq!(is_captured, receive == "any", "{word} with {tables}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarder_holds_no_plain_text_of_a_narrow_file() {
    for (receive, word) in [("any", "WideFile"), ("owner", "SealFile")] {
        let group = Group::start(COMPLETE, receive).await;
        let content = word.repeat(1 << 18);
        fs::write(group.bench.path("sent"), &content).unwrap();

        let _subscriber = group.subscribe("--out copy").await;
        let publish = "--socket sender/s publish chat --file sent --sinks 1";
        group.bench.json(publish).await;
        until("the copy is whole", async || {
            fs::read(group.bench.path("copy")).is_ok_and(|copy| copy == content.as_bytes())
        })
        .await;

        assert_eq!(is_in_memory(&group.outsider, word), receive == "any");
    }
}

/// Only a single source sends pieces. Its spool has them as every partner gets them.
#[tokio::test(flavor = "multi_thread")]
async fn pieces_of_a_narrow_file_are_sealed() {
    const BYTES: usize = 10 << 20;

    for (receive, word) in [("any", "WideFile"), ("owner", "SealFile")] {
        let bench = Bench::new();
        let [sender, _receiver] = bench.nodes(["sender", "receiver"], "").await;
        let tables = format!("{COMPLETE}[access]\nsend = \"any\"\nreceive = \"{receive}\"\n");
        bench.deploy("sender", "film", "multicast", &tables).await;
        let content = word.repeat(BYTES / word.len());
        fs::write(bench.path("sent"), &content).unwrap();

        until("the spec has spread", async || {
            bench.json("--socket receiver/s app list").await[0]["version"] == 1
        })
        .await;
        let receiving =
            bench.start("--socket receiver/s subscribe film --out copy --key owner.key");
        let publish = "--socket sender/s publish film --file sent --sinks 1";
        bench.json(publish).await;
        ends("subscribe", receiving).await.unwrap();
        assert!(fs::read(bench.path("copy")).unwrap() == content.as_bytes());

        let spooled = eventually("the file is in the spool", async || {
            Some(capture::spools(&sender)).filter(|spooled| spooled.len() >= BYTES)
        })
        .await;
        assert_eq!(capture::contains(&spooled, word), receive == "any");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kept_frames_open_after_both_ends_have_restarted() {
    let mut group = Group::start(COMPLETE, "owner").await;
    let mut subscriber = group.subscribe("--last 9").await;
    let mut publisher = group.spawn("sender", "publish chat");
    send(&mut publisher, "Before-1").await;
    assert!(subscriber.line().await.ends_with(&line("Before-1")));

    drop((subscriber, publisher));
    for node in [&mut group.sender, &mut group.receiver] {
        node.kill().await;
        node.start().await;
    }

    // Only the outsider has the frame, and no node has stored its key.
    let mut subscriber = group.subscribe("--last 9").await;
    assert!(subscriber.line().await.ends_with(&line("Before-1")));

    let mut publisher = group.spawn("sender", "publish chat");
    repeat(&mut publisher, &mut subscriber, "After--1").await;
    assert!(!is_in_memory(&group.outsider, "Before-1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn late_receiver_gets_a_dead_senders_key_from_a_member() {
    let mut group = Group::start(COMPLETE, "owner").await;
    let late = group.bench.join("late", &group.outsider, "").await;
    group.await_spec("late").await;
    let permit = group.permit(&late, "").await;

    let mut subscriber = group.subscribe("--last 9").await;
    let mut publisher = group.spawn("sender", "publish chat");
    send(&mut publisher, "LastWord").await;
    assert!(subscriber.line().await.ends_with(&line("LastWord")));
    group.sender.kill().await;

    let mut late = group.spawn(
        "late",
        &format!("subscribe chat --follow --last 9 --permit {permit}"),
    );
    assert!(late.line().await.ends_with(&line("LastWord")));
}

/// The clock of the removed node is behind, so it keeps its subscriber, like a modified node.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, faketime; only waits"]
async fn removed_receiver_cannot_open_later_frames() {
    if !Clock::enter_namespaces().await {
        return;
    }
    let group = Group::start(COMPLETE, "owner").await;
    let clock = Clock::at(&group.bench, Clock::real_unix_s() - 3_600).await;
    let first = group.outsider.address("/tcp/").await;
    let flags = format!("--listen {TCP} --no-mdns --bootstrap {first}");
    let mut removed = group.bench.unstarted("removed", &flags);
    clock.apply(&mut removed.command);
    let removed = removed.started().await;
    group.await_spec("removed").await;

    let spawn = |line: &str| {
        let mut command = group.bench.command(&format!("--socket removed/s {line}"));
        clock.apply(&mut command);
        Running::spawn(&mut command)
    };
    // As a sender, the node stays in the tree.
    let _member = spawn("publish chat");
    let mut subscriber = group.subscribe("").await;
    let mut publisher = group.spawn("sender", "publish chat");
    repeat(&mut publisher, &mut subscriber, "Starting").await;

    let valid_s = i64::try_from(scaled(Duration::from_secs(5)).as_secs()).unwrap();
    let end_s = Clock::real_unix_s() + valid_s;
    let expiry = format!("--until {}", end_s - EXPIRY_TOLERANCE_S);
    let permit = group.permit(&removed, &expiry).await;
    let mut eavesdropper = spawn(&format!("subscribe chat --follow --permit {permit}"));
    repeat(&mut publisher, &mut eavesdropper, "Admitted").await;

    until("the permit has ended", async || {
        Clock::real_unix_s() > end_s + 2
    })
    .await;
    repeat(&mut publisher, &mut subscriber, "Excluded").await;

    // The warning shows that the node has the frame.
    until("the node lacks the key", async || {
        removed.log().contains("waits for the key of")
    })
    .await;
    assert!(eavesdropper.is_running());
    assert!(!is_in_memory(&removed, "Excluded"));

    eavesdropper.child.kill().await.unwrap();
    let mut rest = String::new();
    eavesdropper.output.read_to_string(&mut rest).await.unwrap();
    assert!(!rest.contains("Excluded"));

    // Direct messages have no seal, so the sender's node must refuse them.
    let outside = peer(&removed, &permit).await;
    let inside = peer(&group.receiver, &group.permit(&group.receiver, "").await).await;
    let from = peer(&group.sender, &group.permit(&group.sender, "").await).await;
    for (to, refusal) in [(inside, None), (outside, Some(Code::Denied))] {
        let result = eventually("the recipient is listed", async || {
            let result = code(&from.send_to(to.id, "direct".into()).await);
            (result != Some(Code::NotFound)).then_some(result)
        });
        assert_eq!(result.await, refusal);
    }
}
