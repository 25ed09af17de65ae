//! Reliability, cost and revision of plans on example and random networks.

use rand::{Rng, RngExt, SeedableRng, rngs::ChaCha12Rng};

use super::*;
use crate::{
    Network,
    network::Link,
    rule::{Prediction, predict},
    tests::{flow, goal, lossy},
};

/// S to J by A or B, J to D, 10 ms each, and back; .97 a link before J, .99 after it.
fn figure_5() -> Network {
    let ends = [(0, 1), (0, 2), (1, 3), (2, 3), (3, 4)];
    let both = ends.iter().flat_map(|&(from, to)| [(from, to), (to, from)]);
    let links = both.map(|(from, to)| Link {
        loss: if from.max(to) == 4 { 0.01 } else { 0.03 },
        ..Link::new(from, to, 10.0)
    });
    Network::new(5, links.collect(), vec![]).unwrap()
}

fn planned(network: &Network, deadline_ms: f64, goal: Goal) -> (Plan, Prediction) {
    let reach = Reach::new(network, flow(0, network.nodes() - 1, deadline_ms));
    let plan = plan(&reach, goal);
    let prediction = predict(&reach, &plan, 0);
    (plan, prediction)
}

fn hot(plan: &Plan) -> Vec<usize> {
    plan.hot.iter().map(|hot| hot.link).collect()
}

#[test]
fn figure_5_floods_or_resends_depending_on_deadline() {
    let (tight, prediction) = planned(&figure_5(), 35.0, goal(0.98, true));
    let mut links = hot(&tight);
    links.sort_unstable();
    assert_eq!(links, [0, 2, 4, 6, 8]);
    assert!(
        (prediction.reliability - 0.986_542).abs() < 1e-6,
        "{prediction:?}"
    );
    let (slack, prediction) = planned(&figure_5(), 100.0, goal(0.98, true));
    assert_eq!(slack.hot.len(), 3);
    assert!(
        prediction.reliability >= 0.98 && prediction.sends < 3.2,
        "{prediction:?}"
    );
    let (calm, prediction) = planned(&figure_5(), 100.0, goal(0.98, false));
    assert_eq!((calm.hot.len(), calm.standby.len()), (5, 0));
    assert!(prediction.reliability >= 0.98);
}

#[test]
fn without_a_path_in_time_the_plan_is_empty() {
    let (late, prediction) = planned(&figure_5(), 29.0, goal(0.5, true));
    assert_eq!((late, prediction.reliability), (Plan::default(), 0.0));
    let alone = Network::new(1, vec![], vec![]).unwrap();
    let (home, prediction) = planned(&alone, 0.0, goal(1.0, true));
    assert_eq!((home, prediction.reliability), (Plan::default(), 1.0));
}

#[test]
fn second_path_avoids_shared_risk() {
    // Three paths of two links. The second is cheaper than the third, but shares a risk with the
    // first.
    let mut links = Vec::new();
    for (way, groups) in [vec![0], vec![0], vec![1]].into_iter().enumerate() {
        for (from, to) in [(0, way + 1), (way + 1, 4)] {
            links.push(Link {
                loss: 0.001 * way as f64,
                groups: groups.clone(),
                ..Link::new(from, to, 10.0)
            });
        }
    }
    let network = Network::new(5, links, vec![0.01, 0.01]).unwrap();
    let (plan, prediction) = planned(&network, 25.0, goal(0.999, false));
    assert!(prediction.reliability >= 0.999, "{prediction:?}");
    let mut links = hot(&plan);
    links.sort_unstable();
    assert_eq!(links, [0, 1, 4, 5]);
}

#[test]
fn unattainable_target_gets_nearly_maximum_reliability() {
    let (_, prediction) = planned(&figure_5(), 35.0, goal(0.999, true));
    assert!(
        (prediction.reliability - 0.986_542).abs() < 1e-6,
        "{prediction:?}"
    );
    let (_, sure) = planned(&figure_5(), 35.0, goal(1.0, false));
    assert!((sure.reliability - 0.986_542).abs() < 1e-6, "{sure:?}");
}

/// Six nodes, most pairs near each other linked one way, some links with a shared risk.
fn any_network(rng: &mut impl Rng) -> Network {
    let mut links = Vec::new();
    for from in 0..6 {
        for to in from + 1..(from + 4).min(6) {
            if rng.random_bool(0.85) {
                links.push(Link {
                    loss: rng.random_range(0.001..0.04),
                    groups: (0..3).filter(|_| rng.random_bool(0.2)).collect(),
                    ..Link::new(from, to, rng.random_range(5.0..20.0))
                });
            }
        }
    }
    Network::new(6, links, vec![0.002, 0.004, 0.001]).unwrap()
}

