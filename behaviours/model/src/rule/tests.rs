//! Checks predictions against a simulation of single frames.

pub(crate) mod frames;

use rand::{Rng, RngExt, SeedableRng, rngs::ChaCha12Rng};

use super::*;
use crate::{
    flow::{Hot, Mode, Standby},
    network::{Link, Network},
    reliability::{Sampling, reliability_over},
    tests::{flow, lossy},
};

/// Opus figure 5. S to J by A or B, J to D: .97 a link before J, .99 after it; 10 ms each.
pub(crate) fn figure_5(acks: bool) -> Network {
    let ends = [(0, 1), (0, 2), (1, 3), (2, 3), (3, 4)];
    let mut links = ends.map(|(from, to)| lossy(from, to, 0.03)).to_vec();
    links[4].loss = 0.01;
    if acks {
        let back = |&(from, to): &(usize, usize)| Link::new(to, from, 10.0);
        links.extend(ends.iter().map(back));
    }
    Network::new(5, links, vec![]).unwrap()
}

fn reach(network: &Network, deadline_ms: f64) -> Reach<'_> {
    Reach::new(network, flow(0, 4, deadline_ms))
}

fn assert_near(value: f64, expected: f64) {
    assert!((value - expected).abs() < 6e-6, "{value} is not {expected}");
}

#[test]
fn figure_5_comes_out_row_by_row() {
    let network = figure_5(true);
    let reach = reach(&network, 100.0);
    let single = predict(&reach, &Plan::eager([0, 2, 4]), 1);
    assert_near(single.reliability, 0.93149);
    assert_near(single.sends, 2.9109);
    let one = predict(&reach, &Plan::eager(0..5), 1);
    assert_near(one.reliability, 0.986_542);
    assert_near(one.sends, 4.936_507);
    assert_eq!(one.method, Method::Exact);
    let mut resend = Plan::eager(0..5);
    resend.standby = vec![Standby {
        node: 3,
        links: vec![],
    }];
    let resend = predict(&reach, &resend, 1);
    assert_near(resend.reliability, 0.996_407);
    assert_near(resend.sends - 3.94, 0.996_507 * 1.01);
}

#[test]
fn trivial_empty_and_late_flows_send_nothing() {
    let network = figure_5(true);
    let flow = flow(4, 4, 0.0);
    let at_home = predict(&Reach::new(&network, flow), &Plan::eager(0..5), 1);
    assert_eq!((at_home.reliability, at_home.sends), (1.0, 0.0));
    let nothing = predict(&reach(&network, 100.0), &Plan::default(), 1);
    assert_eq!(
        (nothing.reliability, nothing.high, nothing.sends),
        (0.0, 0.0, 0.0)
    );
    let late = predict(&reach(&network, 29.9), &Plan::eager(0..5), 1);
    assert_eq!((late.reliability, late.sends), (0.0, 0.0));
}

/// Five nodes; outages, losses and shared risks of 5 to 40 %; most links have one that leads back.
fn any_network(rng: &mut impl Rng) -> Network {
    let mut links = Vec::new();
    for from in 0..5 {
        for to in (0..5).filter(|&to| to != from) {
            for _ in 0..[0, 1, 1, 2][rng.random_range(0..4)] {
                links.push(Link {
                    loss: rng.random_range(0.05..0.4),
                    outage: f64::from(rng.random_range(0..2)) * rng.random_range(0.0..0.3),
                    groups: (0..3).filter(|_| rng.random_bool(0.2)).collect(),
                    ..Link::new(from, to, rng.random_range(5.0..20.0))
                });
            }
        }
    }
    Network::new(5, links, vec![0.1, 0.2, 0.05]).unwrap()
}

/// Some links hot, some nodes with standby links, in any order.
fn any_plan(network: &Network, rng: &mut impl Rng) -> Plan {
    let mut order: Vec<usize> = (0..network.links().len()).collect();
    for last in (1..order.len()).rev() {
        order.swap(last, rng.random_range(0..=last));
    }
    let (mut hot, mut standby) = (Vec::new(), Vec::new());
    for &link in &order {
        if rng.random_bool(0.4) {
            let mode = [Mode::Eager, Mode::Lazy][rng.random_range(0..2)];
            hot.push(Hot { link, mode });
        }
    }
    for node in 0..4 {
        if rng.random_bool(0.6) {
            let links = order.iter().copied();
            let links = links.filter(|&link| network.links()[link].from == node);
            let links = links.take(rng.random_range(0..4)).collect();
            standby.push(Standby { node, links });
        }
    }
    Plan { hot, standby }
}

