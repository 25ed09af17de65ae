//! A released node and a new one in one network, on loopback.
//!
//! `OPUS_RELEASES` names the folder of releases (default: `../shared/releases`, relative to the
//! project's root). Without it the tests print SKIP; with `OPUS_REQUIRE_DATA` they fail.

#![cfg(all(target_os = "linux", target_arch = "x86_64"))]

use std::{env, fs, os::unix::fs::PermissionsExt, path::PathBuf, process::Stdio};

use serde_json::Value;
use tokio::process::{Child, Command};

use crate::bench::{self, Bench, Node, TCP, ends, noise};

/// The release, below the folder of releases.
const PACKED: &str = "a2768d6/opus-node.xz";

/// Unpacks the released node. Returns `false` where it is missing and not required.
async fn unpack(bench: &Bench) -> bool {
    let releases = env::var_os("OPUS_RELEASES").map_or_else(
        || {
            PathBuf::from(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/../../shared/releases"
            ))
        },
        PathBuf::from,
    );
    let packed = releases.join(PACKED);
    if !packed.exists() {
        let required = env::var_os("OPUS_REQUIRE_DATA").is_some();
        assert!(
            !required,
            "OPUS_REQUIRE_DATA is set, but {} is missing",
            packed.display()
        );
        println!("SKIP: no released node: {} is missing", packed.display());
        return false;
    }
    let mut xz = Command::new("xz");
    let unpacked = xz.args(["--decompress", "--stdout"]).arg(packed).output();
    let unpacked = ends("xz", unpacked).await.expect("xz is installed");
    assert!(unpacked.status.success(), "{}", bench::errors(&unpacked));
    fs::write(bench.path("released"), unpacked.stdout).unwrap();
    fs::set_permissions(bench.path("released"), fs::Permissions::from_mode(0o755)).unwrap();
    true
}

/// Starts the released node. It ends when the process is dropped.
async fn start_released(bench: &Bench, flags: &str) -> (Child, Node) {
    let node = bench.unstarted("old", "");
    let log = fs::File::create(node.dir.join("log")).unwrap();
    let mut command = Command::new(bench.path("released"));
    command
        .current_dir(bench.path(""))
        .env_clear()
        .env("HOME", bench.path(""))
        .args(["run", "--data-dir", "old/d", "--socket", "old/s"])
        .args(flags.split_whitespace())
        .stdin(Stdio::null())
        .stderr(log)
        .kill_on_drop(true);
    let process = command.spawn().unwrap();
    node.answers_elsewhere().await;
    (process, node)
}

/// Sends a file from the node in one directory to the node in the other.
async fn sends(bench: &Bench, from: &str, to: &str) {
    let file = noise(100_000);
    fs::write(bench.path("sent"), &file).unwrap();
    let receiving = bench.start(&format!("--socket {to}/s subscribe film --out received"));
    let sending = bench.start(&format!(
        "--socket {from}/s publish film --file sent --sinks 1"
    ));
    let sent: Value = ends("publish", sending).await.unwrap();
    let received: Value = ends("subscribe", receiving).await.unwrap();
    assert_eq!(
        received["bytes"], sent["bytes"],
        "{from} to {to}: {received} {sent}"
    );
    assert_eq!(
        fs::read(bench.path("received")).unwrap(),
        file,
        "{from} to {to}"
    );
}

/// Checks two connected nodes, of which `old` is released.
async fn mix(bench: &Bench, old: &Node, new: &Node) {
    old.knows(&new.status().await.peer_id).await;
    new.knows(&old.status().await.peer_id).await;
    bench.deploy_film("new").await;
    sends(bench, "new", "old").await;
    sends(bench, "old", "new").await;
    for node in [old, new] {
        let log = node.log();
        assert!(
            !log.contains("PEER_ABUSE"),
            "a node banned the other: {log}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_node_joins_a_released_one() {
    let bench = Bench::new();
    if !unpack(&bench).await {
        return;
    }
    let flags = format!("--listen {TCP} --no-mdns");
    let (_process, old) = start_released(&bench, &flags).await;
    let flags = format!("{flags} --bootstrap {}", old.address("/tcp/").await);
    let new = bench.node("new", &flags).await;
    mix(&bench, &old, &new).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn released_node_joins_a_new_one() {
    let bench = Bench::new();
    if !unpack(&bench).await {
        return;
    }
    let flags = format!("--listen {TCP} --no-mdns");
    let new = bench.node("new", &flags).await;
    let flags = format!("{flags} --bootstrap {}", new.address("/tcp/").await);
    let (_process, old) = start_released(&bench, &flags).await;
    mix(&bench, &old, &new).await;
}
