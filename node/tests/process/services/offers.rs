//! Replicas that state a capacity and a URL.

use serde_json::Value;

use super::echo;
use crate::bench::{Bench, Running, eventually};

/// Closed, so that the offers need signatures. The bound makes delays on loopback irrelevant.
const SPEC: &str = "name = \"web\"\nkind = \"service\"\nversion = 1\n\
                    [sla]\nlatency_ms = 1000\n[access]\nserve = \"owner\"\n";

/// Shares a server at `node` as `https://HOST.example`.
async fn share(bench: &Bench, node: &str, host: &str, capacity: &str) -> Running {
    let line = format!(
        "--socket {node}/s share {} --name web --key owner.key --capacity {capacity} \
         --url https://{host}.example",
        echo().await
    );
    Running::start(bench, &line)
}

/// The `field` of the replicas of `hosts`, if `resolve` at `node` shows exactly those.
async fn resolve<const N: usize>(
    bench: &Bench,
    (node, flags): (&str, &str),
    hosts: [&str; N],
    field: &str,
) -> Option<[f64; N]> {
    let line = format!("--socket {node}/s resolve web {flags} --json");
    let shown: Value = serde_json::from_slice(&bench.run(&line).await.stdout).ok()?;
    let nodes = shown["nodes"].as_array().filter(|all| all.len() == N)?;
    let of = |host| {
        let url = format!("https://{host}.example");
        nodes.iter().find(|it| it["url"] == url)?[field].as_f64()
    };
    let values: Option<Vec<f64>> = hosts.into_iter().map(of).collect();
    values?.try_into().ok()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn capacity_url_and_client_address_direct_clients() {
    let bench = Bench::new();
    let a = bench.local("a", "").await;
    let bootstrap = a.address("tcp").await;
    let flags = |ip| format!("--listen /ip4/{ip}/tcp/0 --no-mdns --bootstrap {bootstrap}");
    let mut b = bench.node("b", &flags("127.1.0.1")).await;
    let _c = bench.node("c", &flags("127.2.0.1")).await;
    bench.sign("x", SPEC).await;
    for node in ["a", "b", "c"] {
        bench
            .json(&format!("--socket {node}/s app deploy x.app"))
            .await;
    }
    for (flag, rule) in [("--url example.org", "scheme"), ("--capacity 0", "from 1")] {
        bench
            .fails(&format!("--socket b/s share 80 {flag}"), 2, rule)
            .await;
    }

    // The first replica's node is the root.
    let _small = share(&bench, "b", "small", "10Mbit/s").await;
    eventually("the first replica is listed", async || {
        resolve(&bench, ("a", "--all"), ["small"], "capacity").await
    })
    .await;
    let _medium = share(&bench, "c", "medium", "20Mbit/s").await;
    let _large = share(&bench, "c", "large", "60000000").await;
    let hosts = ["small", "medium", "large"];
    eventually("the weights follow the capacities", async || {
        let [small, medium, large] = resolve(&bench, ("a", ""), hosts, "weight").await?;
        assert!((large / medium - 3.0).abs() < 0.01, "{medium} and {large}");
        (small < medium).then_some(())
    })
    .await;
    eventually(
        "a client in its network prefers the small one",
        async || {
            let client = ("a", "--client 127.1.0.77");
            let [small, _, large] = resolve(&bench, client, hosts, "weight").await?;
            (small > large).then_some(())
        },
    )
    .await;
    let text = bench.run("--socket a/s resolve web").await.stdout;
    assert!(String::from_utf8_lossy(&text).contains("https://large.example"));

    b.kill().await;
    eventually("the new root lists the others", async || {
        resolve(&bench, ("a", "--all"), ["medium", "large"], "capacity").await
    })
    .await;
    b.start().await;
    for node in ["a", "b"] {
        let capacities = eventually("all are listed again", async || {
            resolve(&bench, (node, "--all"), hosts, "capacity").await
        });
        assert_eq!(capacities.await.to_vec(), [1e7, 2e7, 6e7]);
    }
}
