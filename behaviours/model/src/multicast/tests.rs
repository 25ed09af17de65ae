//! Checks multicast plans against a simulation of single frames.

use rand::{Rng, RngExt, SeedableRng, rngs::ChaCha12Rng};

use super::*;
use crate::{
    network::Link,
    rule::tests::frames,
    tests::{flow, flow_to, goal},
};

/// Nodes in a square of 60 ms, each linked there and back to near ones; pairs share `groups` risks.
fn any_network(nodes: usize, pairs: usize, groups: usize, rng: &mut impl Rng) -> Network {
    let at: Vec<(f64, f64)> = (0..nodes)
        .map(|_| (rng.random_range(0.0..60.0), rng.random_range(0.0..60.0)))
        .collect();
    let between = |&(u, v): &(usize, usize)| {
        let (x, y) = (at[u].0 - at[v].0, at[u].1 - at[v].1);
        (x * x + y * y).sqrt()
    };
    let all = (0..nodes).flat_map(|v| (0..v).map(move |u| (u, v)));
    let mut all: Vec<(usize, usize)> = all.collect();
    all.sort_by(|a, b| between(a).total_cmp(&between(b)));
    // Link each node to at least its nearest earlier node.
    let mut near: Vec<(usize, usize)> = (1..nodes)
        .map(|v| {
            *all.iter()
                .find(|pair| pair.1 == v)
                .expect("node 0 precedes every other node")
        })
        .collect();
    for pair in all {
        if near.len() < pairs && !near.contains(&pair) {
            near.push(pair);
        }
    }
    let mut links = Vec::new();
    for (u, v) in near {
        let loss = rng.random_range(0.0..0.01);
        let group = rng.random_range(0..groups);
        for (from, to) in [(u, v), (v, u)] {
            links.push(Link {
                loss,
                groups: vec![group],
                ..Link::new(from, to, between(&(u, v)) + 1.0)
            });
        }
    }
    Network::new(nodes, links, vec![2e-3; groups]).unwrap()
}

/// `factor` times the minimum delay to the farthest sink.
fn deadline_ms(network: &Network, sinks: &[usize], factor: f64) -> f64 {
    let least_ms = sinks
        .iter()
        .map(|&sink| Reach::new(network, flow(0, sink, 0.0)).remaining_ms[0]);
    factor * least_ms.fold(0.0, f64::max)
}

#[test]
#[ignore = "slow"]
fn simulated_delivery_matches_forecast_for_each_sink() {
    const FRAMES: u32 = 20_000;
    let mut rng = ChaCha12Rng::seed_from_u64(1);
    let mut met = 0;
    for round in 0..8 {
        let network = any_network(12, 26, 14, &mut rng);
        let sinks = [3, 4, 5, 7, 8, 11];
        let deadline_ms = deadline_ms(&network, &sinks, [1.7, 3.0][round % 2]);
        let flow = flow_to(&sinks, deadline_ms);
        let goal = goal(0.99, round % 4 < 2);
        let many = plan_many(&network, &flow, goal, &[]);
        let reach = flow.reach(&network, &many.plan);
        let sent = frames::send_to(&reach, &sinks, &many.plan, FRAMES, &mut rng);
        for (forecast, share) in many.sinks.iter().zip(sent.each) {
            // Five standard deviations, plus the undecided part of the evaluation.
            let miss = 1.0 - forecast.predicted;
            let off = 5.0 * (miss.max(1e-4) / f64::from(FRAMES)).sqrt() + 1e-3;
            assert!(
                (share - forecast.predicted).abs() < off,
                "{share} is not {forecast:?}"
            );
            assert_eq!(forecast.feasible, forecast.predicted >= goal.target);
            met += usize::from(forecast.feasible);
            assert!(
                forecast.feasible || forecast.attainable < goal.target + 1e-3,
                "{forecast:?}"
            );
        }
    }
    assert!(met >= 30, "{met} of 48 sinks can be served");
}

/// A random network of 20 nodes in which all but the source are sinks, with a generous deadline.
fn all_of_20(seed: u64) -> (Network, Vec<usize>, f64) {
    let mut rng = ChaCha12Rng::seed_from_u64(seed);
    let network = any_network(20, 46, 20, &mut rng);
    let sinks: Vec<usize> = (1..20).collect();
    let deadline_ms = deadline_ms(&network, &sinks, 3.0);
    (network, sinks, deadline_ms)
}

