//! `state export`, `state restore`, and what a node's backup does with stores.

use std::{fs, process::Stdio};

use tokio::{io::AsyncReadExt, process::Child};

use super::{AT_OWNER, HOSTING, feed, host_flags, own, own_fails, own_json, table, with_store};
use crate::bench::{Bench, assert_has, code, errors, noise, until};

async fn export(bench: &Bench, flags: &str) -> Vec<u8> {
    let line = format!("{AT_OWNER} state export api {flags}");
    let output = bench.run(&line).await;
    assert_eq!(code(&output), 0, "{}", errors(&output));

    fs::write(bench.path("saved"), &output.stdout).unwrap();
    output.stdout
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn only_a_whole_and_confirmed_export_replaces_the_store() {
    let (bench, node) = with_store("--staleness 5s").await;
    let hosts = host_flags(&[&node]).await;
    let value = noise(200_000);
    for key in ["a", "b", "c", "d"] {
        feed(
            &bench,
            &format!("state set api {key} - --bucket big"),
            &value,
        )
        .await;
    }
    feed(&bench, "secret set api TOKEN", b"swordfish").await;
    own(&bench, "state set api k saved").await;
    let saved = export(&bench, "").await;
    let later = own_json(&bench, "state set api k later").await["rev"].take();

    let mut changed = saved.clone();
    changed[300_000] ^= 1;
    let cut = saved[..saved.len() - 9].to_vec();
    for (file, words) in [
        (cut, "truncated"),
        (changed, "damaged"),
        (noise(99), "not a file"),
    ] {
        fs::write(bench.path("bad"), file).unwrap();
        let line = format!("state restore api bad {hosts} --yes");
        own_fails(&bench, &line, 1, words).await;
    }
    let restore = format!("state restore api saved {hosts}");
    own_fails(&bench, &restore, 2, "would be lost").await;
    own_fails(
        &bench,
        &format!("{restore} --yes --state-max 9KiB"),
        1,
        "quota",
    )
    .await;
    assert_eq!(own(&bench, "state get api k").await, "later");

    own(&bench, &format!("{restore} --yes")).await;
    assert_eq!(own(&bench, "state get api k").await, "saved");
    assert_eq!(own(&bench, "secret list api").await, "TOKEN\n");
    let view = own_json(&bench, "state show api").await;
    assert_eq!([&view["generation"], &view["staleness_ms"]], [2, 5_000]);
    assert!(view["rev"].as_u64() > later.as_u64());

    let copied = feed(
        &bench,
        &format!("state restore copy - {hosts} --yes"),
        &saved,
    )
    .await;
    assert_eq!(code(&copied), 0, "{}", errors(&copied));
    let line = format!("{AT_OWNER} state get copy d --bucket big");
    assert!(bench.run(&line).await.stdout == value);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn last_host_brings_the_store_back() {
    let bench = Bench::new();
    let [_owner, last, mut dead] = bench.nodes(["a", "b", "c"], HOSTING).await;
    let hosts = host_flags(&[&last, &dead]).await;
    own(&bench, &format!("state create api {hosts}")).await;
    own(&bench, "state add api n 7").await;
    // A follower applies a write after its acknowledgement.
    bench.text("--socket b/s state get api n").await;

    dead.kill().await;
    own_fails(&bench, "state export api", 6, "--from").await;
    export(&bench, &format!("--from {}", last.id().await)).await;
    let hosts = host_flags(&[&last]).await;
    own(&bench, &format!("state restore api saved {hosts} --yes")).await;

    assert_eq!(own(&bench, "state add api n").await, "8\n");
    assert!(table(&bench).await["former"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn backup_of_a_node_neither_has_nor_harms_its_stores() {
    let (bench, mut node) = with_store("").await;
    own(&bench, "state set api k swordfish").await;

    let saved = bench.run(&format!("{AT_OWNER} backup node.bak")).await;
    assert_has(&errors(&saved), "state export");
    let file = fs::read(bench.path("node.bak")).unwrap();
    assert!(!String::from_utf8_lossy(&file).contains("swordfish"));

    node.stop().await;
    bench.text("--data-dir a/d restore node.bak").await;
    node.start().await;
    assert_eq!(own(&bench, "state get api k").await, "swordfish");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn host_with_a_lost_copy_does_not_export_a_replaced_generation() {
    let (bench, mut node) = with_store("").await;
    let (from, hosts) = (node.id().await, host_flags(&[&node]).await);
    own(&bench, "state set api k one").await;
    export(&bench, "").await;
    own(&bench, &format!("state restore api saved {hosts} --yes")).await;
    let group = table(&bench).await["group"].as_u64().unwrap();

    node.stop().await;
    let files = fs::read_dir(bench.path("a/d/stores")).unwrap().flatten();
    let current = files.map(|file| file.path()).find(|path| {
        path.to_string_lossy()
            .ends_with(&format!("{group:016x}.redb"))
    });
    fs::remove_file(current.unwrap()).unwrap();
    node.start().await;

    let line = format!("state export api --from {from}");
    own_fails(&bench, &line, 6, "no readable copy").await;
}

/// Makes the store larger than one page of an export.
async fn fill(bench: &Bench) {
    for key in 0..6 {
        let set = feed(bench, &format!("state set api {key} -"), &noise(200_000)).await;
        assert_eq!(code(&set), 0, "{}", errors(&set));
    }
}

/// Starts an export whose reader stops after the first byte.
async fn stalled_export(bench: &Bench, flags: &str) -> Child {
    let mut command = bench.command(&format!("{AT_OWNER} state export api {flags}"));
    let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut export = command.spawn().unwrap();

    export.stdout.as_mut().unwrap().read_u8().await.unwrap();
    export
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn stalled_export_keeps_its_revision_and_no_pages() {
    let (bench, _node) = with_store("--state-max 2MiB").await;
    own(&bench, "limit --disk 30MB").await;
    fill(&bench).await;
    let stalled = stalled_export(&bench, "").await;

    // Twice the limit.
    for _ in 0..300 {
        let set = feed(&bench, "state set api 5 -", &[b'x'; 200_000]).await;
        assert_eq!(code(&set), 0, "{}", errors(&set));
    }
    let files = fs::read_dir(bench.path("a/d/stores")).unwrap().flatten();
    let bytes: u64 = files
        .map(|file| opus_config::state::size(&file.metadata().unwrap()))
        .sum();
    assert!(bytes < 20 << 20, "{bytes}");

    let ended = stalled.wait_with_output().await.unwrap();
    assert_eq!(code(&ended), 0, "{}", errors(&ended));
    assert!(ended.stdout.len() > 1_200_000);
    assert!(!ended.stdout.windows(99).any(|bytes| bytes == [b'x'; 99]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn interrupted_export_of_a_retired_store_can_be_repeated_at_once() {
    let (bench, node) = with_store("").await;
    let from = format!("--from {}", node.id().await);
    fill(&bench).await;
    own(&bench, "app retire api").await;
    until("the copy has stopped", async || {
        let line = format!("{AT_OWNER} state get api 0");
        errors(&bench.run(&line).await).contains("retired")
    })
    .await;

    stalled_export(&bench, &from).await.kill().await.unwrap();
    assert!(export(&bench, &from).await.len() > 1_200_000);
}
