//! Tuning the knob of a running application, and overlay statistics in the command line, the IPC
//! API and the metrics.

use std::net::{Ipv4Addr, SocketAddr};

use opus_ipc::message::{As, OverlayShow, OverlayView};

use super::{
    bench::{Bench, Node, ask, assert_has, eventually, free_address},
    page::{assert_valid, exchange},
};

/// Waits until the overlay's view at `node` satisfies `expected`.
async fn shows(node: &Node, what: &str, expected: impl Fn(&OverlayView) -> bool) -> OverlayView {
    let show = OverlayShow {
        app: "film".to_owned(),
    };
    eventually(&format!("{what} in {}", node.dir.display()), async || {
        let view = ask(&node.socket, &show).await.ok()?;
        expected(&view).then_some(view)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_tunes_a_running_application() {
    let bench = Bench::new();
    let [a, b] = bench.nodes(["a", "b"], "").await;
    bench.deploy_film("a").await;
    let _source = a.attach("film", As::Source).await;
    let _sink = b.attach("film", As::Sink).await;

    let whole = |view: &OverlayView| view.line.sums.covered == 2;
    let at_root = shows(&a, "the whole", whole).await;
    assert!(at_root.line.sums.whole);
    assert_eq!(at_root.place.children.len(), 1);
    let below = shows(&b, "a parent", |view| view.place.path.len() == 1).await;
    assert!(!below.line.sums.whole);
    assert_eq!(below.place.path, [a.id().await]);

    // Tune at the non-root node: the spec reaches the root, whose heartbeats spread the knob.
    let tune = "--socket b/s app tune film --alpha 1.1 --key owner.key";
    let update = bench.json(tune).await;
    assert_eq!(update["version"], 2, "{update}");
    for node in [&a, &b] {
        let reached = |view: &OverlayView| (view.line.knob - 1.1).abs() < 1e-9;
        let view = shows(node, "the new knob", reached).await;
        assert!(view.line.epoch > at_root.line.epoch);
    }
    bench.fails(tune, 1, "is already 1.1").await;
    refuses(&bench).await;

    let listed = bench.json("--socket a/s overlays").await;
    assert_eq!(listed[0]["knob"], 1.1, "{listed}");
    let text = bench.text("--socket b/s overlays film").await;
    assert!(text.contains("of the branch: 1 members"), "{text}");
}

async fn refuses(bench: &Bench) {
    bench.json("id new --out other.key").await;
    for (line, exit, words) in [
        (
            "film --alpha 2 --key other.key",
            4,
            "is not owned by the key",
        ),
        ("none --alpha 2 --key owner.key", 1, "none is not known"),
        ("film --alpha 0.5 --key owner.key", 2, "from 1 to 16"),
        ("film --k 2 --key owner.key", 2, "its knob is --alpha"),
    ] {
        bench
            .fails(&format!("--socket a/s app tune {line}"), exit, words)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_empty_overlay_list() {
    let bench = Bench::new();
    let _node = bench.local("n", "").await;
    bench.deploy_film("n").await;
    let text = bench.text("--socket n/s overlays").await;
    assert_eq!(text, "this node is not a member of any overlay\n");
    bench
        .fails("--socket n/s overlays film", 1, "not a member")
        .await;
}

/// The response to `GET /metrics` at `at`, with the Host header `host`.
async fn scrape(at: SocketAddr, host: &str) -> String {
    let request = format!("GET /metrics HTTP/1.1\r\nHost: {host}\r\n\r\n");
    exchange(Ipv4Addr::LOCALHOST, at, &request).await
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_include_overlays_and_refuse_foreign_hosts() {
    checked_overlay_metrics().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs promtool"]
async fn promtool_accepts_metrics_of_overlays() {
    assert_valid(&checked_overlay_metrics().await).await;
}

async fn checked_overlay_metrics() -> String {
    let at = free_address();
    let bench = Bench::new();
    let node = bench.local("n", &format!("--set metrics={at}")).await;
    bench.deploy_film("n").await;
    let _source = node.attach("film", As::Source).await;
    shows(&node, "the root alone", |view| view.line.sums.covered == 1).await;
    let answer = scrape(at, &format!("localhost:{}", at.port())).await;
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    assert_has(&answer, "opus_overlay_members{app=\"film.");
    assert!(answer.ends_with("# EOF\n"), "{answer}");
    let misled = scrape(at, "evil.example").await;
    assert!(misled.starts_with("HTTP/1.1 421 "), "{misled}");
    answer.split_once("\r\n\r\n").unwrap().1.to_owned()
}
