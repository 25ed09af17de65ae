//! Runs the dicast fault scenarios at small sizes. Each test checks that the fault occurs, is
//! measured and is survived.

use opus_core::testing::test_seed;
use opus_sim::{CiOverrides, DicastOutcome, DicastScenario, ScenarioKind};

use crate::files::{outcome, small};

fn scenario(name: &str) -> DicastScenario {
    let file = small::<DicastScenario>(name);
    assert_ne!(file.ci, CiOverrides::default(), "{name} lacks [ci]");
    let mut scenario = file.settings;
    scenario.sizes.clear();
    scenario.nodes = 120;
    scenario
}

fn run(scenario: &DicastScenario) -> DicastOutcome {
    let outcome = outcome(scenario, test_seed(1));
    let summary = || DicastOutcome {
        history: Vec::new(),
        ..outcome.clone()
    };
    assert_eq!(outcome.defects, 0, "{:#?}", summary());
    assert_eq!(outcome.fence_violations, 0, "{:#?}", summary());
    assert_eq!(outcome.commands_refused, 0, "{:#?}", summary());
    assert_eq!(outcome.history.len(), scenario.duration_s as usize);
    outcome
}

#[test]
#[ignore = "slow"]
fn hostile_network_is_survived_and_reproducible() {
    let mut scenario = scenario("dicast-hostile");
    scenario.duration_s = 130;
    let one = run(&scenario);
    assert_eq!(one, run(&scenario));
    let ages = one.history.iter().filter_map(|row| Some(row.age_s?.1));
    let oldest = ages.fold(0.0, f64::max);
    assert!(oldest > 5.0, "nodes stalled for 5 s: {oldest}");
    assert!(one.coverage_mean > Some(0.9), "{:?}", one.coverage_mean);
}

#[test]
#[ignore = "slow"]
fn coverage_recovers_after_a_region_crashes() {
    let mut scenario = scenario("dicast-region");
    scenario.duration_s = 170;
    let outcome = run(&scenario);
    let last = outcome.history.last().expect("the history is not empty");
    assert_eq!((last.alive, last.covered), (84, 84), "{last:?}");
    let crashed = outcome.coverage_after_crash["30"];
    assert!(crashed.t99_s.is_some(), "{crashed:?}");
}

#[test]
#[ignore = "slow"]
fn partitioned_sides_keep_working_and_merge() {
    let mut scenario = scenario("dicast-partition");
    scenario.cuts[0].at_s = 70;
    scenario.cuts[0].for_s = 60;
    scenario.duration_s = 190;
    let outcome = run(&scenario);
    let parted = outcome.after_cut.expect("there was a cut");
    assert!(parted.one_tree_s.is_some(), "{parted:?}");
    let row = |second: usize| outcome.history[second - 1];
    assert!(row(125).roots >= 2, "{:?}", row(125));
    assert_eq!((row(125).alive, row(125).unseated), (120, 0), "{parted:?}");
    assert_eq!((row(190).roots, row(190).covered), (1, 120), "{parted:?}");
}

#[test]
#[ignore = "slow"]
fn nodes_that_leave_and_crash_come_back() {
    let mut scenario = scenario("dicast-churn");
    scenario.duration_s = 200;
    if let Some(churn) = &mut scenario.churn {
        churn.until_s = 140;
        churn.per_min = 0.4;
        churn.away_s = (5.0, 20.0);
    }
    let outcome = run(&scenario);
    let alive = |second: usize| outcome.history[second - 1].alive;
    assert!(alive(130) < 120, "some nodes must be down: {}", alive(130));
    let last = outcome.history.last().expect("the history is not empty");
    assert_eq!((last.alive, last.covered), (120, 120), "{last:?}");
}

#[test]
#[ignore = "slow"]
fn undialable_nodes_join_but_never_become_agents() {
    let mut scenario = scenario("dicast-nat");
    scenario.crashes.clear();
    scenario.duration_s = 90;
    let outcome = run(&scenario);
    assert_eq!(outcome.posts_unreachable, Some(0));
    assert_eq!(outcome.coverage_end, Some(1.0));
    assert_eq!((outcome.bound_violations, outcome.count_violations), (0, 0));
}

