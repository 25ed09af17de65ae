//! Sends a file across three nodes, over TCP and QUIC. It arrives exactly once and in order, even
//! if the middle node is killed during the transfer.

mod members;

use std::{
    fs::{self, File},
    io::{Read, Write},
    path::{Path, PathBuf},
};

use rustix::fs::{CWD, FileType, Mode, mknodat};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::bench::{Bench, Node, PROGRAM, QUIC, code, ends};

/// The test file is the executable itself, truncated to this size.
const FILE_BYTES_MAX: u64 = 40 << 20;

/// Bytes that the middle node's subscriber receives before its node is killed.
const BEFORE_KILL_BYTES: usize = 8 << 20;

/// A chain of three nodes, with an application on the first, and the file.
struct Chain {
    nodes: [Node; 3],
    file: PathBuf,
    /// Last, as its directory must outlive the nodes.
    bench: Bench,
}

impl Chain {
    async fn new() -> Self {
        let bench = Bench::new();
        let a = bench.local("a", "").await;
        let b = bench.join("b", &a, &format!("--listen {QUIC}")).await;
        let bootstrap = b.address("/quic-v1").await;
        let listen = format!("--listen {QUIC} --no-mdns");
        let c = bench
            .node("c", &format!("{listen} --bootstrap {bootstrap}"))
            .await;
        let id = b.id().await;
        a.knows(&id).await;
        c.knows(&id).await;
        let file = bench.path("file");
        let program = File::open(PROGRAM).unwrap();
        let mut copy = File::create(&file).unwrap();
        std::io::copy(&mut program.take(FILE_BYTES_MAX), &mut copy).unwrap();
        bench.deploy_film("a").await;
        Self {
            nodes: [a, b, c],
            file,
            bench,
        }
    }

    fn publish(&self) -> tokio::task::JoinHandle<Value> {
        self.bench
            .start("--socket a/s publish film --file file --sinks 2")
    }

    fn subscribe(&self, node: &str, out: &str) -> tokio::task::JoinHandle<Value> {
        self.bench
            .start(&format!("--socket {node}/s subscribe film --out {out}"))
    }
}

/// Creates a FIFO for B's subscriber. The transfer cannot finish until the test has read it.
fn pipe(bench: &Bench) -> PathBuf {
    let pipe = bench.path("pipe-b");
    mknodat(CWD, &pipe, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
    pipe
}

fn digest(path: &Path) -> [u8; 32] {
    Sha256::digest(fs::read(path).unwrap()).into()
}

/// Checks that each frame arrived exactly once.
fn assert_whole(received: &Value, sent: &Value) {
    assert_eq!(received["ended"], true, "{received}");
    assert_eq!(received["gaps"], 0, "{received}");
    assert_eq!(received["missing"], 0, "{received}");
    for key in ["frames", "bytes", "seq", "last_seq"] {
        assert_eq!(received[key], sent[key], "{key}: {received} {sent}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn file_reaches_two_nodes_over_tcp_and_quic() {
    let chain = Chain::new().await;
    let receiving = [chain.subscribe("b", "out-b"), chain.subscribe("c", "out-c")];
    let sent = ends("publish", chain.publish()).await.unwrap();
    assert_eq!(sent["bytes"], fs::metadata(&chain.file).unwrap().len());
    for (receiving, out) in receiving.into_iter().zip(["out-b", "out-c"]) {
        assert_whole(&ends("subscribe", receiving).await.unwrap(), &sent);
        assert_eq!(digest(&chain.bench.path(out)), digest(&chain.file), "{out}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn graceful_departure_does_not_stall_the_transfer() {
    let mut chain = Chain::new().await;
    let pipe = pipe(&chain.bench);
    let leaving = chain.subscribe("b", "pipe-b");
    let receiving = chain.subscribe("c", "out-c");
    let mut publisher = chain
        .bench
        .command("--socket a/s publish film --file file --sinks 2 --json");
    let publishing = tokio::spawn(async move { publisher.output().await.unwrap() });
    let mut first = tokio::task::spawn_blocking(move || {
        let mut from = File::open(pipe).unwrap();
        from.read_exact(&mut vec![0; BEFORE_KILL_BYTES]).unwrap();
        from
    });
    let _from = ends("the first bytes", &mut first).await.unwrap();
    chain.nodes[1].stop().await;
    let output = ends("publish", publishing).await.unwrap();
    assert_eq!(code(&output), 1, "the departed receiver lacks the file");
    let sent: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_whole(&ends("subscribe", receiving).await.unwrap(), &sent);
    assert_eq!(digest(&chain.bench.path("out-c")), digest(&chain.file));
    let log = chain.nodes[0].log();
    assert!(
        !log.contains("no longer waits"),
        "the source must learn of the departure: {log}"
    );
    leaving.abort();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn file_arrives_despite_restart_of_the_middle_node() {
    let mut chain = Chain::new().await;
    let pipe = pipe(&chain.bench);
    let receiving = [
        chain.subscribe("b", "pipe-b"),
        chain.subscribe("c", "out-c"),
    ];
    let publishing = chain.publish();
    let copy = chain.bench.path("out-b");
    let mut ends_of_pipe = tokio::task::spawn_blocking(move || {
        let (mut from, mut to) = (File::open(pipe).unwrap(), File::create(copy).unwrap());
        let mut first = vec![0; BEFORE_KILL_BYTES];
        from.read_exact(&mut first).unwrap();
        to.write_all(&first).unwrap();
        (from, to)
    });
    let (mut from, mut to) = ends("the first bytes", &mut ends_of_pipe).await.unwrap();
    assert!(
        !publishing.is_finished(),
        "the kill must interrupt the transfer"
    );
    chain.nodes[1].kill().await;
    chain.nodes[1].start().await;
    let rest = tokio::task::spawn_blocking(move || std::io::copy(&mut from, &mut to).unwrap());
    let sent = ends("publish", publishing).await.unwrap();
    for receiving in receiving {
        assert_whole(&ends("subscribe", receiving).await.unwrap(), &sent);
    }
    ends("the rest", rest).await.unwrap();
    for out in ["out-b", "out-c"] {
        assert_eq!(digest(&chain.bench.path(out)), digest(&chain.file), "{out}");
    }
}
