//! Members fetch a file from each other, each at its own pace.

use std::{
    fs::{self, File},
    io::{Read, Write},
    time::Duration,
};

use opus_ipc::{
    client::{Batch, Sender},
    message::{As, AttachParams},
};
use rustix::process::Signal;
use tokio::{io::AsyncReadExt, time::sleep};

use super::assert_whole;
use crate::{
    bench::{
        Bench, COMPLETE, Namespaces, Node, Process, Running, assert_has, ends, eventually, noise,
        poll_for, scaled, until,
    },
    system::{mount, unmount},
};

/// More than a node keeps in memory, and than a source without room may run ahead.
const LARGE_BYTES: usize = 40_000_000;

const PUBLISH: &str = "--socket a/s publish film --file sent";

/// Nodes with the application `film`, and the file `sent`. Receivers may pause for two minutes.
async fn network<const N: usize>(names: [&str; N], bytes: usize) -> (Bench, [Node; N]) {
    let bench = Bench::new();
    let nodes = bench.nodes(names, "").await;
    let spec = format!("{COMPLETE}[delivery]\npatience_ms = 120000\n");
    bench.deploy("a", "film", "multicast", &spec).await;

    fs::write(bench.path("sent"), noise(bytes)).unwrap();
    (bench, nodes)
}

fn spawn(bench: &Bench, name: &str, line: &str) -> Process {
    Process::spawn(&mut bench.command(line), &bench.path(name))
}

/// A subscriber that writes to a pipe, and so advances only while the test reads.
struct PausedReceiver {
    running: Running,
    received: Vec<u8>,
}

impl PausedReceiver {
    fn start(bench: &Bench, node: &str) -> Self {
        Self::with_flags(bench, node, "")
    }

    fn with_flags(bench: &Bench, node: &str, flags: &str) -> Self {
        let line = format!("--socket {node}/s subscribe film {flags}");
        Self {
            running: Running::start(bench, line.trim_end()),
            received: Vec::new(),
        }
    }

    async fn read(&mut self, bytes: usize) {
        let mut part = vec![0; bytes];
        let reading = self.running.output.read_exact(&mut part);
        ends("a part of the file", reading).await.unwrap();
        self.received.extend(part);
    }

    async fn assert_gets_the_rest(mut self, bench: &Bench) {
        let reading = self.running.output.read_to_end(&mut self.received);
        ends("the rest of the file", reading).await.unwrap();

        assert_eq!(self.running.exit().await, 0);
        assert!(self.received == fs::read(bench.path("sent")).unwrap());
    }
}

async fn assert_receives(bench: &Bench, node: &str) {
    let line = format!("--socket {node}/s subscribe film --out copy");
    bench.json(&line).await;
    assert!(fs::read(bench.path("copy")).unwrap() == fs::read(bench.path("sent")).unwrap());
}

