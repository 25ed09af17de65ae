//! Shares and forwards at the start of their node.

use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::server::{WebServer, echo, echo_of};
use crate::bench::{Bench, Running, eventually};

async fn shares(bench: &Bench) -> Value {
    bench.json("--socket a/s shares").await["shares"].take()
}

#[tokio::test(flavor = "multi_thread")]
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
