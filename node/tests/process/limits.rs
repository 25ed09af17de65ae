//! Accounts by application, the memory limit, copied identities, and network settings that change
//! live. Limits on traffic exempt loopback, so `opus-testnet internet` tests them in namespaces.

use std::{fs, net::Ipv4Addr};

use opus_ipc::message::{AppTraffic, Check};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::{
    bench::{Bench, Node, TCP, eventually, noise, until},
    services::{logged_address, replica},
};

/// The nodes `a` and `b`, connected. `b` starts with `flags`.
async fn pair(bench: &Bench, flags: &str) -> (Node, Node) {
    let a = bench.local("a", "").await;
    let b = bench.join("b", &a, flags).await;
    b.knows(&a.id().await).await;
    (a, b)
}

async fn row(node: &Node, name: &str) -> AppTraffic {
    let apps = node.status().await.apps.unwrap();
    let row = apps.iter().find(|row| row.app.starts_with(name)).cloned();
    row.unwrap_or_else(|| panic!("no {name} in {apps:?}"))
}

async fn failed_check(node: &Node, name: &str) -> Option<Check> {
    let mut checks = node.doctor().await.into_iter();
    checks.find(|check| check.name == name && !check.ok)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn payload_is_accounted_exactly_and_survives_a_crash() {
    const BYTES: u64 = 3_000_000;
    let bench = Bench::new();
    let (mut a, b) = pair(&bench, "").await;
    bench.deploy_film("a").await;
    bench.transfer("a", "b", BYTES.try_into().unwrap()).await;

    let sent = row(&a, "film.").await;
    assert_eq!((sent.own, sent.carried, &*sent.why), (BYTES, 0, "attached"));
    let totals = [a.status().await, b.status().await].map(|it| it.traffic.unwrap());
    for bytes in [totals[0].sent, totals[1].received] {
        assert!((BYTES..BYTES * 5 / 4).contains(&bytes), "{totals:?}");
    }
    assert_eq!(totals[0].month, 0, "loopback does not count");

    let file = a.dir.join("d/traffic");
    eventually("the row is on disk", async || {
        let text = String::from_utf8_lossy(&fs::read(&file).ok()?).into_owned();
        text.contains(&format!("\"own\":{BYTES}")).then_some(())
    })
    .await;
    a.kill().await;
    a.start().await;
    let months = bench.json("--socket a/s usage film --by month").await;
    assert_eq!(months[0]["own"], BYTES);
    assert_eq!(months[0]["app"], sent.app);
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_opens_and_closes_a_gateway_whose_bytes_are_accounted() {
    let bench = Bench::new();
    fs::write(bench.path("b.toml"), "").unwrap();
    let (a, b) = pair(&bench, "--config b.toml").await;
    bench.deploy("a", "web", "service", "").await;
    let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let _replica = replica(&a, "web", server.local_addr().unwrap().port()).await;
    tokio::spawn(async move {
        while let Ok((mut client, _)) = server.accept().await {
            if client.read_exact(&mut [0; 7]).await.is_ok() {
                drop(client.write_all(&noise(50_000)).await);
            }
        }
    });
    fs::write(bench.path("b.toml"), "gateway = [\"web=127.0.0.1:0\"]").unwrap();
    bench.json("--socket b/s reload").await;
    let gateway = logged_address(&b, "clients of web at ").await;
    eventually("the service answers", async || {
        let mut client = TcpStream::connect(&gateway).await.ok()?;
        client.write_all(b"request").await.ok()?;
        client.read_exact(&mut vec![0; 50_000]).await.ok()
    })
    .await;
    let (answers, requests) = (row(&a, "web.").await, row(&b, "web.").await);
    assert_eq!((answers.own, &*answers.why), (50_000, "attached"));
    assert_eq!((requests.own, &*requests.why), (7, "gateway"));

    fs::write(bench.path("b.toml"), "").unwrap();
    bench.json("--socket b/s reload").await;
    eventually("the gateway is closed", async || {
        TcpStream::connect(&gateway).await.err()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_dials_new_bootstrap_and_drops_denied_peers() {
    let bench = Bench::new();
    fs::write(bench.path("b.toml"), "").unwrap();
    let a = bench.local("a", "").await;
    let b = bench
        .node("b", &format!("--listen {TCP} --config b.toml"))
        .await;
    let (first, id) = (a.address("tcp").await, a.id().await);
    fs::write(bench.path("b.toml"), format!("bootstrap = [\"{first}\"]")).unwrap();
    bench.json("--socket b/s reload").await;
    b.knows(&id).await;
    fs::write(bench.path("b.toml"), format!("deny = [\"{id}\"]")).unwrap();
    bench.json("--socket b/s reload").await;
    until("the peer is gone", async || b.peers().await.is_empty()).await;
    fs::write(bench.path("b.toml"), format!("bootstrap = [\"{first}\"]")).unwrap();
    bench.json("--socket b/s reload").await;
    b.knows(&id).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_short_of_memory_refuses_connections_until_the_limit_rises() {
    let bench = Bench::new();
    let a = bench.local("a", "").await;
    bench
        .json(&format!("--socket a/s limit --memory {}B", a.rss()))
        .await;
    let check = eventually("the finding", async || failed_check(&a, "memory").await).await;
    assert!(check.cause.unwrap().contains("limits.memory"));
    let b = bench.join("b", &a, "").await;
    eventually("the refusal", async || failed_check(&b, "peers").await).await;
    assert_eq!(a.peers().await, []);
    bench.json("--socket a/s limit --memory none").await;
    b.knows(&a.id().await).await;
    assert_eq!(failed_check(&a, "memory").await, None);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn both_copies_of_an_identity_learn_of_each_other() {
    let bench = Bench::new();
    let (a, mut b) = pair(&bench, "").await;
    b.stop().await;
    fs::create_dir_all(bench.path("c/d")).unwrap();
    for file in ["identity.key", "boots"] {
        fs::copy(b.dir.join("d").join(file), bench.path("c/d").join(file)).unwrap();
    }
    b.start().await;
    let c = bench.join("c", &a, "").await;
    for twin in [&b, &c] {
        let check = eventually("the finding", async || failed_check(twin, "unique").await).await;
        assert!(check.cause.unwrap().contains("this identity runs twice"));
    }
    assert_eq!(failed_check(&a, "unique").await, None);
}