#[test]
fn cost_is_near_the_brute_force_optimum() {
    let mut rng = ChaCha12Rng::seed_from_u64(3);
    let (mut cost, mut least, mut met) = (0.0, 0.0, 0);
    for _ in 0..8 {
        let network = any_network(&mut rng);
        let target = 0.98;
        let (_, prediction) = planned(&network, 45.0, goal(target, false));
        let reach = Reach::new(&network, flow(0, 5, 45.0));
        let count = network.links().len();
        let sets = (0..1_usize << count).map(|set| {
            predict(
                &reach,
                &Plan::eager((0..count).filter(|&link| set >> link & 1 == 1)),
                0,
            )
        });
        // Plans keep a tenth of the allowed misses as a margin.
        let enough = sets.filter(|set| set.reliability >= 1.0 - 0.9 * (1.0 - target));
        let best = enough.map(|set| set.cost).fold(f64::INFINITY, f64::min);
        if best.is_finite() {
            assert!(prediction.reliability >= target, "{prediction:?}");
            met += 1;
            cost += prediction.cost;
            least += best;
        }
    }
    assert!(met >= 4, "{met}");
    assert!(cost < 1.05 * least, "{cost} is far above {least}");
}

#[test]
fn a_revised_plan_is_as_good_as_a_new_one() {
    let mut rng = ChaCha12Rng::seed_from_u64(4);
    for round in 0..20 {
        let network = any_network(&mut rng);
        let goal = goal(0.99, round % 2 == 0);
        let (old, _) = planned(&network, 60.0, goal);
        let mut links = network.links().to_vec();
        links[hot(&old)[0]].loss = 0.2;
        let worse = Network::new(6, links, network.groups().to_vec()).unwrap();
        let (_, new) = planned(&worse, 60.0, goal);
        let reach = Reach::new(&worse, flow(0, 5, 60.0));
        let revised = predict(&reach, &revise(&reach, goal, &old), 0);
        let is_met = new.reliability >= goal.target;
        assert_eq!(
            revised.reliability >= goal.target,
            is_met,
            "{revised:?} {new:?}"
        );
        assert!(
            !is_met || revised.cost < 1.3 * new.cost,
            "{revised:?} {new:?}"
        );
    }
}

/// `ways` parallel two-hop paths from node 0 to the last node. Every link has the given `loss`.
fn parallel_paths(ways: usize, loss: f64) -> Network {
    let links = (1..=ways)
        .flat_map(|way| [(0, way), (way, ways + 1)].map(|(from, to)| lossy(from, to, loss)));
    Network::new(ways + 2, links.collect(), vec![]).unwrap()
}

#[test]
#[ignore = "slow"]
fn many_bad_paths_are_as_good_as_few_good_ones() {
    for (ways, loss, target, needed) in [(16, 0.3, 0.999, 11), (16, 0.5, 0.98, 14)] {
        let network = parallel_paths(ways, loss);
        let (plan, prediction) = planned(&network, 20.0, goal(target, false));
        assert!(prediction.reliability >= target, "{prediction:?}");
        assert_eq!(plan.hot.len(), 2 * needed);
    }
}

#[test]
fn avoids_very_lossy_standby_link() {
    for loss in [0.8, 1.0] {
        let mut links = figure_5().links().to_vec();
        links[0].loss = loss;
        let network = Network::new(5, links, vec![]).unwrap();
        let (plan, prediction) = planned(&network, 100.0, goal(0.98, true));
        assert_eq!(hot(&plan), [2, 6, 8]);
        assert!(
            prediction.reliability >= 0.98 && prediction.sends < 3.2,
            "{prediction:?}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn plans_a_long_chain_in_subcubic_time() {
    let links = (0..2_000).map(|node| Link {
        loss: 1e-4,
        ..Link::new(node, node + 1, 1.0)
    });
    let network = Network::new(2_001, links.collect(), vec![]).unwrap();
    let flow = flow(0, 2_000, f64::INFINITY);
    let plan = plan(&Reach::new(&network, flow), goal(0.999, true));
    assert_eq!((plan.hot.len(), plan.standby.len()), (2_000, 2_000));
}
