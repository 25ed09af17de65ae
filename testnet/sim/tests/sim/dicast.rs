//! Runs the main dicast scenario at a small size and checks the aggregates of every node.

use opus_sim::{
    Cut, CutKind, DicastOutcome, DicastScenario, RunCost, RunOptions, ScenarioKind, Threads,
};

use crate::files::{error, full, outcome};

fn small(nodes: usize) -> DicastScenario {
    let mut scenario = full::<DicastScenario>("dicast-10k").settings;
    scenario.nodes = nodes;
    scenario
}

/// Number of seeds, starting at `OPUS_SEED`. Three networks of 100 nodes take as long as one of
/// 300.
const SEEDS: u64 = 3;

#[test]
#[ignore = "slow"]
fn aggregates_stay_valid_and_fresh_through_crashes() {
    let first = opus_core::testing::test_seed(3);
    for seed in first..first + SEEDS {
        let outcome = outcome(&small(100), seed);
        let context = format!("OPUS_SEED={seed}: {outcome:#?}");
        assert!(outcome.answer_samples > 35_000, "{context}");
        assert_eq!(
            (outcome.bound_violations, outcome.count_violations),
            (0, 0),
            "{context}"
        );
        assert_eq!(outcome.fence_violations, 0, "{context}");
        assert_eq!(outcome.commands_refused, 0, "{context}");
        let within = |value: Option<f64>, max: f64| value.is_some_and(|value| value <= max);
        assert!(within(outcome.half_width_over_eps_p99, 1.01), "{context}");
        assert!(within(outcome.staleness_eager_s_p99, 1.0), "{context}");
        assert!(within(outcome.staleness_lazy_s_p99, 2.5), "{context}");
        assert!(outcome.coverage_end > Some(0.999), "{context}");
    }
}

#[test]
#[ignore = "slow"]
fn equal_seeds_give_equal_results() {
    let mut scenario = small(120);
    scenario.duration_s = 80;
    let run = |seed| outcome(&scenario, seed);
    let (one, again, other): (DicastOutcome, _, _) = (run(1), run(1), run(2));
    assert_eq!(one, again);
    assert_ne!(one.trace_hash, other.trace_hash);
}

#[test]
#[ignore = "slow"]
fn two_threads_give_the_same_outcome_as_one() {
    let mut scenario = small(600);
    scenario.duration_s = 65;
    scenario.cuts.push(Cut {
        kind: CutKind::Side,
        at_s: 25,
        for_s: 15,
        share: 0.2,
        every_s: 0,
        until_s: 0,
    });
    (scenario.steady_s, scenario.marks_s) = ((60, 65), Some((55, 65)));
    scenario.crashes.truncate(1);
    scenario.crashes[0].at_s = 45;
    let seed = opus_core::testing::test_seed(1);
    let options = RunOptions {
        threads: Threads::new(2),
        ..RunOptions::default()
    };
    let two = scenario.run(seed, options).unwrap();
    assert_eq!(outcome(&scenario, seed), two, "OPUS_SEED={seed}");
}

#[test]
fn rejects_invalid_dicast_scenario_with_a_reason() {
    for (from, to, why) in [
        ("nodes = 10_000", "nodes = 1", "nodes must be 2 to 100000"),
        ("seeds = [1]", "seeds = []", "seeds must not be empty"),
        ("audits", "surprise", "unknown field"),
        ("t99_s_max", "t98_s_max", "is unknown"),
        ("\"dicast\"", "\"other\"", "kind must be"),
    ] {
        let error = error::<DicastScenario>("dicast-10k", from, to);
        assert!(error.contains(why), "{error}");
    }
}

#[test]
fn bounds_traffic_of_each_size_relative_to_the_first() {
    let file = full::<DicastScenario>("dicast-scale");
    let run = |bytes| {
        let outcome = DicastOutcome {
            bytes_per_node_per_s_mean: bytes,
            ..DicastOutcome::default()
        };
        file.judge(1, outcome, RunCost::default())
    };
    let failed = |first, second| {
        file.judge_all(&[first, second, first].map(run))
            .expect_failed
    };
    assert!(failed(Some(100.0), Some(115.0)).is_empty());
    assert_eq!(failed(Some(100.0), Some(116.0)), ["bytes_over_first"]);
    assert_eq!(failed(Some(100.0), None), ["bytes_over_first"]);
    assert_eq!(failed(Some(0.0), Some(0.0)), ["bytes_over_first"]);
}
