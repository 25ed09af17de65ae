//! `limits.disk`, a full disk, and the checks of `doctor` on the data directory.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

use opus_ipc::message::{AppProgram, Verdict};
use rustix::process::Signal;

use super::{
    bench::{Bench, Namespaces, Node, TCP, ask, chmod, code, eventually, noise, until},
    restart::{apps, deploy},
    system::{mount, unmount},
};

/// Bytes below a directory, as `du` counts them.
pub(crate) fn bytes_below(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let size = |entry: fs::DirEntry| {
        let found = entry.metadata().ok()?;
        let below = found.is_dir().then(|| bytes_below(&entry.path()));
        Some(found.len().max(found.blocks() * 512) + below.unwrap_or(0))
    };
    entries.filter_map(size).sum()
}

/// Waits until the check `name` fails with these words in its cause.
async fn fails(node: &Node, name: &str, words: &str) {
    eventually(&format!("{name} reports: {words}"), async || {
        let mut checks = node.doctor().await.into_iter();
        checks.find(|it| it.name == name && it.cause.as_ref().is_some_and(|it| it.contains(words)))
    })
    .await;
}

async fn recovers(node: &Node) {
    until("the node is healthy", async || {
        node.status().await.verdict == Verdict::Ok
    })
    .await;
}

fn program(number: u8, bytes: usize) -> AppProgram {
    let program = [b"\0asm\x01\0\0\0", &[number][..], &noise(bytes)].concat();
    AppProgram { program }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn data_directory_stays_within_a_limit_that_changes() {
    let bench = Bench::new();
    let limit = |size| fs::write(bench.path("n.toml"), format!("limits.disk = \"{size}\"\n"));
    limit("1 MiB").unwrap();
    let node = bench.local("n", "--config n.toml").await;
    let dir = node.dir.join("d");
    for number in 0..8 {
        ask(&node.socket, &program(number, 200_000)).await.unwrap();
        assert!(bytes_below(&dir) <= 1 << 20);
    }
    let programs = || fs::read_dir(dir.join("programs")).unwrap().count();
    assert_eq!(programs(), 4);
    let refused = ask(&node.socket, &program(9, 990_000)).await.unwrap_err();
    assert!(refused.to_string().contains("limits.disk"), "{refused}");
    assert_eq!(programs(), 4);

    limit("300 KiB").unwrap();
    node.signal(Signal::HUP);
    until("the directory shrinks", async || {
        bytes_below(&dir) <= 300 << 10
    })
    .await;
    assert_eq!(programs(), 1);
    fs::write(dir.join("notes"), noise(400_000)).unwrap();
    fails(&node, "disk", "more than limits.disk").await;
    fs::remove_file(dir.join("notes")).unwrap();
    recovers(&node).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces; only waits"]
async fn full_disk_is_reported_and_loses_no_spec() {
    if !Namespaces::MOUNTS.enter().await {
        return;
    }
    let bench = Bench::new();
    let mut node = bench.unstarted("n", &format!("--listen {TCP} --no-mdns"));
    let disk = node.dir.join("d");
    fs::create_dir(&disk).unwrap();
    mount(&["-t", "tmpfs", "-o", "size=400k", "none"], &disk);
    let first = node.start().await;
    assert_eq!(first.verdict, Verdict::Ok);
    let fill = |name: &str| fs::write(disk.join(name), noise(1 << 20)).unwrap_err();
    fill("filler");
    fails(&node, "disk", "is full").await;
    assert_eq!(code(&bench.run("--socket n/s status --check").await), 5);
    deploy(&node, "news", 1, false).await;
    // More starts than the reserve has blocks, while another program takes every free block.
    for start in 0..30 {
        node.kill().await;
        fill(&format!("filler{start}"));
        assert_eq!(node.start().await.peer_id, first.peer_id);
    }
    assert_eq!(apps(&node).await, [("news".to_owned(), 1, false)]);
    assert!(!node.log().contains("boot count"));
    fs::remove_file(disk.join("filler")).unwrap();
    recovers(&node).await;
    node.kill().await;
    unmount(&disk);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces; only waits"]
async fn doctor_notices_a_data_directory_that_became_read_only() {
    if !Namespaces::MOUNTS.enter().await {
        return;
    }
    let bench = Bench::new();
    let mut node = bench.local("n", "").await;
    let dir = node.dir.join("d");
    mount(&["--bind", "-o", "ro", dir.to_str().unwrap()], &dir);
    fails(&node, "disk", "read-only").await;
    node.kill().await;
    unmount(&dir);
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_checks_the_files_of_the_node_that_answers() {
    let bench = Bench::new();
    let node = bench.local("n", "").await;
    let key = node.dir.join("d/identity.key");
    chmod(&key, 0o644);
    fails(&node, "identity", "mode 644").await;
    assert_eq!(code(&bench.run("--socket n/s doctor").await), 5);
    chmod(&key, 0o600);
    recovers(&node).await;
    fs::remove_file(&key).unwrap();
    fails(&node, "identity", "is gone").await;
    bench.json("id new --out n/d/identity.key").await;
    fails(&node, "identity", "was replaced").await;
    fs::rename(node.dir.join("d"), node.dir.join("moved")).unwrap();
    fails(&node, "disk", "was deleted").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces; only waits"]
async fn lack_of_inodes_is_named_and_still_allows_a_ban() {
    if !Namespaces::MOUNTS.enter().await {
        return;
    }
    let bench = Bench::new();
    let owner = bench.local("a", "").await;
    let disk = bench.path("n/d");
    fs::create_dir_all(&disk).unwrap();
    mount(&["-t", "tmpfs", "-o", "nr_inodes=300", "none"], &disk);
    let mut node = bench.join("n", &owner, "--set hosting=all").await;

    for number in 0..400 {
        bench.replace(&format!("www/{number}"), &number.to_string());
    }
    bench
        .fails("--socket a/s deploy www --name site", 0, "too few inodes")
        .await;

    assert!((0..300).any(|number| fs::write(disk.join(number.to_string()), "").is_err()));
    fails(&node, "disk", "no free inodes").await;
    bench.json("--socket n/s app ban site").await;
    node.kill().await;
    unmount(&disk);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, a loop device"]
async fn confirmed_copy_survives_a_power_cut() {
    if !Namespaces::MOUNTS_OF_ROOT.enter().await {
        return;
    }
    let bench = Bench::new();
    let succeeds = async |program, line| {
        bench
            .tool(program, line)
            .status()
            .await
            .is_ok_and(|status| status.success())
    };
    fs::create_dir_all(bench.path("n/d")).unwrap();
    let is_mounted =
        succeeds("mkfs.ext4", "-q image 64M").await && succeeds("mount", "-o loop image n/d").await;
    assert!(is_mounted, "this test needs ext4 on a loop device");

    let mut holder = bench.local("n", "--set hosting=all").await;
    let owner = bench.join("a", &holder, "").await;
    bench.replace("www/index.html", "page");
    assert_eq!(
        bench
            .json("--socket a/s deploy www --name site --copies 1")
            .await["holders"],
        1
    );
    drop(owner);
    holder.kill().await;

    // The copy has only what has reached the disk.
    fs::copy(bench.path("image"), bench.path("after")).unwrap();
    assert!(succeeds("umount", "--lazy n/d").await && succeeds("mount", "-o loop after n/d").await);
    holder.start().await;
    let address = super::bench::free_address();
    bench
        .text(&format!("--socket n/s gateway add site {address}"))
        .await;
    super::bench::serves(address.port(), "page").await;
    holder.kill().await;
    assert!(succeeds("umount", "--lazy n/d").await);
}
