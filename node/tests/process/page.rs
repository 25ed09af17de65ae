//! The listener, the metrics and the page of real nodes.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    process::Stdio,
};

use opus_ipc::message::Verdict;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    process::Command,
};

use super::bench::{Bench, Namespaces, Node, ends, eventually, require_programs};

mod browser;
mod network;

/// Metrics that every node has from its first second.
const NAMES: [&str; 18] = [
    "opus_build_info",
    "opus_healthy",
    "opus_check_ok",
    "process_start_time_seconds",
    "process_resident_memory_bytes",
    "opus_peers",
    "opus_network_nodes",
    "opus_sent_bytes_total",
    "opus_received_bytes_total",
    "opus_carried_bytes_total",
    "opus_dropped_frames_total",
    "opus_limit_up_bytes_per_second",
    "opus_limit_down_bytes_per_second",
    "opus_limit_month_bytes",
    "opus_limit_memory_bytes",
    "opus_limit_disk_bytes",
    "opus_month_bytes",
    "opus_disk_bytes",
];

/// The address in the node's log line `metrics at URL`.
fn listener(node: &Node) -> SocketAddr {
    let log = node.log();
    let (_, rest) = log.split_once("metrics at http://").unwrap();
    rest.split_once("/metrics").unwrap().0.parse().unwrap()
}

/// Sends a file from the node `a` to a new node, and returns that node.
async fn send_film(bench: &Bench, a: &Node) -> Node {
    let b = bench.join("b", a, "--set metrics=off").await;
    bench.deploy_film("b").await;
    eventually("the source knows the application", async || {
        let apps = bench.json("--socket a/s app list").await;
        apps.to_string().contains("film").then_some(())
    })
    .await;
    bench.transfer("a", "b", 300_000).await;
    b
}

/// Sends `request` from the address `from`, and returns the whole response.
pub(crate) async fn exchange(from: Ipv4Addr, to: SocketAddr, request: &str) -> String {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((from, 0).into()).unwrap();
    let mut stream = socket.connect(to).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    let read = stream.read_to_string(&mut response);
    ends("a response", read).await.unwrap();
    response
}

/// Head and body of a successful GET. `headers`: further lines, each with its line end.
async fn get(at: SocketAddr, path: &str, headers: &str) -> (String, String) {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {at}\r\n{headers}\r\n");
    let response = exchange(Ipv4Addr::LOCALHOST, at, &request).await;
    assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.to_owned(), body.to_owned())
}

/// The sum of all samples of a metric; `None` if it has none.
fn sum(metrics: &str, name: &str) -> Option<f64> {
    let is_sample = |line: &&str| line.split(['{', ' ']).next() == Some(name);
    let value = |line: &str| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap();
    let values = metrics.lines().filter(is_sample).map(value);
    values.reduce(|sum, value| sum + value)
}

