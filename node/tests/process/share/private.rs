//! No route leads to a private server without a valid permit.

use std::net::SocketAddr;

use futures::future::join_all;
use opus_ipc::message::{As, Proto, TunnelOpen};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    time::{Duration, timeout},
};

use super::verb::start_forward;
use crate::{
    bench::{Bench, Node, Running, assert_has, assert_reset, ends, until},
    groups::fixture::Network,
    services::logged_address,
};

const GATEWAY: &str = "--set gateway=db=127.0.0.1:0";
const KEY: &str = "--key owner.key";

/// A server, and the command that shares it as `db`.
async fn server() -> (TcpListener, String) {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = server.local_addr().unwrap().port();
    (server, format!("share --name db {KEY} 80:{port}"))
}

async fn gate(node: &Node) -> SocketAddr {
    logged_address(node, "clients of db").await
}

/// Both ends of a connection through `at`, or `None` if it ends before the server sees it.
async fn connect(at: SocketAddr, server: &TcpListener) -> Option<(TcpStream, TcpStream)> {
    let mut client = TcpStream::connect(at).await.ok()?;
    tokio::select! {
        biased;
        accepted = server.accept() => Some((client, accepted.unwrap().0)),
        _ = ends("a refusal", client.read_u8()) => None,
    }
}

