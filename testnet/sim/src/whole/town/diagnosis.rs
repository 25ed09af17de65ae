//! Descriptions of the nodes that have missed a phase.

use std::{cmp::Reverse, collections::BTreeMap};

use opus_chaos::StreamPlan;

use crate::{driver::node_of, hierarchy::Hierarchy, whole::network::WholeNetwork};

/// Maximum lines of a list. Overflow: the later ones are omitted.
const LINES_MAX: usize = 10;

/// Describes the hierarchy, the most frequent counts, and the nodes with the lowest wrong ones.
pub(super) fn of_counts(network: &WholeNetwork<'_>) -> String {
    let driver = &network.driver;
    let nodes = driver.len();
    let hierarchy = Hierarchy::of(driver);
    let mut lines = vec![format!(
        "not all nodes count {nodes}: {} roots, {:?}",
        hierarchy.roots,
        hierarchy.census(driver)
    )];

    let counts = (0..nodes).map(|node| format!("count {}", network.count_at(node)));
    lines.extend(histogram(counts));

    let mut wrong: Vec<usize> = (0..nodes).collect();
    wrong.retain(|&node| network.count_at(node) != nodes);
    wrong.sort_by_key(|&node| network.count_at(node));
    lines.extend(
        wrong
            .iter()
            .take(LINES_MAX)
            .map(|&node| describe(network, node)),
    );
    lines.join("\n")
}

/// Describes the most frequent states of `receivers`, the first of them, the source and the first
/// public nodes.
pub(super) fn of_feed(
    network: &WholeNetwork<'_>,
    feed: &StreamPlan,
    receivers: &[usize],
) -> String {
    let driver = &network.driver;
    let overlay = network.overlay(feed.app);
    let site = |node| driver.host(node).expect("a town has no faults").site();
    let state = |node| {
        let site = site(node);
        if site.spec(overlay).is_none() {
            return "no spec".to_owned();
        }
        format!(
            "{:?}, obstacle {:?}",
            site.state(overlay),
            site.obstacle(overlay)
        )
    };
    let position = |node| {
        let (parent, children) = site(node).edges(overlay).unwrap_or_default();
        format!(
            "{}, {}, parent {:?}, {} children",
            describe(network, node),
            state(node),
            parent.map(node_of),
            children.len()
        )
    };

    let group = |&node: &usize| format!("router {:?}, {}", driver.router_of(node), state(node));
    let mut lines = histogram(receivers.iter().map(group));
    lines.extend(receivers.iter().copied().take(LINES_MAX).map(position));

    lines.push("the source and the public nodes:".to_owned());
    let public = (0..driver.len()).filter(|&node| !driver.is_hidden(node));
    let feeders = feed.senders.iter().copied().chain(public);
    lines.extend(feeders.take(LINES_MAX).map(position));
    lines.join("\n")
}

/// One line for each of the most frequent labels.
fn histogram(labels: impl Iterator<Item = String>) -> Vec<String> {
    let mut frequencies = BTreeMap::<String, usize>::new();
    for label in labels {
        *frequencies.entry(label).or_default() += 1;
    }

    let mut rows = Vec::from_iter(frequencies);
    rows.sort_by_key(|&(_, nodes)| Reverse(nodes));
    let rows = rows.iter().take(LINES_MAX);
    rows.map(|(label, nodes)| format!("  {nodes} nodes: {label}"))
        .collect()
}

fn describe(network: &WholeNetwork<'_>, node: usize) -> String {
    let driver = &network.driver;
    let leaf = driver.host(node).and_then(|host| host.dicast().leaf());
    format!(
        "  node {node}: router {:?}, relays {:?}, {} connections, count {}, cluster {:?}",
        driver.router_of(node),
        driver.relays_of(node).collect::<Vec<_>>(),
        driver.peers_of(node).count(),
        network.count_at(node),
        leaf.map(|(view, _)| view.cluster),
    )
}