/// Runs Prometheus' parser and linter.
pub(crate) async fn assert_valid(metrics: &str) {
    require_programs(&["promtool"]);

    let mut promtool = Command::new("promtool");
    promtool.args(["check", "metrics"]).stdin(Stdio::piped());
    let mut child = promtool.stderr(Stdio::piped()).spawn().unwrap();
    let input = child.stdin.as_mut().unwrap();
    input.write_all(metrics.as_bytes()).await.unwrap();
    let output = ends("promtool", child.wait_with_output()).await.unwrap();
    let problems = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{problems}\n{metrics}");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_node_has_all_metrics_in_both_formats() {
    checked_idle_metrics().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs promtool"]
async fn promtool_accepts_metrics_of_an_idle_node() {
    assert_valid(&checked_idle_metrics().await).await;
}

async fn checked_idle_metrics() -> String {
    let bench = Bench::new();
    let node = bench.local("a", "--set metrics=127.0.0.1:0").await;
    let (head, classic) = get(listener(&node), "/metrics", "").await;
    assert!(head.contains("content-type: text/plain; version=0.0.4"));
    let accept = "Accept: application/openmetrics-text;version=1.0.0,text/plain;q=0.5\r\n";
    let (head, open) = get(listener(&node), "/metrics", accept).await;
    assert!(head.contains("content-type: application/openmetrics-text; version=1.0.0"));
    assert!(open.contains("# TYPE opus_sent_bytes counter\n") && open.ends_with("# EOF\n"));
    for name in NAMES {
        assert!(sum(&classic, name).is_some(), "{name}: {classic}");
        assert!(sum(&open, name).is_some(), "{name}: {open}");
    }
    assert_eq!(sum(&classic, "opus_healthy"), Some(1.0));
    assert!(sum(&classic, "process_resident_memory_bytes") > Some(1e6));
    classic
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_of_a_working_node_agree_with_its_status() {
    checked_working_metrics().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs promtool"]
async fn promtool_accepts_metrics_of_a_working_node() {
    assert_valid(&checked_working_metrics().await).await;
}

async fn checked_working_metrics() -> String {
    let bench = Bench::new();
    let flags = "--set metrics=127.0.0.1:0 --set limits.up=80Mbit/s";
    let a = bench.local("a", flags).await;
    let _b = send_film(&bench, &a).await;
    let before = a.status().await;
    let (_, metrics) = get(listener(&a), "/metrics", "").await;
    let after = a.status().await;
    let sent = sum(&metrics, "opus_sent_bytes_total").unwrap();
    let [low, high] = [&before, &after].map(|status| status.traffic.unwrap().sent as f64);
    assert!(3e5 < low && low <= sent && sent <= high, "{metrics}");
    assert_eq!(sum(&metrics, "opus_limit_up_bytes_per_second"), Some(1e7));
    assert_eq!(sum(&metrics, "opus_peers"), Some(1.0));
    let film = &after.apps.unwrap()[0];
    let (app, why, carried) = (&film.app, &film.why, film.carried);
    let sample = format!("opus_carried_bytes_total{{app=\"{app}\",why=\"{why}\"}} {carried}\n");
    assert!(metrics.contains(&sample), "{sample}{metrics}");
    metrics
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_and_slow_clients_do_not_block_others() {
    let bench = Bench::new();
    let node = bench.local("a", "--set metrics=127.0.0.1:0").await;
    let at = listener(&node);
    let mut idle = Vec::new();
    for n in 0..150 {
        let mut stream = TcpStream::connect(at).await.unwrap();
        if n % 2 == 0 {
            stream.write_all(b"GET / HTTP/1.1\r\nHo").await.unwrap();
        }
        idle.push(stream);
    }
    get(at, "/metrics", "").await;
    // The scrape did not wait for timeouts: the newest idle client can still send its request.
    let mut newest = idle.pop().unwrap();
    let request = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n";
    newest.write_all(request).await.unwrap();
    let mut page = String::new();
    newest.read_to_string(&mut page).await.unwrap();
    assert!(page.contains("content-security-policy: default-src 'none'"));
    assert!(page.contains("<data id=\"traffic.carried\" value=\"0\">"));
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_reach_a_client_that_is_still_sending() {
    let bench = Bench::new();
    let node = bench.local("a", "--set metrics=127.0.0.1:0").await;
    let filler = "x".repeat(40_000);
    for (request, status) in [
        (
            format!("POST / HTTP/1.1\r\nHost: localhost\r\n\r\n{filler}"),
            405,
        ),
        (format!("GET / HTTP/1.1\r\nCookie: {filler}\r\n\r\n"), 431),
        (
            "GET / HTTP/1.1\r\nHost: evil.example\r\n\r\n".to_owned(),
            421,
        ),
    ] {
        let response = exchange(Ipv4Addr::LOCALHOST, listener(&node), &request).await;
        let expected = format!("HTTP/1.1 {status} ");
        assert!(response.starts_with(&expected), "{response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn default_listener_takes_the_next_free_port() {
    if !Namespaces::NETWORK_AND_PROCESSES.enter().await {
        return;
    }
    let bench = Bench::new();
    let off = bench.local("off", "--set metrics=off").await;
    assert_eq!(off.status().await.page, None);
    let first = bench.local("a", "").await;
    let page = first.status().await.page;
    assert_eq!(page.as_deref(), Some("http://127.0.0.1:4880/"));

    let take = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
    let _taken: Vec<_> = (4881..4888).map(take).collect();
    let last = bench.local("b", "--set gateway=kv=127.0.0.1:4888").await;
    assert_eq!(listener(&last).port(), 4889);
    get(listener(&last), "/", "").await;

    let without = bench.local("c", "").await;
    let (status, log) = (without.status().await, without.log());
    assert_eq!((status.page, status.verdict), (None, Verdict::Ok));
    assert_eq!(log.matches("without page and metrics").count(), 1, "{log}");
    assert!(!log.contains("WARN"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn network_listener_serves_metrics_to_allowed_addresses() {
    if !Namespaces::NETWORK_AND_PROCESSES.enter().await {
        return;
    }
    // With a block of addresses on loopback, a client can pose as another machine.
    let mut ip = Command::new("ip");
    let added = ip
        .args(["addr", "add", "192.0.2.1/24", "dev", "lo"])
        .status();
    assert!(added.await.unwrap().success());
    let bench = Bench::new();
    let configure = |rest| {
        let text = format!("metrics = \"0.0.0.0:9000\"\n{rest}");
        fs::write(bench.path("opus.toml"), text).unwrap();
    };
    configure("");
    let node = bench.local("a", "--config opus.toml").await;
    assert_eq!(node.status().await.page, None);
    let host = |n| Ipv4Addr::new(192, 0, 2, n);
    let from = async |n, path: &str| {
        let request = format!("GET {path} HTTP/1.1\r\nHost: node.example:9000\r\n\r\n");
        exchange(host(n), (host(1), 9000).into(), &request).await
    };
    assert!(from(1, "/metrics").await.contains("opus_healthy 1"));
    let refused = from(2, "/metrics").await;
    assert!(refused.starts_with("HTTP/1.1 403 "), "{refused}");
    assert!(refused.contains("192.0.2.2") && refused.contains("metrics_allow"));

    configure("metrics_allow = [\"192.0.2.2/31\"]");
    bench.json("--socket a/s reload").await;
    assert!(from(3, "/metrics").await.contains("opus_healthy 1"));
    assert!(from(3, "/").await.starts_with("HTTP/1.1 404 "));
    for n in [1, 4] {
        assert!(from(n, "/metrics").await.starts_with("HTTP/1.1 403 "));
    }
}