#[test]
#[ignore = "slow"]
fn predictions_agree_with_frames_sent_one_by_one() {
    const FRAMES: u32 = 5_000;
    let mut rng = ChaCha12Rng::seed_from_u64(5);
    let mut recovered = 0;
    for round in 0..25 {
        let network = any_network(&mut rng);
        let plan = any_plan(&network, &mut rng);
        let reach = reach(&network, rng.random_range(30.0..120.0));
        let prediction = predict(&reach, &plan, round);
        let sent = frames::send(&reach, &plan, FRAMES, &mut rng);
        let Prediction {
            reliability,
            low,
            high,
            sends,
            ..
        } = prediction;
        assert!(low <= reliability && reliability <= high && high - low <= 1e-3);
        // Five standard deviations fail by chance about once in a million runs.
        let off = 5.0 * (reliability * (1.0 - reliability) / f64::from(FRAMES)).sqrt() + 1e-3;
        assert!(
            (sent.in_time - reliability).abs() < off,
            "round {round}: {sent:?} is not {prediction:?}"
        );
        let off = 5.0 * sent.sends_deviation / f64::from(FRAMES).sqrt() + 1e-3;
        assert!(
            (sent.sends - sends).abs() < off,
            "round {round}: {sent:?} is not {prediction:?}"
        );
        let eager = Plan::eager(plan.hot.iter().map(|hot| hot.link));
        recovered += usize::from(predict(&reach, &eager, round).reliability + 0.01 < reliability);
    }
    assert!(
        recovered > 6,
        "standby links did something in {recovered} plans"
    );
}

#[test]
fn plan_without_recovery_matches_network_reliability() {
    let mut rng = ChaCha12Rng::seed_from_u64(6);
    for _ in 0..30 {
        let network = any_network(&mut rng);
        let reach = reach(&network, rng.random_range(20.0..50.0));
        let links: Vec<usize> = (0..network.links().len())
            .filter(|_| rng.random_bool(0.5))
            .collect();
        let prediction = predict(&reach, &Plan::eager(links.iter().copied()), 0);
        let estimate = reliability_over(&network, links, reach.flow, Sampling::default());
        let off = (prediction.reliability - estimate.reliability).abs();
        assert!(off < 1e-6, "{prediction:?} is not {estimate:?}");
    }
}

#[test]
#[ignore = "slow"]
fn large_state_space_falls_back_to_sampling() {
    // A full mesh of ten nodes has too many states to explore.
    let mut links = Vec::new();
    for from in 0..10_u32 {
        for to in (0..10).filter(|&to| to != from) {
            links.push(Link {
                loss: 0.3,
                ..Link::new(
                    from as usize,
                    to as usize,
                    f64::from(5 + (from * 7 + to * 3) % 11),
                )
            });
        }
    }
    let count = links.len();
    let network = Network::new(10, links, vec![]).unwrap();
    let reach = reach(&network, 30.0);
    let plan = Plan::eager(0..count);
    let prediction = predict(&reach, &plan, 7);
    assert_eq!(prediction.method, Method::Strata);
    assert!(prediction.high - prediction.low <= 1e-3, "{prediction:?}");
    assert_eq!(predict(&reach, &plan, 7), prediction);
    let rough = predict_roughly(&reach, &plan);
    assert!((rough.low..=rough.high).contains(&prediction.reliability));
    let mut rng = ChaCha12Rng::seed_from_u64(5);
    let sent = frames::send(&reach, &plan, 20_000, &mut rng);
    assert!(
        (sent.in_time - prediction.reliability).abs() < 0.01,
        "{sent:?}"
    );
    assert!((sent.sends - prediction.sends).abs() < 0.5, "{sent:?}");
}
