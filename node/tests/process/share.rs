//! `share` and `forward` carry unmodified servers and their clients.

use futures::future::join_all;
use rustix::process::Signal;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UdpSocket,
};

use self::{
    server::{WebServer, assert_echoes, echo, echo_of},
    verb::{start_forward, with_permit},
};
use crate::bench::{Bench, Running, assert_reset, ends, noise, until};

mod bars;
mod kept;
mod private;
pub(crate) mod server;
mod targets;
mod verb;

#[tokio::test(flavor = "multi_thread")]
async fn printed_command_carries_many_clients_and_half_closes() {
    let bench = Bench::new();
    let _nodes = bench.nodes(["a", "b"], "").await;
    let server = WebServer::start("a").await;
    let port = server.port;
    let mut share = Running::start(&bench, &format!("--socket a/s share {port}"));
    let first = share.line().await;
    let (app, rest) = first.split_once(": ").unwrap();
    assert!(app.starts_with(&format!("port-{port}.")), "{app}");
    assert_eq!(rest, format!("port {port} is served from 127.0.0.1:{port}"));
    assert!(share.line().await.contains("anyone (every node"));
    let hint = share.line().await;
    let (_, command) = hint.split_once("opus-node forward ").unwrap();
    assert_eq!(command, format!("{app} {port}"));

    // The server has this port at 127.0.0.1.
    let (forward, at) = start_forward(&bench, "b", &format!("{command} --listen 127.0.0.2")).await;
    assert_eq!(at, ([127, 0, 0, 2], port).into());
    let clients = join_all((0..300).map(|_| echo(at))).await;
    let mut clients: Vec<_> = clients.into_iter().map(|it| it.unwrap().0).collect();
    let (mut read, mut write) = clients.pop().unwrap().into_split();
    let (data, mut echoed) = (noise(4 << 20), Vec::new());
    let send = async {
        write.write_all(&data).await?;
        write.shutdown().await
    };
    let both = async { tokio::try_join!(send, read.read_to_end(&mut echoed)) };
    ends("the echo", both).await.unwrap();
    assert!(echoed == data);

    forward.signal(Signal::INT);
    assert_eq!(forward.ended().await, 0);
    assert_reset(clients.pop().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_port_leads_to_its_server_and_datagrams_to_their_client() {
    let bench = Bench::new();
    let _nodes = bench.nodes(["a", "b"], "").await;
    let (one, two) = (WebServer::start("1").await, WebServer::start("2").await);
    let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let udp = server.local_addr().unwrap().port();
    let line = format!(
        "share 80:{} 81:{} 80:{udp}/udp --name all",
        one.port, two.port
    );
    let (_share, ready) = Running::ready(&bench, "a", &line).await;
    let expected = json!({"port": 80, "proto": "udp", "to": format!("127.0.0.1:{udp}")});
    assert_eq!(ready["ports"][2], expected);
    let line = "forward all 0:80 0:81 0:82 0:80/udp";
    let (_forward, ready) = Running::ready(&bench, "b", line).await;
    let at = |index: usize| ready["listen"][index].as_str().unwrap().parse().unwrap();
    assert_eq!(echo(at(0)).await.unwrap().1, '1');
    assert_eq!(echo(at(1)).await.unwrap().1, '2');
    let unknown = echo(at(2)).await.unwrap_err();
    assert_eq!(unknown.kind(), std::io::ErrorKind::ConnectionReset);

    let (mut buffer, mut clients) = (vec![0; 1 << 16], Vec::new());
    for size in [1, 1_316, 60_000] {
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        client.connect(at(3)).await.unwrap();
        client.send(&noise(size)).await.unwrap();
        let received = ends("the datagram", server.recv_from(&mut buffer)).await;
        let (length, from) = received.unwrap();
        assert!(buffer[..length] == noise(size));
        clients.push((client, from, size));
    }
    for (client, from, size) in clients {
        server.send_to(&noise(size + 1), from).await.unwrap();
        let length = ends("the reply", client.recv(&mut buffer)).await.unwrap();
        assert!(buffer[..length] == noise(size + 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn unhealthy_replica_gets_no_clients_until_it_recovers() {
    let bench = Bench::new();
    let _nodes = bench.nodes(["a"], "").await;
    let good = WebServer::start("good").await;
    let sick = WebServer::start("sick").await;
    let line = |port| format!("share 80:{port} --name web --check http:/health");
    let _good = Running::ready(&bench, "a", &line(good.port)).await;
    let (_forward, at) = start_forward(&bench, "a", "web 0:80").await;
    sick.set_healthy(false);
    let mut share = Running::start(&bench, &format!("--socket a/s {} --json", line(sick.port)));
    let event = share.event("unhealthy").await;
    assert_eq!(event["port"], 80);
    assert!(event["why"].as_str().unwrap().contains("503"), "{event}");
    // Open connections make the other replica the less busy one.
    let mut busy = Vec::new();
    for _ in 0..5 {
        busy.push(echo(at).await.unwrap());
    }
    assert!(busy.iter().all(|(_, letter)| *letter == 'g'));

    sick.set_healthy(true);
    assert_eq!(share.event("healthy").await["port"], 80);
    share.event("ready").await;
    echo_of(at, 's').await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn rolling_restart_refuses_no_client_and_drains_the_old_ones() {
    let bench = Bench::new();
    let [_a, b, _c] = bench.nodes(["a", "b", "c"], "").await;
    let (old, new) = (WebServer::start("old").await, WebServer::start("new").await);
    let line = format!("share 80:{} --name web --drain 600", old.port);
    let (mut first, ready) = Running::ready(&bench, "a", &line).await;
    let (_forward, at) = start_forward(&bench, "c", "web 0:80").await;
    let mut connected = echo_of(at, 'o').await;
    let permit = with_permit(&bench, &ready["app"], &b).await;
    let line = format!("share 80:{} --drain 1 {permit}", new.port);
    let (second, _) = Running::ready(&bench, "b", &line).await;

    first.signal(Signal::TERM);
    let mut in_a_row = 0;
    until("all new clients reach the new replica", async || {
        let is_new = echo(at).await.unwrap().1 == 'n';
        in_a_row = if is_new { in_a_row + 1 } else { 0 };
        in_a_row == 20
    })
    .await;
    assert_echoes(&mut connected).await;
    assert!(first.is_running());
    drop(connected);
    assert_eq!(first.ended().await, 0);

    let (late, _) = echo(at).await.unwrap();
    second.signal(Signal::TERM);
    assert_eq!(second.ended().await, 0);
    assert_reset(late).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn both_commands_wait_for_a_restarting_node() {
    let bench = Bench::new();
    let [mut node] = bench.nodes(["a"], "").await;
    let server = WebServer::start("a").await;
    let line = format!("share 80:{} --name web", server.port);
    let (mut share, _) = Running::ready(&bench, "a", &line).await;
    let (forward, at) = start_forward(&bench, "a", "web 0:80").await;
    let (hasty_share, _) = Running::ready(&bench, "a", &format!("{line} --patience 0")).await;
    let (hasty_forward, _) = start_forward(&bench, "a", "web 0:80 --patience 0").await;
    let connected = echo_of(at, 'a').await;

    node.kill().await;
    assert_reset(connected).await;
    assert_eq!(hasty_share.ended().await, 3);
    assert_eq!(hasty_forward.ended().await, 3);
    node.start().await;
    share.event("ready").await;
    echo_of(at, 'a').await;

    node.stop().await;
    node.start().await;
    share.event("ready").await;
    echo_of(at, 'a').await;

    node.kill().await;
    for verb in [share, forward] {
        verb.signal(Signal::TERM);
        assert_eq!(verb.ended().await, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_have_their_exit_codes() {
    let bench = Bench::new();
    let [a, _b] = bench.nodes(["a", "b"], "").await;
    let server = WebServer::start("a").await;
    let port = server.port;
    let (_share, ready) = Running::ready(&bench, "a", &format!("share {port} --name web")).await;
    bench.deploy_film("a").await;
    let other_node = with_permit(&bench, &ready["app"], &a).await;
    let app = ready["app"].as_str().unwrap();
    std::fs::remove_file(bench.path(".config/opus/owner.key")).unwrap();
    for (node, line, exit, text) in [
        ("b", format!("share 1 --name {app}"), 4, "permit"),
        ("b", format!("share 1 {other_node}"), 4, "permit"),
        (
            "b",
            format!("share 1 --name {app} --key owner.key"),
            4,
            "not owned",
        ),
        ("a", format!("forward web {port}"), 1, "cannot listen"),
        ("a", "forward film 0:1".to_owned(), 1, "not service"),
        ("none", "share 1".to_owned(), 3, "no node"),
        ("none", "forward web 0:1".to_owned(), 3, "no node"),
        ("a", "share 0:1".to_owned(), 2, "port 0"),
        ("a", "share 1 1:2".to_owned(), 2, "twice"),
        ("a", "share 1 --permit xyz".to_owned(), 2, "--permit"),
        ("a", "share 1 --check ping".to_owned(), 2, "http:/health"),
        ("a", "forward web 1:0".to_owned(), 2, "target port"),
    ] {
        bench
            .fails(&format!("--socket {node}/s {line}"), exit, text)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn permit_names_its_service_and_retirement_ends_all_commands() {
    let bench = Bench::new();
    let [_a, b] = bench.nodes(["a", "b"], "").await;
    let server = WebServer::start("a").await;
    let line = format!("share 80:{}", server.port);
    let (first, ready) = Running::ready(&bench, "a", &format!("{line} --name web")).await;
    let arguments = with_permit(&bench, &ready["app"], &b).await;
    let (_, permit) = arguments.split_once("--permit").unwrap();
    let (second, joined) = Running::ready(&bench, "b", &format!("{line} --permit {permit}")).await;
    assert_eq!(joined["app"], ready["app"]);
    let (forward, at) = start_forward(&bench, "b", "web 0").await;
    echo(at).await.unwrap();

    bench
        .json("--socket a/s app retire web --key .config/opus/owner.key")
        .await;
    for verb in [first, second, forward] {
        assert_eq!(verb.ended().await, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_name_fails_before_creating_a_key() {
    let bench = Bench::new();
    let _nodes = bench.nodes(["a"], "").await;
    let fails = async |line: &str, exit, text| {
        bench.fails(line, exit, text).await;
        assert!(!bench.path("k").exists(), "{line}");
    };
    let foreign = opus_apps::AppRef::new("web", [1; 32]);
    fails("--socket a/s share 1 --key k --name B_d", 2, "--name").await;
    let line = format!("--socket a/s share 1 --key k --name {foreign}");
    fails(&line, 1, "k").await;
}
