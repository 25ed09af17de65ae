//! `state export`, `state restore`, and what a node's backup does with stores.

use std::{fs, process::Stdio};

use tokio::{io::AsyncReadExt, process::Child};

use super::{
    AT_OWNER, HOSTING, data::as_stranger, feed, host_flags, own, own_fails, own_json, table,
    with_store,
};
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
async fn backup_brings_back_a_store_whose_only_host_is_lost() {
    let (bench, mut node) = with_store("").await;
    feed(&bench, "secret set api TOKEN", b"swordfish").await;
    own(&bench, "state set api k running").await;
    own(&bench, "backup running.bak").await;
    let later = own_json(&bench, "state set api k stopped").await["rev"].take();
    node.stop().await;
    bench.text("--data-dir a/d backup stopped.bak").await;

    // A copy that the node still has is later than any backup.
    for (file, value, is_lost) in [
        ("running.bak", "stopped", false),
        ("running.bak", "running", true),
        ("stopped.bak", "stopped", true),
    ] {
        if is_lost {
            fs::remove_dir_all(bench.path("a/d")).unwrap();
        }
        bench.text(&format!("--data-dir a/d restore {file}")).await;
        node.start().await;
        assert_eq!(own(&bench, "state get api k").await, value);
        assert_eq!(own(&bench, "secret list api").await, "TOKEN\n");
        if is_lost {
            own_fails(
                &bench,
                &format!("state set api k x --if-rev {later}"),
                1,
                "exists",
            )
            .await;
        }
        own(&bench, "state add api n").await;
        node.stop().await;
    }

    // A node that has lost only the file begins an empty one, which is no copy.
    let files = fs::read_dir(bench.path("a/d/stores")).unwrap().flatten();
    for path in files.map(|file| file.path()) {
        if path.to_string_lossy().contains(".redb") {
            fs::remove_file(path).unwrap();
        }
    }
    let backup = "--data-dir a/d backup lacking.bak";
    bench.fails(backup, 1, "has no copy").await;
    node.start().await;
    own_fails(&bench, "state get api k", 6, "not received").await;
    node.stop().await;
    bench.text("--data-dir a/d restore running.bak").await;
    node.start().await;
    assert_eq!(own(&bench, "state get api k").await, "running");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn backup_keeps_the_export_of_a_store_with_other_hosts() {
    let (bench, mut node) = with_store("").await;
    let mut other = bench.join("g", &node, HOSTING).await;
    let hosts = host_flags(&[&node, &other]).await;
    own(&bench, &format!("state create api {hosts}")).await;
    own(&bench, "state set api k saved").await;
    own(&bench, "backup node.bak").await;
    let without_key = as_stranger(&bench, "state export api").await;
    assert_has(&String::from_utf8_lossy(&without_key.stdout), "saved");

    other.kill().await;
    node.stop().await;
    fs::remove_dir_all(bench.path("a/d")).unwrap();
    let restored = errors(&bench.run("--data-dir a/d restore node.bak").await);
    node.start().await;
    own_fails(&bench, "state get api k", 6, "majority").await;

    let (_, command) = restored.split_once("run: opus-node ").unwrap();
    own(&bench, command.lines().next().unwrap()).await;
    assert_eq!(own(&bench, "state get api k").await, "saved");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn export_rescues_all_but_a_damaged_value() {
    let (bench, mut node) = with_store("").await;
    let hosts = host_flags(&[&node]).await;
    own(&bench, "state set api good intact").await;
    own(&bench, "state set api bad swordfish").await;
    own(&bench, "state set api later intact").await;
    node.stop().await;

    let files = fs::read_dir(bench.path("a/d/stores")).unwrap().flatten();
    let mut files = files.map(|file| file.path());
    let path = files
        .find(|path| path.extension().is_some_and(|end| end == "redb"))
        .unwrap();
    let mut content = fs::read(&path).unwrap();
    while let Some(at) = content.windows(9).position(|bytes| bytes == b"swordfish") {
        content[at] ^= 1;
    }
    fs::write(path, content).unwrap();
    node.start().await;

    own_fails(
        &bench,
        "state export api --out saved",
        1,
        "lost the key \"bad\"",
    )
    .await;
    let earlier = fs::read(bench.path("saved")).unwrap();
    own_fails(&bench, "state export api --out saved", 1, "stays").await;
    assert_eq!(fs::read(bench.path("saved")).unwrap(), earlier);
    own_fails(&bench, "backup node.bak", 1, "is written, but lacks").await;
    own_fails(&bench, "backup node.bak", 1, "stays").await;

    own(&bench, &format!("state restore api saved {hosts} --yes")).await;
    assert_eq!(own(&bench, "state list api").await, "good\nlater\n");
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
        let set = feed(&bench, "state set api 5 -", &vec![b'x'; 200_000]).await;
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
