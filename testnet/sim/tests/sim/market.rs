//! Runs the market scenarios at small sizes.

use opus_core::testing::test_seed;
use opus_sim::{
    Threads,
    market::{MarketTrial, Outcome, Scenario, run, run_on},
};

const FIGURE3: &str = include_str!("../../../scenarios/market-figure3.toml");
const HERD: &str = include_str!("../../../scenarios/market-herd.toml");
const DIURNAL: &str = include_str!("../../../scenarios/diurnal.toml");
const CRASH: &str = include_str!("../../../scenarios/market-agent-crash.toml");

fn small(text: &str) -> Scenario {
    let mut scenario = Scenario::from_toml(text).expect("the scenario is valid");
    scenario.shrink().expect("the [ci] table is valid");
    scenario
}

fn outcome(scenario: &Scenario, seed: u64) -> Outcome {
    run(scenario, seed).expect("the scenario is valid")
}

#[test]
fn two_applications_converge_to_equal_marginal_utility() {
    let outcome = outcome(&small(FIGURE3), test_seed(1));
    assert!(outcome.expect_failed.is_empty(), "{outcome:#?}");
    let path = outcome.path.expect("there were trades");
    assert_eq!(path[0], [12, 12]);
    assert!(
        path.len() > 1 && path.iter().all(|[one, two]| one + two == 24),
        "{path:?}"
    );
}

#[test]
fn contention_for_a_free_cell_does_not_oversell_it() {
    let outcome = outcome(&small(HERD), 1);
    assert!(outcome.expect_failed.is_empty(), "{outcome:#?}");
    assert!(
        outcome.start < outcome.end,
        "the free cell must raise utility"
    );
}

#[test]
fn equal_seeds_give_equal_trades() {
    let mut scenario = small(CRASH);
    scenario.resize(120).expect("it has a world");
    let (one, again) = (outcome(&scenario, 1), outcome(&scenario, 1));
    assert_eq!(one, again);
    assert_ne!(one.trace_hash, outcome(&scenario, 2).trace_hash);
}

#[test]
fn two_threads_give_the_same_day_as_one() {
    let mut scenario = small(DIURNAL);
    let MarketTrial::Day(day) = &mut scenario.trial else {
        panic!("the scenario is a day");
    };
    // Smaller networks stay on one thread.
    (day.nodes, day.seconds, day.look_s) = (500, 70, 1);
    let seed = test_seed(1);
    let two = run_on(&scenario, seed, Threads::new(2)).expect("the scenario is valid");
    assert_eq!(outcome(&scenario, seed), two, "OPUS_SEED={seed}");
}

#[test]
fn rejects_invalid_market_scenario_with_a_reason() {
    let refused = |text: &str| run(&Scenario::from_toml(text)?, 1);
    for (from, to, why) in [
        ("nodes = 480", "nodes = 4", "world.nodes: must be between"),
        (
            "seeds = [1, 2, 3, 4, 5]",
            "seeds = []",
            "seeds: must not be empty",
        ),
        ("emptied = 1", "emptied = 20", "emptied: must be less than"),
        ("[8, 8]", "[8, 7]", "weather.staleness: must be"),
        ("trial.shock", "trial.shake", "unknown variant"),
        ("[world]", "[word]", "unknown field"),
    ] {
        let text = HERD.replacen(from, to, 1);
        assert_ne!(text, HERD);
        let error = refused(&text)
            .expect_err("the scenario is invalid")
            .to_string();
        assert!(error.contains(why), "{error}");
    }
    let world = "[world]\nnodes = 480\napps = 2\n[trial.figure3]";
    let error = refused(&FIGURE3.replace("[trial.figure3]", world)).expect_err("it has its own");
    assert_eq!(
        error.to_string(),
        "world: must be absent; this trial builds its own market"
    );
    assert!(Scenario::matches_kind(HERD) && !Scenario::matches_kind("kind = \"relay\""));
}
