//! Shares and forwards at the start of their node.

use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::{
    server::{WebServer, assert_echoes, echo, echo_of},
    verb::start_forward,
};
use crate::bench::{Bench, Running, assert_has, eventually, free_address, until};

async fn shares(bench: &Bench) -> Value {
    bench.json("--socket a/s shares").await["shares"].take()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn kept_commands_survive_restarts_until_they_are_stopped() {
    let bench = Bench::new();
    let [mut node] = bench.nodes(["a"], "").await;
    let servers = [WebServer::start("old").await, WebServer::start("new").await];
    for server in &servers {
        let line = format!("--socket a/s share 80:{} --name web --keep", server.port);
        let kept = bench.json(&line).await;
        assert_eq!([&kept["name"], &kept["state"]], ["web", "ready"]);
    }
    std::fs::remove_file(bench.path(".config/opus/owner.key")).unwrap();
    let rival = TcpListener::bind("127.0.0.9:0").await.unwrap();
    let at = rival.local_addr().unwrap();
    let line = format!(
        "--socket a/s forward web {}:80 --listen 127.0.0.9 --keep",
        at.port()
    );
    bench.fails(&line, 1, "cannot listen").await;
    assert_eq!(shares(&bench).await[1], Value::Null);
    drop(rival);
    for _ in 0..2 {
        assert_eq!(bench.json(&line).await["name"], "web-2");
    }
    assert_eq!(echo(at).await.unwrap().1, 'n');

    node.kill().await;
    let rival = TcpListener::bind(at).await.unwrap();
    node.start().await;
    let has = async |key: &str, value: &str| (shares(&bench).await[1][key] == value).then_some(());
    eventually("the failure is listed", async || {
        has("state", "failed").await
    })
    .await;
    let status = bench.json("--socket a/s call node.status {}").await;
    assert!(
        status["checks"]
            .to_string()
            .contains("web-2: cannot listen"),
        "{status}"
    );
    drop(rival);
    echo_of(at, 'n').await;
    eventually("the path is listed", async || has("path", "direct").await).await;

    bench.json("--socket a/s shares stop web-2").await;
    assert!(echo(at).await.is_err());
    bench.json("--socket a/s shares stop web").await;
    bench
        .fails("--socket a/s shares stop web", 1, "no share")
        .await;
    node.stop().await;
    std::fs::write(bench.path("a/d/shares"), "corrupt").unwrap();
    node.start().await;
    assert_eq!(shares(&bench).await, json!([]));
    let status = bench.json("--socket a/s call node.status {}").await;
    assert!(
        status["checks"]
            .to_string()
            .contains("kept shares was corrupt"),
        "{status}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn patience_covers_a_node_that_has_not_started() {
    let bench = Bench::new();
    let mut share = Running::start(
        &bench,
        "--socket a/s share 1 --check none --patience 60 --json",
    );
    let commands = ["forward web 0", "subscribe film", "publish film"];
    let lines = commands.map(|it| format!("--socket a/s {it} --patience 1"));
    futures::future::join_all(
        lines
            .iter()
            .map(|it| bench.fails(it, 3, "waiting up to 1s")),
    )
    .await;
    let _nodes = bench.nodes(["a"], "").await;
    share.event("ready").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn kept_share_never_moves_to_another_program_with_its_port() {
    let bench = Bench::new();
    let [mut node] = bench.nodes(["a"], "").await;
    let usual = TcpListener::bind(free_address()).await.unwrap();
    let port = usual.local_addr().unwrap().port();
    let private = TcpListener::bind(("127.0.0.77", port)).await.unwrap();
    let keep = |rest| format!("--socket a/s share {port} --keep --name {rest}");
    bench.json(&keep("checked")).await;
    bench.json(&keep("unchecked --check none")).await;
    drop(usual);
    node.stop().await;
    node.start().await;
    until("the server counts as down", async || {
        shares(&bench).await[0]["state"] == "unhealthy"
    })
    .await;
    assert_eq!(bench.json(&keep("checked")).await["state"], "unhealthy");
    let (_forward, at) = start_forward(&bench, "a", "unchecked 0").await;
    tokio::select! {
        reply = echo(at) => assert!(reply.is_err()),
        _ = private.accept() => panic!("a client has reached the private server"),
    }
    assert_has(&bench.text(&keep("alias")).await, "served from 127.0.0.77");
    assert_eq!(
        shares(&bench).await[0]["ports"][0],
        format!("{port}:127.0.0.77:{port}")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_command_cuts_nobody_and_a_replacement_is_named() {
    let bench = Bench::new();
    let _nodes = bench.nodes(["a"], "").await;
    let server = WebServer::start("web").await;
    let share = format!(
        "--socket a/s share 80:{} --name web --drain 0 --keep",
        server.port
    );
    let forward = "--socket a/s forward web 0:80 --keep";
    bench.json(&share).await;
    let kept = bench.json(forward).await;
    let at = kept["listen"][0].as_str().unwrap().parse().unwrap();
    let mut client = echo_of(at, 'w').await;
    bench.json(&share).await;
    bench.json(forward).await;
    let second = bench.json(&format!("{forward} --listen 127.0.0.9")).await;
    assert_eq!(second["name"], "web-3");
    assert_echoes(&mut client).await;
    let output = bench.run("--socket a/s forward web 0:80-81 --keep").await;
    let note = format!("replaced the kept forward web-2, which had 0:80 at {at}");
    assert_has(&String::from_utf8_lossy(&output.stderr), &note);
}
