//! Nodes form a hierarchy, report it, and detect crashes and departures.

use opus_ipc::message::{DicastShow, DicastView, KeyName};

use super::bench::{Bench, Node, ask, eventually};

/// Waits until `node` reports exactly this number of nodes.
async fn counts(node: &Node, nodes: f64) {
    let dir = node.dir.display();
    eventually(&format!("{nodes} nodes counted in {dir}"), async || {
        let count = node.status().await.nodes?;
        let sure = (count.lo, count.v, count.hi) == (nodes, nodes, nodes);
        sure.then_some(())
    })
    .await;
}

/// Waits until `node` lists all three members of its cluster, and checks each member's peer id.
/// Member values are approximate, so `value` only needs to be within their bounds.
async fn parts_are_the_members(node: &Node, of: &DicastView, value: f64) {
    let ask_parts = DicastView {
        parts: Some(true),
        ..of.clone()
    };
    let view = eventually("the values of all members", async || {
        let view = ask(&node.socket, &ask_parts).await.ok()?;
        (view.parts.as_ref()?.len() == 3).then_some(view)
    })
    .await;
    let tree = node.ask(&DicastShow {}).await;
    for part in view.parts.unwrap() {
        let member = tree
            .members
            .iter()
            .find(|it| u64::from(it.slot) == part.seat);
        assert_eq!(part.level, 0);
        assert_eq!(
            part.peer.as_deref(),
            member.map(|member| member.peer.as_str())
        );
        assert_eq!(part.answer.count, 1);
        let (lo, hi) = (part.answer.lo, part.answer.hi);
        assert!(
            (lo..=hi).contains(&value),
            "{value} is not within {lo} and {hi}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn node_count_follows_crashes_and_departures() {
    let bench = Bench::new();
    let [first, mut second, mut third] = bench.nodes(["a", "b", "c"], "").await;
    for node in [&first, &second, &third] {
        counts(node, 3.0).await;
    }
    let tree = third.ask(&DicastShow {}).await;
    assert_eq!(tree.members.len(), 3);
    let agents = tree.members.iter().filter(|member| member.role == "agent");
    assert_eq!(agents.count(), 1);
    let slots = DicastView {
        key: Some(KeyName::Name("slots.offered".to_owned())),
        ..DicastView::default()
    };
    let view = eventually("the offers of three sites", async || {
        let view = ask(&third.socket, &slots).await.ok()?;
        (view.answer.count == 3).then_some(view)
    })
    .await;
    let own = DicastView {
        scope: Some(opus_ipc::message::Scope::Own),
        ..slots.clone()
    };
    let own = third.ask(&own).await.answer;
    assert_eq!(view.answer.v.to_bits(), (own.v * 3.0).to_bits());
    parts_are_the_members(&third, &slots, own.v).await;
    third.kill().await;
    for node in [&first, &second] {
        counts(node, 2.0).await;
    }
    second.stop().await;
    counts(&first, 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dicast_shows_the_hierarchy_and_rejects_unknown_keys() {
    let bench = Bench::new();
    let node = bench.local("n", "").await;
    counts(&node, 1.0).await;
    let shown = bench.json("--socket n/s dicast").await;
    let peer = node.id().await;
    assert_eq!(shown["members"][0]["peer"], peer);
    assert_eq!(shown["members"][0]["role"], "agent");
    assert_eq!(shown["keys"][0]["name"], "nodes");
    assert_eq!(shown["keys"][0]["root"]["count"], 1);
    let text = bench.text("--socket n/s dicast").await;
    assert!(text.starts_with("nodes    1, as of "), "{text}");
    let one = bench
        .text("--socket n/s dicast nodes --scope cluster")
        .await;
    assert!(one.starts_with("nodes of its cluster: 1\n"), "{one}");
    let parts = bench.text("--socket n/s dicast nodes --parts").await;
    let row = parts.lines().last().unwrap();
    assert!(parts.starts_with("nodes of the network: 1\n"), "{parts}");
    assert!(
        row.starts_with("0      0      1 ") && row.ends_with(&peer),
        "{parts}"
    );
    let status = bench.text("--socket n/s status --all").await;
    assert!(status.contains("  nodes    1, as of "), "{status}");
    for (line, expected) in [
        ("dicast weather", "the built-in keys are nodes, "),
        ("dicast 62", "no key 62 in this tree"),
        (
            "dicast --level 5",
            "no cluster of level 5: the tree has 1 levels",
        ),
        ("call dicast.view {\"scope\":\"sideways\"}", "sideways"),
        (
            "call dicast.view {\"level\":2}",
            "a level goes with scope above only",
        ),
    ] {
        bench
            .fails(&format!("--socket n/s {line}"), 1, expected)
            .await;
    }
}
