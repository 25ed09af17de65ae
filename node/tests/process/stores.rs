//! `state`, `secret` and `deploy --state`, with real nodes. The node `a` is the owner's.

mod components;
mod data;
mod exports;
mod hosts;

use std::{fs, process::Output};

use serde_json::Value;

use super::bench::{Bench, Node, ends};

const HOSTING: &str = "--set hosting=all";
const AT_OWNER: &str = "--socket a/s";

/// A bench whose node `a` is the only host of the store `api`.
async fn with_store(options: &str) -> (Bench, Node) {
    let bench = Bench::new();
    let node = bench.local("a", HOSTING).await;
    own(&bench, &format!("state create api {options}")).await;
    (bench, node)
}

/// Runs a command of the owner that must succeed.
async fn own(bench: &Bench, line: &str) -> String {
    bench.text(&format!("{AT_OWNER} {line}")).await
}

async fn own_json(bench: &Bench, line: &str) -> Value {
    bench.json(&format!("{AT_OWNER} {line}")).await
}

async fn own_fails(bench: &Bench, line: &str, exit: i32, words: &str) {
    let line = format!("{AT_OWNER} {line}");
    bench.fails(&line, exit, words).await;
}

/// Runs a command of the owner with `input` on its standard input.
async fn feed(bench: &Bench, line: &str, input: &[u8]) -> Output {
    fs::write(bench.path("input"), input).unwrap();
    let mut command = bench.command(&format!("{AT_OWNER} {line}"));
    command.stdin(fs::File::open(bench.path("input")).unwrap());
    ends(line, command.output()).await.unwrap()
}

/// The flags that name `nodes` as hosts.
async fn host_flags(nodes: &[&Node]) -> String {
    let mut flags = Vec::new();
    for node in nodes {
        flags.push(format!("--host {}", node.id().await));
    }
    flags.join(" ")
}

/// The table `[state]` of `api`, at the owner's node.
async fn table(bench: &Bench) -> Value {
    own_json(bench, "app show api").await["spec"]["state"].take()
}
