//! Tests that disable a rule, and show that the tree then costs more or breaks the bound.

use std::time::Duration;

use opus_core::testing::test_seed;

use super::World;
use crate::broken::{self, Rule};

const MEMBERS: usize = 150;
const SEEDS: u64 = 3;

/// Cost relative to the central LAST 25 s after the last join, averaged over the seeds.
fn mean_cost_to_last(broken: Option<Rule>) -> f64 {
    let cost = |seed| {
        let mut world = World::joined(seed, MEMBERS, Duration::from_secs(2));
        world.run_secs(25);
        world.report(&format!("{broken:?} broken"));
        world.cost_to_last()
    };
    broken::with(broken, || (1..=SEEDS).map(cost).sum::<f64>()) / SEEDS as f64
}

#[test]
#[ignore = "slow"]
fn tree_costs_more_without_clipped_estimates() {
    let (clipped, raw) = (mean_cost_to_last(None), mean_cost_to_last(Some(Rule::Clip)));
    println!("cost/LAST {clipped:.3} with the clip, {raw:.3} without");
    // For single seeds, the ratio is 0.73 to 0.86.
    assert!(clipped < 0.92 * raw, "{clipped} {raw}");
}

/// Fraction of members over the bound while the tree converges, sampled once per second.
fn fraction_over_the_bound(broken: Option<Rule>) -> f64 {
    const SECONDS: u32 = 20;
    let over = |seed| {
        let mut world = World::new(test_seed(seed), MEMBERS);
        world.alpha_milli = 1_250;
        world.cap = 32;
        world.join_all(Duration::from_secs(2));
        world.run_secs(6);
        let second = |_| {
            world.run_secs(1);
            world.violators()
        };
        (0..SECONDS).map(second).sum::<usize>()
    };
    let over = broken::with(broken, || (1..=SEEDS).map(over).sum::<usize>());
    let samples = f64::from(SECONDS) * SEEDS as f64 * MEMBERS as f64;
    over as f64 / samples
}

#[test]
#[ignore = "slow"]
fn switches_break_the_bound_without_the_slack_rule() {
    let (kept, broken) = (
        fraction_over_the_bound(None),
        fraction_over_the_bound(Some(Rule::Slack)),
    );
    println!("over the bound {kept:.4} with the slack rule, {broken:.4} without");
    assert!(kept < 0.005, "{kept}");
    assert!(broken > 0.01, "{broken}");
}
