//! Simulates flows whose plans rely on optimistic estimates.

use proptest::prelude::*;
use rand::{RngExt, SeedableRng, rngs::ChaCha12Rng};

use super::*;
use crate::{
    flow::Reach,
    network::Network,
    plan::plan,
    rule::predict,
    tests::{flow, goal, lossy},
};

/// Frames due each second.
const RATE: u32 = 1_000;

/// Simulates an hour of independent misses. `outcome` maps the planning target to the miss
/// probability. Returns the overall miss rate and the final state.
fn hour(target: f64, mut outcome: impl FnMut(f64) -> f64, seed: u64) -> (f64, Feedback) {
    let mut rng = ChaCha12Rng::seed_from_u64(seed);
    let mut feedback = Feedback::new(target);
    let mut missed = 0;
    for _ in 0..3_600 {
        let likelihood = outcome(feedback.target());
        let late = (0..RATE).filter(|_| rng.random_bool(likelihood));
        let late = u32::try_from(late.count()).unwrap();
        missed += late;
        feedback.report(RATE, RATE - late);
    }
    (f64::from(missed) / f64::from(3_600 * RATE), feedback)
}

/// Three paths with one relay each. The first link has the loss `first`.
fn ways(first: f64) -> Network {
    let links = (1..=3).flat_map(|way| {
        let loss = if way == 1 { first } else { 0.025 };
        [lossy(0, way, loss), lossy(way, 4, 0.0)]
    });
    Network::new(5, links.collect(), vec![]).unwrap()
}

#[test]
#[ignore = "slow"]
fn meets_target_over_link_worse_than_estimated() {
    let flow = flow(0, 4, 25.0);
    let (estimated, real) = (ways(0.02), ways(0.12));
    // Cache of the true miss rate of each plan made from the estimate.
    let mut known: Vec<(f64, f64)> = Vec::new();
    let mut outcome = |target: f64| {
        if let Some(&(_, missed)) = known.iter().find(|it| it.0.to_bits() == target.to_bits()) {
            return missed;
        }
        let plan = plan(&Reach::new(&estimated, flow), goal(target, false));
        let missed = 1.0 - predict(&Reach::new(&real, flow), &plan, 0).reliability;
        known.push((target, missed));
        missed
    };
    let blind = outcome(0.999);
    assert!(blind > 0.002, "the plan alone misses {blind}");
    let (missed, _) = hour(0.999, outcome, 1);
    assert!(missed < 0.0013, "with feedback {missed}");
}

#[test]
#[ignore = "slow"]
fn misses_converge_to_budget_despite_optimistic_estimates() {
    for (worse, at_most) in [(1.0, 1.05), (2.0, 1.25), (5.0, 1.4)] {
        for target in [0.99, 0.999] {
            let (missed, feedback) = hour(target, |target| worse * (1.0 - target), 2);
            let of_budget = missed / (1.0 - target);
            let what = format!("{worse} times the estimate, {target}: {of_budget}");
            assert!((0.7..at_most).contains(&of_budget), "{what}");
            let whole = feedback.target() <= target + 1e-12;
            assert_eq!(whole, worse <= 1.0, "{what}");
        }
    }
}

#[test]
fn bursts_within_budget_rarely_cause_cuts() {
    let mut rng = ChaCha12Rng::seed_from_u64(3);
    let mut cuts = 0;
    for _ in 0..20 {
        let mut feedback = Feedback::new(0.99);
        for _ in 0..3_600 {
            // About every 200 s, an outage drops a second's frames. That uses half of the budget.
            let out = rng.random_bool(0.005);
            cuts += u32::from(feedback.report(RATE, if out { 0 } else { RATE }));
        }
    }
    assert!(cuts <= 4, "{cuts} cuts in 20 hours");
}

#[test]
fn reacts_to_bad_link_within_seconds_and_recovers() {
    let mut feedback = Feedback::new(0.999);
    for _ in 0..600 {
        assert!(!feedback.report(RATE, RATE));
    }
    let seconds = (1..60).find(|_| feedback.report(RATE, RATE - 30));
    assert!(seconds.is_some_and(|seconds| seconds <= 8), "{seconds:?}");
    assert!((feedback.target() - 0.9993).abs() < 1e-9);
    // 1.1 to the fourth is above 1 / .7.
    for _ in 0..SETTLE_S + 4 * RAISE_EVERY_S {
        assert!(feedback.target() > 0.999);
        feedback.report(RATE, RATE);
    }
    assert!((feedback.target() - 0.999).abs() < 1e-12);
}

proptest! {
    #[test]
    fn the_target_stays_between_the_flows_own_and_one(
        target: f64,
        reports in proptest::collection::vec(any::<(u32, u32, bool)>(), 0..200),
    ) {
        let mut feedback = Feedback::new(target);
        let least = feedback.target();
        for (due, in_time, is_all) in reports {
            feedback.report(due, if is_all { due } else { in_time });
            prop_assert!((least..=1.0).contains(&feedback.target()), "{feedback:?}");
        }
    }
}