async fn revoke(bench: &Bench, node: &Node) {
    let line = format!("app revoke db {KEY} --node {}", node.id().await);
    bench.json(&format!("--socket a/s {line}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn turning_private_cuts_and_refuses_tunnels() {
    let bench = Bench::new();
    let [_a, b] = bench.nodes(["a", "b"], GATEWAY).await;
    let (server, share) = server().await;
    let _public = Running::ready(&bench, "a", &format!("{share} --url http://db.test")).await;
    let at = gate(&b).await;
    let (_client, accepted) = connect(at, &server).await.unwrap();
    let published = async || {
        let routes = bench.text("--socket b/s resolve db").await;
        ["127.0.0.1", "db.test"].map(|it| routes.contains(it))
    };
    assert_eq!(published().await, [true; 2]);

    drop(Running::ready(&bench, "a", &format!("{share} --private")).await);
    assert_reset(accepted).await;
    assert!(connect(at, &server).await.is_none());
    until("no address", async || published().await == [false; 2]).await;
    bench.fails("--socket b/s forward db 0", 4, "permit").await;
    assert_has(&format!("{:?}", b.doctor().await), "app access");
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_cuts_all_routes_of_one_node() {
    let bench = Bench::new();
    let [_a, b, mut c] = bench.nodes(["a", "b", "c"], GATEWAY).await;
    let (server, share) = server().await;
    let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let port = udp.local_addr().unwrap().port();
    let _share = Running::ready(&bench, "a", &format!("{share} {port}/udp --private")).await;
    let peer = c.id().await;
    let line = format!("--socket a/s app permit db --role connect {KEY} --node {peer}");
    let permit = bench.text(&line).await;
    let keep = |at| format!("--socket {at}/s forward db 0 --keep --permit {permit}");
    bench.fails(&keep("b"), 4, "another node").await;
    bench.json(&keep("c")).await;
    c.kill().await;
    std::fs::write(c.dir.join("log"), "").unwrap();
    c.start().await;
    let (mut other, mut other_served) = connect(gate(&c).await, &server).await.unwrap();

    // The client's node ends neither a gateway's connection nor a program's flow.
    let (forward, _) = start_forward(&bench, "b", &format!("db 0 {KEY}")).await;
    let (_idle, idle_served) = connect(gate(&b).await, &server).await.unwrap();
    let (mut upload, mut upload_served) = connect(gate(&b).await, &server).await.unwrap();
    upload_served.shutdown().await.unwrap();
    upload.read_u8().await.unwrap_err();
    let open = TunnelOpen {
        app: "db".to_owned(),
        port: None,
        proto: Some(Proto::Udp),
    };
    let (_, flow) = b.connect("test").await.tunnel(&open).await.unwrap();
    let (mut replies, mut requests) = flow.split();
    requests.datagram(b"?").await.unwrap();
    ends("a datagram", udp.recv(&mut [0])).await.unwrap();
    let mut stdio = Running::start(&bench, "--socket b/s forward db -");
    let _served = ends("a client", server.accept()).await;

    revoke(&bench, &b).await;
    assert_reset(idle_served).await;
    drop(upload.write_u8(1).await);
    ends("the cut", upload_served.read_u8()).await.unwrap_err();
    ends("the cut", replies.datagram()).await.unwrap_err();
    assert_eq!([forward.ended().await, stdio.exit().await], [4; 2]);
    other.write_u8(1).await.unwrap();
    other_served.read_u8().await.unwrap();

    let (replica, _) = Running::ready(&bench, "c", &share).await;
    revoke(&bench, &c).await;
    assert_eq!(replica.ended().await, 4);
    let retire = format!("--socket a/s app retire db {KEY}");
    bench.json(&retire).await;
    assert_eq!(Running::ready(&bench, "a", &share).await.1["private"], true);
    assert_has(&bench.text("--socket a/s app show db --json").await, &peer);
    bench.fails(&line, 0, "no longer revoked").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn public_spec_does_not_open_a_private_replica() {
    let bench = Bench::new();
    let [a, b, c] = bench.nodes(["a", "b", "c"], GATEWAY).await;
    let (server, share) = server().await;
    let spec = "name = 'db'\nkind = 'service'\nversion = 1";
    let app = bench.sign("db", spec).await["app"].take();
    bench.json("--socket a/s app deploy db.app").await;
    // Without the key, only this replica becomes private.
    let keyless = share.replace(&format!("db {KEY}"), app.as_str().unwrap());
    let _share = Running::ready(&bench, "a", &format!("{keyless} --private")).await;
    start_forward(&bench, "c", &format!("db 0 {KEY}")).await;
    revoke(&bench, &c).await;
    // The same session also carries a service for which `b` has a permit.
    let _other = Running::ready(&bench, "a", &share.replace("db", "web --private")).await;
    let (_forward, at) = start_forward(&bench, "b", &format!("web 0 {KEY}")).await;
    let _open = connect(at, &server).await.unwrap();

    let gates = [gate(&b).await, gate(&c).await];
    let attempts = join_all(gates.map(|at| connect(at, &server))).await;
    assert!(attempts.iter().all(Option::is_none));
    a.logs("shows no valid permit").await;
    assert_has(&format!("{:?}", a.doctor().await), "admits every node");
    start_forward(&bench, "b", &format!("db 0 {KEY}")).await;
    connect(gates[0], &server).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_replica_sends_no_messages() {
    let tables = "[access]\nserve = 'owner'\nconnect = 'owner'";
    let network = Network::start(2, "service", tables).await;
    let line = |verb, peer| format!("--socket n0/s app {verb} app {KEY} --node {peer}");
    let mut replicas = Vec::new();
    for (at, node) in network.nodes.iter().enumerate() {
        let permit = line("permit --role serve", node.id().await);
        let permit: opus_apps::Permit = network.bench.text(&permit).await.parse().unwrap();
        let mut params = network.params(As::Replica);
        params.permit = Some(permit.encode());
        replicas.push(network.attach_with(at, &params).await.unwrap());
    }
    let mut inbox = replicas[0].frames().await;
    replicas[1].members(|it| it.senders.len() == 2).await;
    let send = async || replicas[1].send_to(replicas[0].id, "?".into()).await;
    send().await.unwrap();
    inbox.next().await;
    let revoke = line("revoke", network.nodes[1].id().await);
    network.bench.json(&revoke).await;
    let received = async { tokio::join!(send(), inbox.next()) };
    assert!(timeout(Duration::from_secs(1), received).await.is_err());
}
