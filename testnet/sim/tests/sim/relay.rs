//! Runs the relay and replication scenarios at small sizes.

use opus_core::testing::test_seed;
use opus_sim::{
    ConsistencyScenario, DriftRow, Figure5, Figure5Row, RelayOutcome, RelayScenario, RelayTrial,
    RunCost, RunOptions, ScenarioFile, SharedRow, SinkRow,
};

use crate::files::{error, full, outcome, passing, small};

fn run(name: &str, seed: u64) -> RelayOutcome {
    passing(&small::<RelayScenario>(name), seed)
}

/// Returns the names of the entries of `expect` that `outcome` fails.
fn failed(expect: &str, outcome: &RelayOutcome) -> Vec<String> {
    let file = ScenarioFile::<RelayScenario>::from_toml(&format!(
        "kind = 'relay'\nname = 'a'\nclaim = 'a'\nseeds = [1]\ntrial.figure5.frames = 1\n\
         [expect]\n{expect}"
    ));
    let run = file.unwrap().judge(1, outcome.clone(), RunCost::default());
    run.judgement.expect_failed
}

#[test]
#[ignore = "slow"]
fn forwarding_core_reproduces_figure_5() {
    let outcome = run("relay-figure5", test_seed(1));
    assert_eq!(outcome.rows.expect("six rows").len(), 6);
}

#[test]
#[ignore = "long: repeats a scenario that CI runs"]
fn planned_flows_meet_targets_despite_shared_risk() {
    run("relay-38-flows", test_seed(0));
}

#[test]
#[ignore = "long: repeats a scenario that CI runs"]
fn two_paths_lose_nothing_and_standby_recovers_quickly() {
    run("relay-failover", 1);
}

#[test]
#[ignore = "slow"]
fn accepts_each_reordered_frame_once() {
    let outcome = run("relay-dedup", test_seed(1));
    let copies = outcome.copies.expect("the trial reports this result");
    assert!(
        copies.copies > 5_090_000 && copies.restarts == 4,
        "{copies:?}"
    );
}

#[test]
#[ignore = "slow"]
fn every_node_receives_from_all_senders() {
    let outcome = run("relay-many", 1);
    assert_eq!(
        outcome.sinks.expect("the trial reports this result").len(),
        24
    );
}

#[test]
#[ignore = "long: repeats a scenario that CI runs"]
fn detects_and_avoids_shared_risk_links() {
    run("relay-correlation", 0);
}

#[test]
#[ignore = "long: repeats a scenario that CI runs"]
fn replans_around_degraded_link_within_three_seconds() {
    run("relay-drift", 1);
}

#[test]
fn equal_seeds_give_equal_frames() {
    let trial = RelayTrial::Figure5(Figure5 { frames: 500 });
    let scenario = RelayScenario { trial };
    let [one, again, other] = [1, 1, 2].map(|seed| outcome(&scenario, seed));
    assert_eq!(one, again);
    assert_ne!(one.trace_hash, other.trace_hash);
}

#[test]
fn rejects_invalid_relay_scenario_with_a_reason() {
    for (from, to, why) in [
        ("frames = 400_000", "frames = 0", "frames must be 1 to"),
        ("seeds = [1]", "seeds = []", "seeds must not be empty"),
        ("trial.figure5", "trial.figure6", "unknown variant"),
        ("tx_max", "txmax", "txmax is unknown"),
    ] {
        let error = error::<RelayScenario>("relay-figure5", from, to);
        assert!(error.contains(why), "{error}");
    }
}

#[test]
fn names_failed_and_missing_rows() {
    let row = Figure5Row {
        name: "one".to_owned(),
        offered: 1_000,
        on_time: 980,
        lost: 20,
        tx_per_frame: 3.0,
        ..Figure5Row::default()
    };
    let mut out = RelayOutcome {
        rows: Some(vec![row]),
        ..RelayOutcome::default()
    };
    let kept = "duplicates_max = 0\nrows.one = { on_time = 0.9805, tx = 3.01 }";
    assert_eq!(failed(kept, &out), [""; 0]);
    assert_eq!(failed("rows.one.on_time = 0.9825", &out), ["one.on_time"]);
    assert_eq!(failed("rows.one.tx = 2.98", &out), ["one.tx"]);
    assert_eq!(failed("rows.one.tx_max = 2.9", &out), ["one.tx_max"]);
    assert_eq!(failed("rows.two.tx = 3", &out), ["two.tx"]);
    out.rows.as_mut().unwrap()[0].lost = 19;
    assert_eq!(failed(kept, &out), ["unaccounted"]);
}

#[test]
fn fails_on_one_bad_sink_or_late_replanning() {
    let expect = "each_min = 0.99\nreplanned_s_max = 3.0";
    let mut out = RelayOutcome::default();
    assert_eq!(failed(expect, &out), ["each", "replanned_s"]);
    for (worst, replanned_s, failures) in [(0.98, 3.1, 2), (0.99, 3.0, 0)] {
        let sink = |on_time_fraction| SinkRow {
            on_time_fraction,
            ..SinkRow::default()
        };
        out.sinks = Some(vec![sink(1.0), sink(worst)]);
        out.drift = Some(DriftRow {
            replanned_s: Some(replanned_s),
            ..DriftRow::default()
        });
        assert_eq!(failed(expect, &out).len(), failures);
    }
}

#[test]
fn fails_on_late_missing_or_false_risk_groups() {
    let of = |rows: &[(Option<u64>, usize)]| {
        let row = |&(found_after_slots, wrong)| SharedRow {
            found_after_slots,
            wrong,
            ..SharedRow::default()
        };
        let out = RelayOutcome {
            shared: Some(rows.iter().map(row).collect()),
            ..RelayOutcome::default()
        };
        failed("found_after_slots_max = 2_000\nwrong_max = 1", &out)
    };
    assert_eq!(of(&[]), ["found_after_slots", "wrong"]);
    assert_eq!(of(&[(Some(2_000), 1), (Some(120), 0)]), [""; 0]);
    assert_eq!(of(&[(Some(2_001), 0)]), ["found_after_slots"]);
    assert_eq!(of(&[(Some(120), 0), (None, 0)]), ["found_after_slots"]);
    assert_eq!(of(&[(Some(120), 1), (Some(120), 1)]), ["wrong"]);
}

#[test]
#[ignore = "slow"]
fn avoids_extra_replicas_when_all_must_agree() {
    let mut file = full::<ConsistencyScenario>("consistency");
    file.settings.world.requests = 50_000;
    // With fewer requests than in the file, the sampling error is about twice as large.
    file.expect.insert("off_max".to_owned(), 0.02);
    let seed = test_seed(1);
    passing(&file, seed);
    // A uniformly biased model would choose the same replicas, so check that `off_max` can fail.
    file.expect.insert("off_max".to_owned(), 0.0);
    file.settings.world.requests = 5_000;
    let run = file.run(seed, RunOptions::default()).unwrap();
    assert!(run.judgement.expect_failed.contains(&"off_max".to_owned()));
}
