//! Link prices set at run time take effect immediately, and last until the node restarts.

use opus_ipc::message::{As, OverlayList};

use super::bench::{Bench, Node, ask, eventually};

/// Higher than the cost of any loopback path.
const EXPENSIVE_MS: f64 = 5_000.0;

/// Waits until the cost of the tree's only edge, as the root reports it, satisfies `expected`.
async fn costs(root: &Node, what: &str, expected: impl Fn(f64) -> bool) {
    eventually(&format!("the edge costs {what}"), async || {
        let lines = ask(&root.socket, &OverlayList {}).await.ok()?;
        let sums = &lines.first()?.sums;
        (sums.covered == 2 && expected(sums.cost)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn live_price_applies_until_restart() {
    let bench = Bench::new();
    let a = bench.local("a", "").await;
    let mut b = bench
        .join("b", &a, "--set overlay.link_price_ms=1000")
        .await;
    bench.deploy_film("a").await;
    let _source = a.attach("film", As::Source).await;
    let _sink = b.attach("film", As::Sink).await;
    costs(&a, "the configured price", |ms| {
        (1_000.0..EXPENSIVE_MS).contains(&ms)
    })
    .await;

    let set = bench
        .json("--socket b/s prices set --link-price 5000")
        .await;
    assert_eq!(
        (&set["now"]["link_price_ms"], &set["start"]["link_price_ms"]),
        (&5000.0.into(), &1000.0.into())
    );
    costs(&a, "the new price", |ms| ms >= EXPENSIVE_MS).await;

    // A price for a specific peer overrides all others.
    let peer = b.id().await;
    let set = format!("--socket a/s prices set --link {peer}=7.5");
    bench.json(&set).await;
    costs(&a, "the price for the peer", |ms| (ms - 7.5).abs() < 1e-9).await;
    bench.json("--socket a/s prices reset").await;
    costs(&a, "the new price again", |ms| ms >= EXPENSIVE_MS).await;

    let shown = bench.text("--socket b/s prices").await;
    assert!(shown.contains("5000  (1000 at the start)"), "{shown}");
    assert!(shown.contains("until the node stops"), "{shown}");
    b.kill().await;
    b.start().await;
    let again = bench.json("--socket b/s prices").await;
    assert_eq!(again["now"]["link_price_ms"], 1000.0);
    assert_eq!(again["now"], again["start"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_price_changes_nothing() {
    let bench = Bench::new();
    let _node = bench.local("n", "").await;
    let before = bench.json("--socket n/s prices").await;
    for (line, exit, message) in [
        ("--link-price -1", 1, "must be a number from 0 to 10000"),
        ("--inside 11 --link-price 5", 1, "from 0.001 to 10"),
        ("--link bob=4", 1, "link to \"bob\": no peer id"),
        ("--link bob", 2, "must be PEER=MS"),
    ] {
        bench
            .fails(&format!("--socket n/s prices set {line}"), exit, message)
            .await;
    }
    assert_eq!(bench.json("--socket n/s prices").await, before);
}
