//! The servers that `share` reaches, their health, and the replica that a client gets.

use std::{collections::BTreeSet, net::SocketAddr};

use futures::future::join_all;
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket, UnixListener},
};

use super::{
    server::{WebServer, echo, echo_of},
    verb::{start_forward, with_permit},
};
use crate::bench::{
    Bench, Running, assert_reset, ends, eventually, free_address, new_client, until,
};

fn address(ready: &Value, index: usize) -> SocketAddr {
    ready["listen"][index].as_str().unwrap().parse().unwrap()
}

async fn send_byte(to: SocketAddr) -> TcpStream {
    let mut client = new_client(to).await.unwrap();
    client.write_u8(7).await.unwrap();
    client
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn first_connection_of_each_kind_of_server_is_a_client() {
    let bench = Bench::new();
    let _nodes = bench.nodes(["a"], "").await;
    // `share` prefers 127.0.0.1, so no other test may listen there on the unusual server's port.
    let reserved = tokio::net::TcpSocket::new_v4().unwrap();
    reserved.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let port = reserved.local_addr().unwrap().port();
    let mut servers = Vec::new();
    for address in [("127.0.0.1", 0), ("127.0.0.5", port), ("127.0.0.1", 0)] {
        servers.push(TcpListener::bind(address).await.unwrap());
    }
    let [usual, unusual, named] = [0, 1, 2].map(|it| servers[it].local_addr().unwrap().port());
    let unix = UnixListener::bind(bench.path("app.sock")).unwrap();
    let alias = bench.path("link");
    std::os::unix::fs::symlink("a/s", &alias).unwrap();
    bench
        .fails("--socket a/s share 1:unix:link", 4, "own socket")
        .await;
    std::fs::remove_file(&alias).unwrap();
    let udp = UdpSocket::bind("127.0.0.6:0").await.unwrap();
    let line = format!(
        "share 1:{usual} 2:{unusual} 3:localhost:{named} 4:unix:app.sock 5:unix:link 6:{}/udp \
         --name all",
        udp.local_addr().unwrap()
    );
    let mut share = Running::start(&bench, &format!("--socket a/s {line} --json"));
    assert_eq!(share.event("unhealthy").await["port"], 5);
    let ready = share.event("ready").await;
    assert_eq!(ready["ports"][1]["to"], format!("127.0.0.5:{unusual}"));
    std::os::unix::fs::symlink("a/s", &alias).unwrap();
    assert_eq!(share.event("healthy").await["port"], 5);
    let (_forward, ready) = Running::ready(&bench, "a", "forward all 0:1-5 0:6/udp").await;
    for (index, server) in servers.iter().enumerate() {
        let _client = send_byte(address(&ready, index)).await;
        let (mut first, _) = ends("a client", server.accept()).await.unwrap();
        assert_eq!(first.read_u8().await.unwrap(), 7);
    }
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    client.send_to(b"abc", address(&ready, 5)).await.unwrap();
    assert_eq!(ends("a datagram", udp.recv(&mut [0; 9])).await.unwrap(), 3);

    let client = send_byte(address(&ready, 3)).await;
    let (mut first, _) = ends("a client", unix.accept()).await.unwrap();
    assert_eq!(first.read_u8().await.unwrap(), 7);
    drop(unix);
    drop(first);
    assert_reset(client).await;
    assert_eq!(share.event("unhealthy").await["port"], 4);

    let _client = send_byte(address(&ready, 4)).await;
    until("the node refuses its own socket", async || {
        let checks = bench.json("--socket a/s call node.doctor {}").await;
        checks.to_string().contains("own socket")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_port_leaves_the_others_in_service() {
    let bench = Bench::new();
    let _nodes = bench.nodes(["a"], "").await;
    let sick = WebServer::start("sick").await;
    let good = WebServer::start("good").await;
    sick.set_healthy(false);
    let line = format!(
        "share 1:{0} 2:{0} --name web --check http:/health",
        sick.port
    );
    let mut share = Running::start(&bench, &format!("--socket a/s {line} --json"));
    assert_eq!(share.event("unhealthy").await["port"], 1);
    share.event("ready").await;
    let _good = Running::ready(&bench, "a", &format!("share 1:{} --name web", good.port)).await;
    let (_forward, ready) = Running::ready(&bench, "a", "forward web 0:1-2").await;
    for client in join_all((0..4).map(|_| echo(address(&ready, 0)))).await {
        assert_eq!(client.unwrap().1, 'g');
    }
    assert_eq!(echo(address(&ready, 1)).await.unwrap().1, 's');
}

#[tokio::test(flavor = "multi_thread")]
async fn checks_and_clients_start_with_a_proxy_header() {
    let bench = Bench::new();
    let [node] = bench.nodes(["a"], "").await;
    let server = TcpListener::bind(free_address()).await.unwrap();
    let port = server.local_addr().unwrap().port();
    let line = format!("share 80:{port} --name web --proxy-protocol --check tcp");
    let _share = Running::ready(&bench, "a", &line).await;
    let (_forward, at) = start_forward(&bench, "a", "web 0").await;
    let mut client = TcpStream::connect(at).await.unwrap();
    client.write_all(b"hello").await.unwrap();
    client.shutdown().await.unwrap();
    let received = eventually("a connection that is no check", async || {
        let mut bytes = Vec::new();
        server
            .accept()
            .await
            .unwrap()
            .0
            .read_to_end(&mut bytes)
            .await
            .unwrap();
        let rest = bytes.strip_prefix(b"\r\n\r\n\0\r\nQUIT\n").unwrap();
        (rest != [0x20, 0, 0, 0]).then(|| rest.to_vec())
    })
    .await;
    let mut expected = vec![0x21, 0x11, 0, 67, 127, 0, 0, 1, 0, 0, 0, 0];
    expected.extend(client.local_addr().unwrap().port().to_be_bytes());
    expected.extend([0, 80, 0xE0, 0, 52]);
    expected.extend(format!("{}hello", node.id().await).bytes());
    assert_eq!(received, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn client_keeps_its_replica_until_that_one_stops() {
    let bench = Bench::new();
    let [_a, b] = bench.nodes(["a", "b"], "").await;
    let mut servers = join_all(["0", "1"].map(WebServer::start)).await;
    let line = format!("share 80:{} --name web", servers[0].port);
    let (_first, ready) = Running::ready(&bench, "a", &line).await;
    let permit = with_permit(&bench, &ready["app"], &b).await;
    let _second = Running::ready(
        &bench,
        "b",
        &format!("share 80:{} {permit}", servers[1].port),
    )
    .await;
    let (_forward, at) = start_forward(&bench, "a", "web 0").await;
    join_all(['0', '1'].map(|name| echo_of(at, name))).await;
    let visit = async |_| {
        let mut stream = TcpStream::connect(at).await.unwrap();
        stream
            .write_all(b"GET /echo HTTP/1.1\r\n\r\n")
            .await
            .unwrap();
        ends("the greeting", stream.read_u8()).await.unwrap() - b'0'
    };
    let reached = BTreeSet::from_iter(join_all((0..20).map(visit)).await);
    let kept = visit(0).await;
    assert_eq!(reached, [kept].into());
    let stopped = servers.remove(kept.into()).port;
    eventually("the server stops", async || {
        TcpStream::connect(("127.0.0.1", stopped)).await.err()
    })
    .await;
    assert_eq!(visit(0).await, 1 - kept);
}

#[tokio::test(flavor = "multi_thread")]
async fn forward_on_the_port_of_its_own_server_is_refused_as_a_loop() {
    let bench = Bench::new();
    let _nodes = bench.nodes(["a"], "").await;
    for (host, proto) in [("", "tcp"), ("localhost:", "tcp"), ("", "udp")] {
        let port = free_address().port();
        let line = format!("share 1:{host}{port}/{proto} --name web --check none");
        let _share = Running::ready(&bench, "a", &line).await;
        let (_forward, at) = start_forward(&bench, "a", &format!("web {port}:1/{proto}")).await;
        let _client = TcpStream::connect(at).await;
        let sender = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        sender.send_to(b"x", at).await.unwrap();
        let cause = format!("{port}: a forward of the same service");
        until("doctor names the loop", async || {
            let checks = bench.json("--socket a/s call node.doctor {}").await;
            checks.to_string().contains(&cause)
        })
        .await;
    }
}