#[test]
#[ignore = "slow"]
fn a_plan_sends_no_more_than_two_disjoint_trees() {
    let mut rng = ChaCha12Rng::seed_from_u64(2);
    let mut compared = 0;
    for round in 0..12 {
        let (network, sinks, deadline_ms) = all_of_20(round / 2);
        let flow = flow_to(&sinks, deadline_ms);
        let goal = goal(0.99, round % 2 == 0);
        let many = plan_many(&network, &flow, goal, &[]);
        let can = |sink: &&SinkForecast| sink.attainable >= 0.9905;
        let able = many.sinks.iter().filter(can);
        assert!(able.clone().all(|sink| sink.feasible), "{many:?}");
        if able.count() < sinks.len() {
            // There are no two such trees.
            continue;
        }
        compared += 1;
        let reach = flow.reach(&network, &many.plan);
        let sent = frames::send_to(&reach, &sinks, &many.plan, 500, &mut rng);
        // A tree has as many links as sinks. A lost frame or acknowledgement takes a second send.
        assert!(sent.sends <= 2.0 * 19.0 * 1.02, "{sent:?}");
    }
    assert!(compared >= 4, "{compared}");
}

#[test]
fn revision_keeps_valid_plan_and_repairs_broken_plan() {
    let (network, sinks, deadline_ms) = all_of_20(3);
    let flow = flow_to(&sinks, deadline_ms);
    let goal = goal(0.99, true);
    let old = plan_many(&network, &flow, goal, &[]);
    assert_eq!(revise_many(&network, &flow, goal, &old.plan), old);
    let mut links = network.links().to_vec();
    links[old.plan.hot[0].link].outage = 1.0;
    let worse = Network::new(20, links, network.groups().to_vec()).unwrap();
    let new = revise_many(&worse, &flow, goal, &old.plan);
    for sink in &new.sinks {
        assert!(sink.feasible || sink.attainable < goal.target, "{sink:?}");
    }
    assert_ne!(new.plan, old.plan);
}

#[test]
fn keeps_given_tree_unless_another_is_better() {
    // A ring without faults: either way round serves all.
    let ends = (0..6).flat_map(|node| [(node, (node + 1) % 6), ((node + 1) % 6, node)]);
    let links = ends.map(|(from, to)| Link::new(from, to, 10.0)).collect();
    let network = Network::new(6, links, vec![]).unwrap();
    let flow = flow_to(&[0, 1, 2, 3, 4, 5], 100.0);
    let goal = goal(0.999, false);
    let round = [0, 2, 4, 6, 8];
    let many = plan_many(&network, &flow, goal, &round);
    assert_eq!(many.plan, Plan::eager(round));
    let half = plan_many(&network, &flow, goal, &round[..2]);
    assert_eq!(half.plan.hot.len(), 5);
    assert!(half.sinks.iter().all(|sink| sink.feasible));
    // Every node is a sink, so its remaining delay is 0.
    assert_eq!(flow.reach(&network, &many.plan).remaining_ms, [0.0; 6]);
}

#[test]
fn respects_the_neighbour_limit() {
    // 40 sinks next to the source, each also linked to the next sink.
    let mut links: Vec<Link> = (1..=40).map(|sink| Link::new(0, sink, 5.0)).collect();
    links.extend((1..40).map(|sink| Link::new(sink, sink + 1, 5.0)));
    let network = Network::new(41, links, vec![]).unwrap();
    let sinks: Vec<usize> = (1..=40).collect();
    let flow = flow_to(&sinks, 300.0);
    let goal = goal(0.9, true);
    let star: Vec<usize> = (0..40).collect();
    for tree in [&star[..], &[]] {
        let many = plan_many(&network, &flow, goal, tree);
        let first = many.plan.hot.iter().filter(|hot| hot.link < 40).count();
        assert!(first <= NEIGHBOURS_MAX, "{first}");
        assert!(many.sinks.iter().all(|sink| sink.feasible));
    }
}

#[test]
fn unreachable_sinks_do_not_affect_others() {
    let links = vec![Link::new(0, 1, 10.0), Link::new(1, 2, 50.0)];
    let network = Network::new(4, links, vec![]).unwrap();
    let goal = goal(0.9, true);
    let of = |sinks: &[usize]| {
        let flow = flow_to(sinks, 20.0);
        let many = plan_many(&network, &flow, goal, &[1, 0]);
        let predicted = many.sinks.iter().map(|sink| sink.predicted);
        (many.plan.hot.len(), predicted.collect::<Vec<_>>())
    };
    assert_eq!(of(&[3, 1, 2]), (1, vec![0.0, 1.0, 0.0]));
    assert_eq!(of(&[2]), (0, vec![0.0]));
    assert_eq!(of(&[]), (0, vec![]));
}
