//! `deploy` with `--state` and `--allow`.

use std::fs;

use serde_json::{Value, json};
use tokio::io::AsyncReadExt;

use super::{HOSTING, host_flags, own, own_fails, own_json, table};
use crate::{
    bench::{Bench, free_address, send_from, until},
    hosting::with_component,
};

const DEPLOY: &str = "deploy www --name api";

async fn content(bench: &Bench) -> Value {
    own_json(bench, "app show api").await["spec"]["content"].take()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs opus-apphost; only waits"]
async fn updates_keep_the_store_while_a_host_is_down() {
    let bench = with_component();
    let [_owner, first, second, mut third] = bench.nodes(["a", "b", "c", "d"], HOSTING).await;
    let hosts = host_flags(&[&first, &second, &third]).await;
    let options = "--state --state-max 1MiB --allow https://Example.org";
    let deployed = own_json(&bench, &format!("{DEPLOY} {options} {hosts}")).await;
    assert_eq!(deployed["holders"], 3);
    own(&bench, "state set api k one").await;
    let founded = table(&bench).await;

    third.kill().await;
    for update in [
        format!("{DEPLOY} --env colour=blue"),
        format!("{DEPLOY} --env colour=red --state {hosts}"),
        "deploy --rollback --name api".to_owned(),
    ] {
        assert_eq!(own_json(&bench, &update).await["holders"], 2, "{update}");
        assert_eq!(table(&bench).await, founded);
        assert_eq!(content(&bench).await["allow"], json!(["example.org:443"]));
    }

    let hosts = host_flags(&[&first, &second]).await;
    own(&bench, &format!("state create api {hosts}")).await;
    assert_eq!(content(&bench).await["copies"], 2);
    own(&bench, &format!("{DEPLOY} --allow none")).await;
    assert!(content(&bench).await["allow"].is_null());
    assert_eq!(own(&bench, "state get api k").await, "one");
}

/// The response of a local gateway to a request for `/`.
async fn response_at(port: u16) -> Option<String> {
    let request = "GET / HTTP/1.0\r\nHost: site.test\r\n\r\n";
    let sent = send_from([127, 0, 0, 2], ([127, 0, 0, 1], port).into(), request).await;

    let mut response = String::new();
    sent.ok()?.read_to_string(&mut response).await.ok()?;
    Some(response)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs opus-apphost; only waits"]
async fn each_host_serves_its_own_gateway_if_reads_may_be_stale() {
    let bench = with_component();
    let [first, second, third] = bench.nodes(["a", "b", "c"], HOSTING).await;
    let hosts = host_flags(&[&first, &second, &third]).await;
    own(&bench, &format!("{DEPLOY} --state --staleness 10s {hosts}")).await;

    let mut gateways = Vec::new();
    for (name, node) in [("a", &first), ("b", &second), ("c", &third)] {
        let port = free_address().port();
        let line = format!("--socket {name}/s gateway add api http://site.test:{port}");
        bench.text(&line).await;
        gateways.push((port, node.id().await));
    }

    until("ten local answers at each gateway", async || {
        for (port, id) in gateways.iter().cycle().take(30) {
            let response = response_at(*port).await.unwrap_or_default();
            if !(response.contains("hello") && response.contains(id)) {
                return false;
            }
        }
        true
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs opus-apphost"]
async fn component_takes_over_a_store_but_a_site_gets_none() {
    let bench = with_component();
    let _node = bench.local("a", "").await;
    own_fails(
        &bench,
        &format!("{DEPLOY} --staleness 1s"),
        2,
        "need --state",
    )
    .await;

    own(&bench, "state create api").await;
    own(&bench, "state set api k one").await;
    own(&bench, DEPLOY).await;
    assert_eq!(own(&bench, "state get api k").await, "one");

    fs::create_dir(bench.path("site")).unwrap();
    bench.replace("site/index.html", "page");
    let site = "deploy site --name site --copies 0";
    own_fails(&bench, &format!("{site} --state"), 2, "for components").await;
    let line = format!("{site} --allow https://example.org");
    own_fails(&bench, &line, 2, "for components").await;
    own(&bench, site).await;
    own_fails(&bench, "state create site", 2, "static site").await;
}
