//! With a corrupt state file, the node starts healthy, reports an event, and moves the file aside.
//! The unit tests cover each offset and length; this test starts a real node on samples.

use std::{fs, path::PathBuf};

use super::bench::{Bench, Node, Running, TCP, errors, until};

/// A stopped node with state from an earlier run: `boots`, and `anchors` with one peer.
async fn used_node(bench: &Bench) -> Node {
    let [peer, mut node] = bench.nodes(["peer", "n"], "").await;
    node.knows(&peer.id().await).await;
    // A drain saves the anchors.
    node.stop().await;
    assert!(node.dir.join("d/anchors").exists());
    node
}

/// Corrupt variants of a file: flipped bits, truncations, zeros and trailing bytes.
fn corruptions(whole: &[u8]) -> Vec<Vec<u8>> {
    let last = whole.len() - 1;
    let mut corruptions = vec![Vec::new(), [whole, b"x"].concat(), vec![0; whole.len()]];
    for at in [0, 4, 8, last / 2, last] {
        let mut flipped = whole.to_vec();
        flipped[at] ^= 0x10;
        corruptions.push(flipped);
        corruptions.push(whole[..at].to_vec());
    }
    corruptions
}

#[tokio::test(flavor = "multi_thread")]
async fn starts_with_corrupt_state_and_reports_it() {
    let bench = Bench::new();
    let mut node = used_node(&bench).await;
    let identity = fs::read(node.dir.join("d/identity.key")).unwrap();
    for (name, term_in_log) in [("boots", "boot count"), ("anchors", "anchors")] {
        let path = node.dir.join("d").join(name);
        let whole = fs::read(&path).unwrap();
        for variant in corruptions(&whole) {
            fs::write(&path, &variant).unwrap();
            let logged = node.log().len();
            node.start().await;
            let log = node.log().split_off(logged);
            assert!(log.contains(term_in_log), "{name}, {variant:x?}: {log}");
            let checks = node.doctor().await;
            assert!(
                checks.iter().all(|check| check.ok || check.name == "peers"),
                "{checks:?}"
            );
            node.kill().await;
            fs::write(&path, &whole).unwrap();
        }
    }
    assert_eq!(fs::read(node.dir.join("d/identity.key")).unwrap(), identity);
    assert!(corrupt(&node).iter().any(|path| path.ends_with("boots.1")));
}

fn corrupt(node: &Node) -> Vec<PathBuf> {
    let files = fs::read_dir(node.dir.join("d/corrupt")).unwrap();
    files.map(|file| file.unwrap().path()).collect()
}

async fn copy_dir(bench: &Bench, from: &str, to: &str) {
    drop(fs::remove_dir_all(bench.path(to)));
    assert!(
        bench
            .tool("cp", &format!("-a {from} {to}"))
            .status()
            .await
            .unwrap()
            .success()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn sender_that_was_restored_from_a_backup_is_received() {
    let bench = Bench::new();
    let [_receiver, mut sender] = bench.nodes(["a", "b"], "").await;
    bench.deploy_film("b").await;
    sender.stop().await;
    copy_dir(&bench, "b/d", "backup").await;

    let mut sink = Running::start(&bench, "--socket a/s subscribe film --lines --follow");
    for word in ["first", "second", "restored"] {
        if word == "restored" {
            copy_dir(&bench, "backup", "b/d").await;
        }
        sender.start().await;
        let mut source = Running::start(&bench, "--socket b/s publish film --lines --sinks 1");
        source.write(format!("{word}\n")).await;
        assert_eq!(sink.line().await, word);
        sender.kill().await;
    }
    assert_eq!(sender.log().matches("copied or restored").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn each_damaged_file_is_repaired_or_named() {
    let bench = Bench::new();
    let start = format!("create --socket n/s --data-dir n/d --listen {TCP}");
    let mut node = Node::new(bench.command(&start), bench.path("n"))
        .started()
        .await;
    bench.replace("www/index.html", "page");
    bench.deploy_film("n").await;
    bench.transfer("n", "n", 10).await;
    for line in [
        "deploy www --name site --copies 0 --private",
        "forward site 0:80 --keep --key .config/opus/owner.key",
        "limit --up 7Mbit/s",
        "invite",
    ] {
        bench.text(&format!("--socket n/s {line}")).await;
    }
    node.stop().await;
    copy_dir(&bench, "n/d", "intact").await;

    // These are derived again, and the user loses nothing.
    let rebuilt = [
        "boots-stamp",
        "lock",
        "network",
        "reserve",
        "socket",
        "uplink",
        "reach",
    ];
    for file in fs::read_dir(bench.path("intact")).unwrap().flatten() {
        let name = file.file_name().into_string().unwrap();
        if file.path().is_dir() || name.ends_with(".previous") {
            continue;
        }
        // A power cut can leave zeros in place of the content.
        copy_dir(&bench, "intact", "n/d").await;
        fs::write(bench.path("n/d").join(&name), [0; 100]).unwrap();

        let stem = name.split('.').next().unwrap();
        if ["identity", "owner"].contains(&stem) {
            let output = bench.run(&start).await;
            assert!(
                !output.status.success() && errors(&output).contains(&name),
                "{output:?}"
            );
            continue;
        }
        let logged = node.log().len();
        node.start().await;
        until(&format!("a report on {name}"), async || {
            let reports = format!("{}{:?}", &node.log()[logged..], node.doctor().await);
            rebuilt.contains(&stem) || reports.contains("corrupt")
        })
        .await;
        node.kill().await;
    }
}
