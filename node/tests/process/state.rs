//! With a corrupt state file, the node starts healthy, reports an event, and moves the file aside.
//! The unit tests cover each offset and length; this test starts a real node on samples.

use std::{fs, path::PathBuf};

use super::bench::{Bench, Node};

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
