//! Unmodified clients during a failover.

use tokio::{process::Command, time::Instant};

use super::{
    server::{WebServer, assert_echoes, echo_of},
    verb::{start_forward, with_permit},
};
use crate::bench::{
    Bench, Chromium, Namespaces, Running, assert_reset, ends, eventually, has_programs,
};

/// Runs `curl`, which must succeed, and returns its output.
async fn curl(arguments: &[&str]) -> String {
    let mut command = Command::new("curl");
    command
        .args(["-q", "-fsS", "--noproxy", "*"])
        .args(arguments);
    let output = ends("curl", command.kill_on_drop(true).output()).await;
    let output = output.unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn curl_and_browser_survive_the_death_of_a_replica() {
    let is_equipped = has_programs("OPUS_REQUIRE_NETNS", &["curl", "chromium"]);
    if !(is_equipped && Namespaces::NETWORK_AND_PROCESSES.enter().await) {
        return;
    }
    let bench = Bench::new();
    let [mut a, b, _c] = bench.nodes(["a", "b", "c"], "").await;
    let (one, two) = (WebServer::start("a").await, WebServer::start("b").await);
    let line = format!("share 80:{} --name web", one.port);
    let (_first, ready) = Running::ready(&bench, "a", &line).await;
    let permit = with_permit(&bench, &ready["app"], &b).await;
    let _second = Running::ready(&bench, "b", &format!("share 80:{} {permit}", two.port)).await;
    let (_forward, at) = start_forward(&bench, "c", "web 0:80").await;
    let url = format!("http://{at}/name");

    let mut page = Chromium::open(&bench, &format!("http://{at}/")).await;
    assert_eq!(page.eval("document.title").await, "shared");
    let fetch = "fetch('/name').then((response) => response.text())";
    for name in ["a", "b"] {
        // Each address keeps its replica.
        let mut addresses = (1..=u8::MAX).cycle().map(|host| format!("127.2.0.{host}"));
        let is_reached = async || {
            let from = addresses.next()?;
            (curl(&["--interface", &from, &url]).await == name).then_some(())
        };
        eventually("curl reaches the replica", is_reached).await;
    }
    let (cut, mut kept) = (echo_of(at, 'a').await, echo_of(at, 'b').await);

    // This node is also the service's root.
    a.kill().await;
    let killed = Instant::now();
    assert_eq!(curl(&[&url]).await, "b");
    println!("the next request was answered after {:?}", killed.elapsed());
    for _ in 0..10 {
        assert_eq!(page.eval(fetch).await, "b");
        assert_eq!(curl(&[&url]).await, "b");
    }
    assert_reset(cut).await;
    assert_echoes(&mut kept).await;
}