#[test]
#[ignore = "slow"]
fn counts_recover_after_restarts_with_few_public_nodes() {
    let scenario = scenario("dicast-restarts");
    let outcome = run(&scenario);
    let recovered = outcome.recovered_s.expect("all are counted again");
    assert!(recovered <= 30, "{recovered} s");
    assert_eq!((outcome.bound_violations, outcome.count_violations), (0, 0));
}

#[test]
#[ignore = "slow"]
fn misreports_shift_the_mean_within_their_range() {
    let mut scenario = scenario("dicast-liars");
    scenario.liars = 0.05;
    scenario.duration_s = 100;
    scenario.steady_s = (70, 100);
    let outcome = run(&scenario);
    assert!(outcome.malformed > Some(0), "{:?}", outcome.malformed);
    let shift = outcome.shift_over_ranges.expect("some nodes misreport");
    assert!((0.01..=1.0).contains(&shift), "{shift}");
}

#[test]
#[ignore = "slow"]
fn removes_misreporting_agents_and_keeps_honest_ones() {
    let mut scenario = scenario("dicast-liars");
    scenario.duration_s = 200;
    scenario.nodes = 200;
    let lying = scenario
        .lying_agents
        .as_mut()
        .expect("the scenario has misreporting agents");
    (lying.at_s, lying.share) = (70, 0.5);
    let outcome = run(&scenario);
    assert!(outcome.liar_agents >= Some(2), "{:?}", outcome.liar_agents);
    let found = outcome
        .liar_agents_found_s_p99
        .expect("some agents misreported");
    assert!((1.0..=120.0).contains(&found), "{found}");
    assert_eq!(outcome.honest_deposed, 0);
    assert_eq!((outcome.bound_violations, outcome.count_violations), (0, 0));
    scenario.lying_agents = None;
    let honest = run(&scenario);
    assert_eq!((honest.liar_agents, honest.honest_deposed), (None, 0));
}

#[test]
#[ignore = "slow"]
fn sixteen_keys_cost_more_traffic_than_one() {
    let mut scenario = scenario("dicast-keys16");
    scenario.duration_s = 80;
    scenario.steady_s = (60, 80);
    let many = run(&scenario).bytes_per_node_per_s_mean;
    scenario.keys = 1;
    let one = run(&scenario).bytes_per_node_per_s_mean;
    assert!(many > one, "{many:?} and {one:?}");
    assert_eq!(self::scenario("dicast-scale").sizes().len(), 1);
}

#[test]
#[ignore = "slow"]
fn nodes_without_seeds_merge_through_the_directory() {
    let mut scenario = scenario("dicast-partition");
    scenario.cuts.clear();
    (scenario.strangers, scenario.neighbours) = (true, false);
    scenario.duration_s = 150;
    let outcome = run(&scenario);
    let last = outcome.history.last().expect("the history is not empty");
    assert_eq!((last.roots, last.alive, last.covered), (1, 120, 120));
    assert_eq!((outcome.bound_violations, outcome.count_violations), (0, 0));
}

#[test]
fn rejects_invalid_values_and_names_the_field() {
    let base = scenario("dicast-hostile");
    let refused = |change: fn(&mut DicastScenario)| {
        let mut scenario = base.clone();
        change(&mut scenario);
        let error = scenario.check().expect_err("the scenario is invalid");
        error.to_string()
    };
    assert_eq!(
        refused(|it| it.unreachable = 1.5),
        "unreachable must be 0 to 1"
    );
    assert_eq!(refused(|it| it.keys = 33), "keys must be 1 to 32");
    assert_eq!(
        refused(|it| it.cuts[0].for_s = 0),
        "cuts.for_s must be at least 1"
    );
    let pauses = refused(|it| it.pauses.as_mut().expect("it pauses").every_s = 0);
    assert!(
        pauses.starts_with("pauses.every_s must be at least 1"),
        "{pauses}"
    );
}
