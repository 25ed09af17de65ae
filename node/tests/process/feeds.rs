//! `publish`, `subscribe` and `bridge` as long-running commands, and their shared fixtures.

mod bridge;
mod ffmpeg;
mod publish;
mod restarts;
mod subscribe;
mod whole;

use std::fs;

use crate::bench::{Bench, COMPLETE, Node, Running, eventually};

const PUBLISH: &str = "--socket a/s publish feed --lines";

/// Connected nodes, and the complete application `feed` of this kind, deployed at node `a`.
async fn network<const N: usize>(names: [&str; N], kind: &str) -> (Bench, [Node; N]) {
    let bench = Bench::new();
    let nodes = bench.nodes(names, "").await;
    bench.deploy("a", "feed", kind, COMPLETE).await;
    (bench, nodes)
}

async fn publish(bench: &Bench, command: &str, lines: &str) {
    let mut source = Running::start(bench, command);
    source.write(lines).await;
    assert_eq!(source.exit().await, 0);
}

/// Waits until the file `name` has exactly this content.
async fn file_becomes(bench: &Bench, name: &str, content: &str) {
    eventually(&format!("{name} holds {content:?}"), async || {
        (fs::read_to_string(bench.path(name)).ok()? == content).then_some(())
    })
    .await;
}