async fn disk_bytes(node: &Node) -> u64 {
    node.status().await.resources.unwrap().disk
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn late_receiver_gets_the_whole_file_before_a_slow_one() {
    let (bench, [a, _b, _c]) = network(["a", "b", "c"], LARGE_BYTES).await;
    let mut slow = PausedReceiver::start(&bench, "b");
    let publishing = bench.start(&format!("{PUBLISH} --sinks 1"));
    slow.read(10 << 20).await;

    assert_receives(&bench, "c").await;
    assert!(!publishing.is_finished(), "a receiver lacks the file");
    until("the spool counts as used", async || {
        disk_bytes(&a).await >= LARGE_BYTES as u64 / 2
    })
    .await;

    slow.assert_gets_the_rest(&bench).await;
    let sent = ends("publish", publishing).await.unwrap();
    assert_eq!(sent["frames"], LARGE_BYTES.div_ceil(64 << 10));
    assert_eq!(sent["left_behind"], false);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn receiver_continues_after_a_crash_of_its_node() {
    let (bench, [_a, mut b]) = network(["a", "b"], LARGE_BYTES).await;
    let mut receiver = PausedReceiver::start(&bench, "b");
    let publishing = bench.start(&format!("{PUBLISH} --sinks 1"));
    receiver.read(10 << 20).await;

    b.kill().await;
    b.start().await;

    receiver.assert_gets_the_rest(&bench).await;
    ends("publish", publishing).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn source_without_room_warns_once_and_still_delivers() {
    let (bench, [a, _b]) = network(["a", "b"], LARGE_BYTES).await;
    bench.json("--socket a/s limit --disk 10MB").await;
    let receiver = PausedReceiver::start(&bench, "b");
    let mut publisher = spawn(&bench, "publish", &format!("{PUBLISH} --sinks 1"));

    assert_has(&publisher.logs("no room").await, "opus-node limit --disk");
    let mut checks = a.doctor().await.into_iter();
    let check = checks.find(|check| check.name == "delivery").unwrap();
    assert_has(&check.cause.unwrap(), "no room");
    assert!(disk_bytes(&a).await <= 10_000_000);

    receiver.assert_gets_the_rest(&bench).await;
    publisher.succeeds().await;
    assert_eq!(publisher.log().matches("no room").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn warning_on_room_follows_the_spec_and_the_length() {
    let (bench, [a]) = network(["a"], 0).await;
    let spec = format!("{COMPLETE}[delivery]\nbehind = \"skip\"\n");
    bench.deploy("a", "huge", "multicast", &spec).await;
    let sparse = File::create(bench.path("sent")).unwrap();
    sparse.set_len(17 << 30).unwrap();

    let mut publisher = spawn(
        &bench,
        "publish",
        "--socket a/s publish huge --file sent --sinks 0",
    );
    let warning = publisher.logs("no room").await;
    let mut checks = a.doctor().await.into_iter();
    let check = checks.find(|check| check.name == "delivery").unwrap();
    for text in [warning, check.cause.unwrap() + &check.fix.unwrap()] {
        assert_has(&text, "slow and late receivers miss parts of it");
        assert_has(&text, "split the file");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn file_that_shrinks_fails_its_publisher() {
    let (bench, _nodes) = network(["a", "b"], 2 * LARGE_BYTES).await;
    // Without room, the publisher cannot have read the file before it shrinks.
    bench.json("--socket a/s limit --disk 10MB").await;
    let mut receiver = PausedReceiver::start(&bench, "b");
    let mut publisher = spawn(&bench, "publish", &format!("{PUBLISH} --sinks 1"));
    receiver.read(1).await;

    File::create(bench.path("sent")).unwrap();
    let mut discarded = tokio::io::sink();
    tokio::select! {
        status = publisher.ended() => assert_eq!(status.code(), Some(1)),
        _ = tokio::io::copy(&mut receiver.running.output, &mut discarded) => {
            assert_eq!(receiver.running.exit().await, 1);
            assert_eq!(publisher.ended().await.code(), Some(1));
        }
    }
    assert_has(&publisher.log(), "its length changed");
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn unreadable_spool_fails_publisher_and_receiver() {
    let (bench, [a, _b, mut c]) = network(["a", "b", "c"], 2 * LARGE_BYTES).await;
    // Without room, this node fetches only a little ahead of its receiver.
    bench.json("--socket b/s limit --disk 10MB").await;
    let mut receiver = PausedReceiver::with_flags(&bench, "b", "--patience 3");
    let mut publisher = spawn(&bench, "publish", &format!("{PUBLISH} --sinks 1"));
    receiver.read(1 << 20).await;

    // A fast receiver lets the source run ahead. Afterwards, only the spool has those pieces.
    assert_receives(&bench, "c").await;
    c.kill().await;

    let spool = eventually("the whole file is in an unnamed one", async || {
        let open = fs::read_dir(format!("/proc/{}/fd", a.pid())).unwrap();
        open.flatten().map(|entry| entry.path()).find(|path| {
            let is_spool = |file: fs::Metadata| {
                std::os::unix::fs::MetadataExt::nlink(&file) == 0
                    && file.len() > 2 * LARGE_BYTES as u64
            };
            fs::metadata(path).is_ok_and(is_spool)
        })
    });
    File::create(spool.await).unwrap();

    let mut discarded = tokio::io::sink();
    let reading = tokio::io::copy(&mut receiver.running.output, &mut discarded);
    let (status, _) = tokio::join!(publisher.ended(), ends("the output", reading));
    assert_eq!(status.code(), Some(1));
    assert_has(&publisher.log(), "failed to read the file back");
    assert_eq!(receiver.running.exit().await, 1);
    a.logs("failed to read a piece").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_that_ends_before_its_length_fails_the_receiver() {
    let (bench, [a]) = network(["a"], 0).await;
    let mut receiver = spawn(&bench, "sink", "--socket a/s subscribe film --out copy");
    let params = AttachParams::new("film", As::Source);
    let source = Sender::attach(a.connect("source").await, params, 0);
    let mut source = source.await.unwrap();

    source.begin_file(1_000);
    source.send(Batch::of_bytes(b"start", false)).await.unwrap();
    until("the start arrives", async || {
        fs::read(bench.path("copy")).is_ok_and(|copy| copy == b"start")
    })
    .await;
    source.send(Batch::end()).await.unwrap();

    assert_eq!(receiver.ended().await.code(), Some(1));
    assert_has(&receiver.log(), "the file has 1000 bytes");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "only waits"]
async fn short_file_fails_also_if_the_node_pauses_or_dies() {
    for signal in [Signal::CONT, Signal::KILL] {
        let (bench, [a]) = network(["a"], 0).await;
        let params = AttachParams::new("film", As::Source);
        let source = Sender::attach(a.connect("source").await, params, 0);
        let mut source = source.await.unwrap();
        let mut receiver = spawn(&bench, "sink", "--socket a/s subscribe film --out copy");
        sleep(scaled(Duration::from_secs(2))).await;

        // The whole stream waits in the socket, and its node cannot be asked about it.
        receiver.signal(Signal::STOP);
        source.begin_file(1_000);
        source.send(Batch::of_bytes(b"start", true)).await.unwrap();
        sleep(scaled(Duration::from_millis(500))).await;
        a.signal(Signal::STOP);
        receiver.signal(Signal::CONT);
        sleep(Duration::from_secs(3)).await;

        a.signal(signal);
        assert_eq!(receiver.ended().await.code(), Some(1));
        assert_has(&receiver.log(), "the file has 1000 bytes");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn full_disk_fails_its_receiver_and_the_publisher() {
    if !Namespaces::MOUNTS.enter().await {
        return;
    }
    let (bench, _nodes) = network(["a", "b", "c"], 8_000_000).await;
    let disk = bench.path("small");
    fs::create_dir(&disk).unwrap();
    mount(&["-t", "tmpfs", "-o", "size=1m", "none"], &disk);

    let mut failing = spawn(
        &bench,
        "sink",
        "--socket b/s subscribe film --out small/copy",
    );
    let mut publisher = spawn(&bench, "publish", &format!("{PUBLISH} --sinks 2"));
    assert_receives(&bench, "c").await;

    assert_eq!(failing.ended().await.code(), Some(1));
    assert_has(&failing.log(), "cannot write small/copy: No space left");
    assert_has(&failing.log(), "free some disk space");
    assert_eq!(publisher.ended().await.code(), Some(1));
    unmount(&disk);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn lasting_transfer_shows_progress_except_with_json() {
    let (bench, _nodes) = network(["a", "b", "c"], LARGE_BYTES).await;
    let mut sinks = [("b", ""), ("c", "--json")].map(|(node, flags)| {
        let pipe = format!("pipe-{node}");
        fs::rename(super::pipe(&bench), bench.path(&format!("{pipe}.fifo"))).unwrap();
        let line = format!("--socket {node}/s subscribe film --out {pipe}.fifo {flags}");
        spawn(&bench, &pipe, &line)
    });
    let mut publisher = spawn(&bench, "publish", &format!("{PUBLISH} --sinks 2"));

    assert_has(&publisher.logs("all receivers have").await, "of 38.1 MiB");
    assert_has(&sinks[0].logs("received ").await, " %), ");

    let readers = ["pipe-b.fifo", "pipe-c.fifo"].map(|name| {
        let path = bench.path(name);
        tokio::task::spawn_blocking(move || fs::read(path).unwrap().len())
    });
    for reader in readers {
        assert_eq!(ends("the file", reader).await.unwrap(), LARGE_BYTES);
    }
    assert_eq!(publisher.succeeds().await.lines().count(), 1);
    assert_eq!(sinks[0].succeeds().await.lines().count(), 1);
    sinks[1].succeeds().await;
    assert!(!sinks[1].log().contains("received"), "{}", sinks[1].log());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn overlays_lists_partners_during_a_transfer() {
    let (bench, [a, b]) = network(["a", "b"], LARGE_BYTES).await;
    let source = a.attach("film", As::Source).await;
    let idle = eventually("the overlay", async || {
        let output = bench.run("--socket a/s overlays film --json").await;
        serde_json::from_slice::<serde_json::Value>(&output.stdout)
            .ok()?
            .get("partners")
            .cloned()
    });
    assert_eq!(idle.await, serde_json::json!([]));
    drop(source);

    let mut receiver = PausedReceiver::start(&bench, "b");
    let publishing = bench.start(&format!("{PUBLISH} --sinks 1"));
    receiver.read(1 << 20).await;
    for (node, other, field) in [("a", &b, "sent"), ("b", &a, "received")] {
        let line = format!("--socket {node}/s overlays film");
        let partner = &bench.json(&line).await["partners"][0];
        assert_eq!(partner["peer"], other.id().await);
        assert!(partner[field].as_u64().unwrap() >= 1 << 20, "{partner}");
        assert_has(&bench.text(&line).await, "partner ");
    }

    receiver.assert_gets_the_rest(&bench).await;
    ends("publish", publishing).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: writes 12 GB"]
async fn two_gigabytes_reach_four_receivers_in_little_memory() {
    const BLOCK_BYTES: usize = 1_000_000;
    const BLOCKS: u32 = 2_000;

    let names = ["a", "b", "c", "d", "e"];
    let (bench, nodes) = network(names, 0).await;
    let mut file = File::create(bench.path("sent")).unwrap();
    let mut block = noise(BLOCK_BYTES);
    for number in 0..BLOCKS {
        block[..4].copy_from_slice(&number.to_le_bytes());
        file.write_all(&block).unwrap();
    }
    for name in names {
        bench
            .json(&format!("--socket {name}/s limit --disk 3GB"))
            .await;
    }

    // The copies go through pipes, because the five spools alone take 10 GB.
    let checks = names[1..].iter().map(|name| {
        let path = bench.path(&format!("copy-{name}"));
        fs::rename(super::pipe(&bench), &path).unwrap();
        let receiving = bench.start(&format!(
            "--socket {name}/s subscribe film --out copy-{name}"
        ));
        let mut expected = block.clone();
        let comparing = tokio::task::spawn_blocking(move || {
            let (mut copy, mut read) = (File::open(path).unwrap(), vec![0; BLOCK_BYTES]);
            for number in 0..BLOCKS {
                expected[..4].copy_from_slice(&number.to_le_bytes());
                copy.read_exact(&mut read).unwrap();
                assert!(read == expected, "block {number}");
            }
        });
        (receiving, comparing)
    });
    let checks: Vec<_> = checks.collect();
    let publishing = bench.start(&format!("{PUBLISH} --sinks 4"));

    let finished = poll_for(scaled(Duration::from_secs(1_200)), async || {
        let memory: Vec<_> = nodes.iter().map(Node::rss).collect();
        assert!(memory.iter().all(|&bytes| bytes <= 150 << 20), "{memory:?}");
        publishing.is_finished().then_some(())
    });
    finished.await.expect("the transfer ends");

    let sent = publishing.await.unwrap();
    for (receiving, comparing) in checks {
        assert_whole(&ends("subscribe", receiving).await.unwrap(), &sent);
        ends("the comparison", comparing).await.unwrap();
    }
}
