//! Runs the main dicast scenario at a small size and checks the aggregates of every node.

use opus_sim::{DicastOutcome, DicastScenario, Threads, run_dicast, run_dicast_on};

const SCENARIO: &str = include_str!("../../../scenarios/dicast-10k.toml");

fn small(nodes: usize) -> DicastScenario {
    let mut scenario = DicastScenario::from_toml(SCENARIO).expect("the scenario is valid");
    scenario.nodes = nodes;
    scenario
}

/// Number of seeds, starting at `OPUS_SEED`. Three networks of 100 nodes take as long as one of
/// 300.
const SEEDS: u64 = 3;

#[test]
fn aggregates_stay_valid_and_fresh_through_crashes() {
    let first = opus_core::testing::test_seed(3);
    for seed in first..first + SEEDS {
        let outcome = run_dicast(&small(100), seed, None).expect("the scenario is valid");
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
fn equal_seeds_give_equal_results() {
    let mut scenario = small(120);
    scenario.duration_s = 80;
    let run = |seed| run_dicast(&scenario, seed, None).expect("the scenario is valid");
    let (one, again, other): (DicastOutcome, _, _) = (run(1), run(1), run(2));
    assert_eq!(one, again);
    assert_ne!(one.trace_hash, other.trace_hash);
}

#[test]
fn two_threads_give_the_same_outcome_as_one() {
    let faults = "[[cuts]]\nkind = \"side\"\nat_s = 25\nfor_s = 15\nshare = 0.2\n";
    let mut scenario = DicastScenario::from_toml(&format!("{SCENARIO}\n{faults}")).unwrap();
    (scenario.nodes, scenario.duration_s) = (600, 65);
    (scenario.steady_s, scenario.marks_s) = ((60, 65), Some((55, 65)));
    scenario.crashes.truncate(1);
    scenario.crashes[0].at_s = 45;
    let seed = opus_core::testing::test_seed(1);
    let run = |threads| run_dicast_on(&scenario, seed, None, Threads::new(threads)).unwrap();
    assert_eq!(run(1), run(2), "OPUS_SEED={seed}");
}

#[test]
fn rejects_invalid_dicast_scenario_with_a_reason() {
    let mut scenario = small(1);
    let refused = run_dicast(&scenario, 1, None).map(|_| ());
    let text = refused.expect_err("a network needs two nodes").to_string();
    assert_eq!(text, "nodes: must be between 2 and 100,000");
    scenario.nodes = 10;
    scenario.seeds.clear();
    assert!(scenario.check().is_err());
    assert!(DicastScenario::from_toml(&format!("surprise = 1\n{SCENARIO}")).is_err());
    assert!(DicastScenario::matches_kind(SCENARIO));
    assert!(!DicastScenario::matches_kind("name = \"other\""));
}
