//! Runs the relay and replication scenarios at small sizes.

use opus_core::testing::test_seed;
use opus_sim::{
    ConsistencyScenario, Figure5, RelayOutcome, RelayScenario, RelayTrial, run_consistency,
    run_relay,
};

const FIGURE5: &str = include_str!("../../../scenarios/relay-figure5.toml");
const FLOWS: &str = include_str!("../../../scenarios/relay-38-flows.toml");
const CORRELATION: &str = include_str!("../../../scenarios/relay-correlation.toml");
const FAILOVER: &str = include_str!("../../../scenarios/relay-failover.toml");
const DEDUP: &str = include_str!("../../../scenarios/relay-dedup.toml");
const MANY: &str = include_str!("../../../scenarios/relay-many.toml");
const DRIFT: &str = include_str!("../../../scenarios/relay-drift.toml");

fn small(text: &str) -> RelayScenario {
    let mut scenario = RelayScenario::from_toml(text).expect("the scenario is valid");
    scenario.shrink().expect("the [ci] table is valid");
    scenario
}

fn run(scenario: &RelayScenario, seed: u64) -> RelayOutcome {
    run_relay(scenario, seed).expect("the scenario is valid")
}

#[test]
fn forwarding_core_reproduces_figure_5() {
    let seed = test_seed(1);
    let outcome = run(&small(FIGURE5), seed);
    assert!(
        outcome.expect_failed.is_empty(),
        "OPUS_SEED={seed}: {outcome:#?}"
    );
    assert_eq!(outcome.rows.expect("six rows").len(), 6);
}

#[test]
fn planned_flows_meet_targets_despite_shared_risk() {
    let seed = test_seed(0);
    let outcome = run(&small(FLOWS), seed);
    assert!(
        outcome.expect_failed.is_empty(),
        "OPUS_SEED={seed}: {outcome:#?}"
    );
}

#[test]
fn two_paths_lose_nothing_and_standby_recovers_quickly() {
    let outcome = run(&small(FAILOVER), 1);
    assert!(outcome.expect_failed.is_empty(), "{outcome:#?}");
}

#[test]
fn accepts_each_reordered_frame_once() {
    let outcome = run(&small(DEDUP), test_seed(1));
    assert!(outcome.expect_failed.is_empty(), "{outcome:#?}");
    let copies = outcome.copies.expect("the trial reports this result");
    assert!(
        copies.copies > 5_090_000 && copies.restarts == 4,
        "{copies:?}"
    );
}

#[test]
fn every_node_receives_from_all_senders() {
    let outcome = run(&small(MANY), 1);
    assert!(outcome.expect_failed.is_empty(), "{outcome:#?}");
    assert_eq!(
        outcome.sinks.expect("the trial reports this result").len(),
        24
    );
}

/// Skipped if the scenarios run after the tests, since it checks nothing beyond the scenario.
#[test]
fn detects_and_avoids_shared_risk_links() {
    if std::env::var_os("OPUS_SCENARIOS_LATER").is_none() {
        let outcome = run(&small(CORRELATION), 0);
        assert!(outcome.expect_failed.is_empty(), "{outcome:#?}");
    }
}

/// Skipped if the scenarios run after the tests, since it checks nothing beyond the scenario.
#[test]
fn replans_around_degraded_link_within_three_seconds() {
    if std::env::var_os("OPUS_SCENARIOS_LATER").is_none() {
        let outcome = run(&small(DRIFT), 1);
        assert!(outcome.expect_failed.is_empty(), "{outcome:#?}");
    }
}

#[test]
fn equal_seeds_give_equal_frames() {
    let mut scenario = small(FIGURE5);
    scenario.trial = RelayTrial::Figure5(Figure5 { frames: 500 });
    let (one, again, other) = (run(&scenario, 1), run(&scenario, 1), run(&scenario, 2));
    assert_eq!(one, again);
    assert_ne!(one.trace_hash, other.trace_hash);
}

#[test]
fn rejects_invalid_relay_scenario_with_a_reason() {
    let refused = |text: &str| {
        let scenario = RelayScenario::from_toml(text)?;
        run_relay(&scenario, 1)
    };
    for (from, to, why) in [
        ("frames = 400_000", "frames = 0", "frames: must be between"),
        ("seeds = [1]", "seeds = []", "seeds: must not be empty"),
        ("trial.figure5", "trial.figure6", "unknown variant"),
    ] {
        let text = FIGURE5.replace(from, to);
        let error = refused(&text)
            .expect_err("the scenario is invalid")
            .to_string();
        assert!(error.contains(why), "{error}");
    }
    assert!(RelayScenario::matches_kind(FIGURE5));
    assert!(!RelayScenario::matches_kind("name = \"other\""));
}

#[test]
fn avoids_extra_replicas_when_all_must_agree() {
    let text = include_str!("../../../scenarios/consistency.toml");
    let mut scenario = ConsistencyScenario::from_toml(text).expect("the scenario is valid");
    scenario.world.requests = 50_000;
    // With fewer requests than in the file, the sampling error is about twice as large.
    scenario.expect.off_max = Some(0.02);
    let seed = test_seed(1);
    let outcome = run_consistency(&scenario, seed).expect("the scenario is valid");
    assert!(
        outcome.expect_failed.is_empty(),
        "OPUS_SEED={seed}: {outcome:#?}"
    );
    // A uniformly biased model would choose the same replicas, so check that `off_max` can fail.
    scenario.expect.off_max = Some(0.0);
    scenario.world.requests = 5_000;
    let outcome = run_consistency(&scenario, seed).expect("the scenario is valid");
    assert!(outcome.expect_failed.contains(&"off_max".to_owned()));
}
