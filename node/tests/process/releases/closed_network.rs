//! Released and new nodes in one closed network.

use std::path::Path;

use super::becomes;
use crate::bench::{Bench, Node, PROGRAM, Release, TCP, until};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs releases; only waits"]
async fn released_inviter_admits_and_expels_a_new_node() {
    admit_and_expel(&Release::THIRD.node(), PROGRAM.as_ref()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs releases; only waits"]
async fn new_inviter_admits_and_expels_a_released_node() {
    admit_and_expel(PROGRAM.as_ref(), &Release::THIRD.node()).await;
}

/// While it is a member, the guest exchanges files with the inviter and holds its site.
async fn admit_and_expel(inviter: &Path, guest: &Path) {
    let mut bench = Bench::new();
    bench.program = inviter.to_owned();
    let flags = |name| format!("--socket {name}/s --data-dir {name}/d --listen {TCP} --no-mdns");
    let create = bench.command(&format!("create {}", flags("a")));
    let inviter = Node::new(create, bench.path("a")).started().await;
    becomes(&inviter, "member").await;

    let invitation = bench.json("--socket a/s invite").await;
    let code = invitation["code"].as_str().unwrap();
    let mut join = bench.command_of(
        guest,
        &format!("join {code} --set hosting=all {}", flags("b")),
    );
    join.env("HOME", bench.path("b"));
    let guest = Node::new(join, bench.path("b")).started().await;
    becomes(&guest, "member").await;
    inviter.knows(&guest.id().await).await;

    bench.deploy_film("a").await;
    bench.transfer("a", "b", 200_000).await;
    bench.transfer("b", "a", 100_000).await;

    bench.replace("www/index.html", "one");
    let deployed = bench
        .json("--socket a/s deploy www --name site --copies 1")
        .await;
    assert_eq!(deployed["holders"], 1);
    for log in [inviter.log(), guest.log()] {
        assert!(!log.contains("PEER_ABUSE"), "{log}");
    }

    bench
        .json(&format!("--socket a/s expel {}", guest.id().await))
        .await;
    becomes(&guest, "expelled").await;
    until("no peer is left", async || inviter.peers().await.is_empty()).await;
}
