//! The identity, the socket path and the applications survive `kill -9`.

use std::{fs, time::Duration};

use opus_apps::{AppKind, SignedApp, Spec};
use opus_ipc::message::{AppDeploy, AppList};

use super::bench::{Bench, Node, QUIC, TCP, ask, eventually};

/// Number of consecutive kills.
const KILLS: usize = 20;

fn signed(name: &str, version: u64, retired: bool) -> AppDeploy {
    let mut spec = Spec::new(name, AppKind::Multicast, version).unwrap();
    spec.retired = retired;
    AppDeploy {
        signed: SignedApp::sign(&spec, "main", &[1; 32]).unwrap().encode(),
        dry_run: None,
    }
}

pub(crate) async fn deploy(node: &Node, name: &str, version: u64, retired: bool) {
    node.ask(&signed(name, version, retired)).await;
}

/// Name and version of each known application, and whether it is retired.
pub(crate) async fn apps(node: &Node) -> Vec<(String, u64, bool)> {
    let lines = node.ask(&AppList::default()).await.into_iter();
    let name = |app: &str| app.split('.').next().unwrap().to_owned();
    lines
        .map(|line| (name(&line.app), line.version, line.state == "retired"))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_work_again_after_all_nodes_were_killed() {
    let bench = Bench::new();
    let [mut a, mut b] = bench.nodes(["a", "b"], "").await;
    bench.deploy_film("a").await;
    bench.transfer("a", "b", 100_000).await;
    deploy(&a, "old", 1, false).await;
    deploy(&a, "old", 2, true).await;
    deploy(&a, "last", 1, false).await;
    eventually("the second node has stored the specs", async || {
        let journal = fs::read(b.dir.join("d/specs")).ok()?;
        journal.windows(4).any(|name| name == b"last").then_some(())
    })
    .await;
    // A confirmed deployment is on disk.
    deploy(&a, "last", 2, false).await;
    a.kill().await;
    b.kill().await;

    let mut b = bench.local("b", "").await;
    let mut expected = [("film", 1, false), ("last", 1, false), ("old", 2, true)]
        .map(|(name, version, retired)| (name.to_owned(), version, retired));
    let mut known = apps(&b).await;
    // It may or may not have stored the last update.
    known[1].1 = 1;
    assert_eq!(known, expected, "without any peer");
    assert!(ask(&b.socket, &signed("old", 1, false)).await.is_err());
    b.kill().await;
    a.start().await;
    expected[1].1 = 2;
    assert_eq!(apps(&a).await, expected);
    let _b = bench.join("b", &a, "").await;
    bench.transfer("b", "a", 100_000).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn identity_survives_twenty_kills() {
    let bench = Bench::new();
    let mut node = bench.unstarted("n", &format!("--listen {TCP} --no-mdns"));
    let first = node.start().await;
    for _ in 0..KILLS {
        node.kill().await;
        let again = node.start().await;
        assert_eq!(again.peer_id, first.peer_id);
        assert_ne!(again.pid, first.pid);
        let checks = node.doctor().await;
        assert!(checks.iter().all(|check| check.ok), "{checks:?}");
    }
}

/// The first node is the only source of the spec, and sends its digest when a peer connects.
#[tokio::test]
async fn peer_notices_a_quick_restart_over_quic() {
    let bench = Bench::new();
    let first = bench.node("a", &format!("--listen {QUIC} --no-mdns")).await;
    let bootstrap = first.address("/quic-v1").await;
    let port = std::net::UdpSocket::bind("127.0.0.1:0").and_then(|it| it.local_addr());
    let listen = format!("/ip4/127.0.0.1/udp/{}/quic-v1", port.unwrap().port());
    let flags = format!("--listen {listen} --no-mdns --bootstrap {bootstrap}");
    let mut second = bench.node("b", &flags).await;
    deploy(&first, "news", 1, false).await;
    let has_spec = async |node: &Node| (apps(node).await.len() == 1).then_some(());
    eventually("the spec arrives", async || has_spec(&second).await).await;
    // Only connections of some age are tested.
    tokio::time::sleep(Duration::from_secs(1)).await;
    second.kill().await;
    drop(fs::remove_file(bench.path("b/d/specs")));
    second.start().await;
    eventually("the spec arrives again", async || has_spec(&second).await).await;
}
