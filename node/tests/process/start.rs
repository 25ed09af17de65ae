//! Listeners and private networks, as an owner configures them.

use std::fs;

use super::bench::{Bench, QUIC, TCP, assert_has, errors, eventually, free_address, until};

#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_never_share_a_port() {
    let bench = Bench::new();
    let first = bench.local("a", "").await;
    let address = first.address("/tcp/").await;
    let (address, _) = address.split_once("/p2p/").unwrap();
    let line = format!("run --data-dir b/d --socket b/s --no-mdns --listen {address}");
    let second = bench.fails(&line, 1, "in use").await;
    assert_has(&errors(&second), address);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_simultaneous_nodes_gets_the_port() {
    let bench = Bench::new();
    let address = format!("/ip4/127.0.0.1/tcp/{}", free_address().port());
    let mut nodes = ["a", "b"].map(|name| {
        let flags = format!("--listen {address} --no-mdns");
        let mut node = bench.unstarted(name, &flags);
        node.spawn();
        node
    });
    until("one node gives up", async || {
        let refused = nodes.iter().filter(|node| node.log().contains("in use"));
        refused.count() == 1
    })
    .await;
    let at = usize::from(nodes[0].log().contains("in use"));
    nodes[at].answers().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn error_names_the_key_of_an_address_in_use() {
    let bench = Bench::new();
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = other.local_addr().unwrap();
    for (key, value) in [
        ("metrics", address.to_string()),
        ("gateway", format!("kv={address}")),
        ("names.listen", address.to_string()),
    ] {
        let line =
            format!("run --data-dir d --socket s --no-mdns --listen {TCP} --set {key}={value}");
        let refused = errors(&bench.run(&line).await);
        let names_both = refused.contains(&address.to_string()) && refused.contains(key);
        assert!(names_both && refused.contains("in use"), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn nodes_with_one_psk_form_a_private_network() {
    let bench = Bench::new();
    let made = bench.json("id new --psk --out psk").await;
    assert_eq!(made["fingerprint"].as_str().map(str::len), Some(32));
    bench.fails("id new --psk --out psk", 1, "").await;
    let a = bench.local("a", "--psk-file psk").await;
    let b = bench.join("b", &a, "--psk-file psk").await;
    b.knows(&a.id().await).await;
    let outsider = bench.join("c", &a, "").await;
    eventually("the node without the key reports a failure", async || {
        let cause = outsider.status().await.cause?;
        cause.contains("does not answer").then_some(())
    })
    .await;

    let quic = format!("run --data-dir q/d --socket q/s --psk-file psk --listen {QUIC}");
    let refused = errors(&bench.run(&quic).await);
    assert!(refused.contains("QUIC cannot use"), "{refused}");
    fs::write(bench.path("psk"), "secret").unwrap();
    let bad = format!("run --data-dir q/d --socket q/s --psk-file psk --listen {TCP}");
    let refused = errors(&bench.run(&bad).await);
    assert!(refused.contains("opus-node id new --psk"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_are_saved_soon_after_the_first_connects() {
    let bench = Bench::new();
    let [a, mut b] = bench.nodes(["a", "b"], "").await;
    let id = a.id().await;
    let file = b.dir.join("d/anchors");
    eventually("the peers are saved", async || {
        let saved = fs::read(&file).ok()?;
        String::from_utf8_lossy(&saved).contains(&id).then_some(())
    })
    .await;
    b.kill().await;
}
