//! Checks reliability against enumeration of all states, and against its bounds.

use proptest::prelude::*;

use super::*;
use crate::{
    network::{Link, in_time},
    rule::tests::figure_5,
    tests::flow,
};

/// Reliability by definition: searches for a timely path in every state of the links and groups.
/// Shares no code with the implementation.
fn by_definition(network: &Network, flow: Flow) -> f64 {
    let groups = network.groups().iter().map(|outage| 1.0 - outage);
    let up: Vec<f64> = network.links().iter().map(Link::up).chain(groups).collect();
    let links = network.links().len();
    let is_up = |state: usize, variable: usize| state >> variable & 1 == 1;
    let mut sum = 0.0;
    for state in 0..1_usize << up.len() {
        let chance: f64 = (0..up.len())
            .map(|variable| {
                if is_up(state, variable) {
                    up[variable]
                } else {
                    1.0 - up[variable]
                }
            })
            .product();
        let mut arrival = vec![f64::INFINITY; network.nodes()];
        arrival[flow.source] = 0.0;
        for _ in 0..network.nodes() {
            for (position, link) in network.links().iter().enumerate() {
                let with_groups = link.groups.iter().all(|group| is_up(state, links + group));
                if is_up(state, position) && with_groups {
                    arrival[link.to] = arrival[link.to].min(arrival[link.from] + link.delay_ms);
                }
            }
        }
        if in_time(arrival[flow.destination], flow.deadline_ms)
            && arrival[flow.destination].is_finite()
        {
            sum += chance;
        }
    }
    sum
}

#[test]
fn figure_5_is_exact_with_expected_bounds() {
    let estimate = reliability(&figure_5(false), flow(0, 4, 100.0), Sampling::default());
    assert_eq!(estimate.method, Method::Exact);
    assert!((estimate.reliability - 0.986_542_118_1).abs() < 1e-12);
    assert!((estimate.bounds.low - 0.931_491).abs() < 1e-12);
    assert!((estimate.bounds.high - 0.99).abs() < 1e-12);
}

/// Networks of at most 11 variables with whole delays, so that sums often meet the deadline; few
/// probabilities, so that certain, lost and equal links are common.
fn a_network() -> impl Strategy<Value = (Network, Flow)> {
    let chance = prop::sample::select(vec![0.0, 0.0, 0.1, 0.25, 0.5, 1.0]);
    (2..7_usize, 0..4_usize).prop_flat_map(move |(nodes, groups)| {
        let members = prop::collection::vec(0..groups.max(1), 0..3);
        let link = (
            0..nodes,
            1..nodes,
            0..6_u32,
            chance.clone(),
            chance.clone(),
            members,
        );
        let links = prop::collection::vec(link, 0..9);
        let outages = prop::collection::vec(chance.clone(), groups);
        (links, outages, 0..nodes, 0..nodes, 0..16_u32).prop_map(
            move |(links, outages, from, to, deadline)| {
                let link =
                    |(from, step, delay, loss, outage, members): (_, _, u32, _, _, Vec<_>)| Link {
                        loss,
                        outage,
                        groups: if outages.is_empty() { vec![] } else { members },
                        ..Link::new(from, (from + step) % nodes, f64::from(delay) * 0.1)
                    };
                let links = links.into_iter().map(link).collect();
                let network = Network::new(nodes, links, outages.clone()).unwrap();
                let deadline_ms = if deadline == 15 {
                    f64::INFINITY
                } else {
                    f64::from(deadline) * 0.1
                };
                (network, flow(from, to, deadline_ms))
            },
        )
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn matches_enumeration_of_all_states((network, flow) in a_network()) {
        let expected = by_definition(&network, flow);
        let estimate = reliability(&network, flow, Sampling::default());
        prop_assert_eq!(estimate.method, Method::Exact);
        prop_assert!((estimate.reliability - expected).abs() < 1e-12, "{estimate:?} {expected}");
        prop_assert!(estimate.bounds.low <= expected + 1e-12);
        prop_assert!(estimate.bounds.high >= expected - 1e-12);
    }
}

/// A square grid with links to the right, down and diagonally; slower links are more reliable. Each
/// group has up to three non-adjacent links.
fn grid(side: usize, groups: usize, loss: f64) -> Network {
    let mut links = Vec::new();
    for at in 0..side * side {
        let (row, column) = (at / side, at % side);
        for (down, right) in [(0, 1), (1, 0), (1, 1)] {
            if row + down < side && column + right < side {
                let number = links.len();
                links.push(Link {
                    loss: loss / (1 + number % 3) as f64,
                    groups: if number % 4 == 0 && groups > 0 {
                        vec![number / 4 % groups]
                    } else {
                        vec![]
                    },
                    ..Link::new(at, at + down * side + right, (1 + number % 3) as f64)
                });
            }
        }
    }
    Network::new(side * side, links, vec![loss / 10.0; groups]).unwrap()
}

fn reduced(network: &Network, flow: Flow) -> Reduced {
    let mut reduced = Reduced::new(network, 0..network.links().len(), flow);
    reduced.reduce();
    reduced
}

#[test]
fn stratification_matches_enumeration() {
    for (side, deadline_ms, groups) in [(3, f64::INFINITY, 2), (4, 8.0, 2), (4, 9.0, 0)] {
        let network = grid(side, groups, 0.2);
        let reduced = reduced(&network, flow(0, side * side - 1, deadline_ms));
        let variables = reduced.variables().len();
        assert!((13..=23).contains(&variables), "{variables}");
        let all = Scenarios::new(&reduced).enumerate();
        let strata = Strata::new(&reduced, REST_MAX, usize::MAX);
        assert!(strata.rest() <= 1.1 * REST_MAX);
        assert!((strata.on_time - all).abs() < 2.0 * REST_MAX);
    }
}

/// Stratification stops early, which leaves much to sample. An interval misses once in 1e9 runs.
#[test]
fn sampled_interval_contains_the_true_value() {
    let bounds = Bounds {
        low: 0.0,
        high: 1.0,
    };
    for (loss, deadline_ms, groups) in [(0.5, 9.0, 0), (0.1, 8.0, 2), (0.02, 8.0, 3)] {
        let reduced = reduced(&grid(4, groups, loss), flow(0, 15, deadline_ms));
        let mut worlds = Scenarios::new(&reduced);
        let truth = worlds.enumerate();
        for (seed, labels_max) in (0..).zip((0..1_000).step_by(50)) {
            let sampling = Sampling {
                seed,
                confidence: 1.0 - 1e-9,
                width_max: 1.0,
                ..Sampling::default()
            };
            let strata = Strata::new(&reduced, 0.0, labels_max);
            let estimate = drawn(&mut worlds, &strata, bounds, sampling);
            assert!(
                estimate.low <= truth && truth <= estimate.high,
                "{estimate:?} {truth}"
            );
            assert!(estimate.high - estimate.low < 0.03 * strata.rest());
        }
    }
}

#[test]
fn estimates_rare_misses_within_one_percent() {
    let network = grid(7, 4, 0.01);
    let sampling = Sampling::default();
    let estimate = reliability(&network, flow(0, 48, 18.0), sampling);
    let miss = 1.0 - estimate.reliability;
    assert!(estimate.high - estimate.low < miss / 100.0, "{estimate:?}");
    assert!(estimate.low <= estimate.reliability && estimate.reliability <= estimate.high);
    assert_eq!(reliability(&network, flow(0, 48, 18.0), sampling), estimate);
}
