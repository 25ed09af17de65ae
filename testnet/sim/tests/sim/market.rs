//! Runs the market scenarios at small sizes.

use opus_core::testing::test_seed;
use opus_sim::{
    RunOptions, ScenarioKind, Threads,
    market::{MarketTrial, Scenario},
};

use crate::files::{error, outcome, passing, small};

#[test]
fn two_applications_converge_to_equal_marginal_utility() {
    let outcome = passing(&small::<Scenario>("market-figure3"), test_seed(1));
    let path = outcome.path.expect("there were trades");
    assert_eq!(path[0], [12, 12]);
    assert!(
        path.len() > 1 && path.iter().all(|[one, two]| one + two == 24),
        "{path:?}"
    );
}

#[test]
fn contention_for_a_free_cell_does_not_oversell_it() {
    let outcome = passing(&small::<Scenario>("market-herd"), 1);
    assert!(
        outcome.start < outcome.end,
        "the free cell must raise utility"
    );
}

#[test]
#[ignore = "slow"]
fn equal_seeds_give_equal_trades() {
    let mut scenario = small::<Scenario>("market-agent-crash").settings;
    assert!(scenario.resize(120));
    let (one, again) = (outcome(&scenario, 1), outcome(&scenario, 1));
    assert_eq!(one, again);
    assert_ne!(one.trace_hash, outcome(&scenario, 2).trace_hash);
}

#[test]
#[ignore = "slow"]
fn two_threads_give_the_same_day_as_one() {
    let mut scenario = small::<Scenario>("diurnal").settings;
    let MarketTrial::Day(day) = &mut scenario.trial else {
        panic!("the scenario is a day");
    };
    // Smaller networks stay on one thread.
    (day.nodes, day.seconds, day.look_s) = (500, 70, 1);
    let seed = test_seed(1);
    let options = RunOptions {
        threads: Threads::new(2),
        ..RunOptions::default()
    };
    let two = scenario.run(seed, options).expect("the scenario is valid");
    assert_eq!(outcome(&scenario, seed), two, "OPUS_SEED={seed}");
}

#[test]
fn rejects_invalid_market_scenario_with_a_reason() {
    for (from, to, why) in [
        ("nodes = 480", "nodes = 4", "world.nodes must be 48 to"),
        ("[1, 2, 3, 4, 5]", "[]", "seeds must not be empty"),
        ("emptied = 1", "emptied = 20", "emptied must be 0 to 19"),
        ("[8, 8]", "[8, 7]", "weather.staleness must be"),
        ("trial.shock", "trial.shake", "unknown variant"),
        ("[world]", "[word]", "unknown field"),
        ("\"market\"", "\"relay\"", "kind must be"),
    ] {
        let error = error::<Scenario>("market-herd", from, to);
        assert!(error.contains(why), "{error}");
    }
    let world = "[world]\nnodes = 480\napps = 2\n[trial.figure3]";
    let error = error::<Scenario>("market-figure3", "[trial.figure3]", world);
    assert!(error.contains("world must be absent"), "{error}");
}
