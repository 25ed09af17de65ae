//! Tests of bounds, known misses and `[ci]`, on the market's figures.

use super::*;
use crate::market::{Outcome, Scenario};

fn file(tables: &str) -> Result<ScenarioFile<Scenario>, ScenarioError> {
    ScenarioFile::from_toml(&format!(
        "kind = 'market'\nname = 'a'\nclaim = 'a'\nseeds = [1, 2]\n\
         trial.figure3 = {{ slots = 24, rounds = 5 }}\n{tables}"
    ))
}

fn run(file: &ScenarioFile<Scenario>, seed: u64, drops: Option<u64>) -> ScenarioRun<Outcome> {
    let outcome = Outcome {
        drops,
        ..Outcome::default()
    };
    file.judge(seed, outcome, RunCost::default())
}

#[test]
fn bounds_are_inclusive_and_unmeasured_figures_fail() {
    let file = file("[expect]\ndrops_min = 1\ndrops_max = 2").unwrap();
    let failed = |drops| run(&file, 1, drops).judgement.expect_failed;
    assert!(failed(Some(1)).is_empty() && failed(Some(2)).is_empty());
    for drops in [Some(0), Some(3), None] {
        assert_eq!(failed(drops), ["drops"]);
    }
}

#[test]
fn median_spans_runs_and_counts_unmeasured_as_highest() {
    let file = file("[expect]\ndrops_median_max = 3").unwrap();
    let failed = |drops: [Option<u64>; 3]| {
        let runs = drops.map(|drops| run(&file, 1, drops));
        assert!(runs.iter().all(|run| run.judgement.failed.is_empty()));
        file.judge_all(&runs).expect_failed
    };
    assert!(failed([Some(8), Some(3), Some(3)]).is_empty());
    assert_eq!(failed([Some(4), None, Some(3)]), ["drops_median"]);
}

#[test]
fn known_miss_fails_when_worse_or_gone() {
    let known = "[known]\ndrops_max = [{ seed = 2, aim = 0, value = 3 }]";
    let file = file(&format!("[expect]\ndrops_max = 0\n{known}")).unwrap();
    for drops in [1, 3] {
        let judgement = run(&file, 2, Some(drops)).judgement;
        assert!(judgement.failed.is_empty());
        assert!(
            judgement.known["drops_max"]
                .value
                .total_cmp(&(drops as f64))
                .is_eq()
        );
    }
    let expected = |seed, drops| run(&file, seed, drops).judgement.failed.remove(0).expected;
    assert!(expected(2, Some(4)).starts_with("no worse than the known 3"));
    assert!(expected(2, None).starts_with("no worse than the known 3"));
    assert!(expected(2, Some(0)).ends_with("remove it from [known]"));
    assert_eq!(
        expected(1, Some(1)),
        "at most 0",
        "other seeds keep the aim"
    );
}

#[test]
fn known_miss_applies_only_at_its_size() {
    let mut file = file("[known]\ndrops_max = [{ seed = 1, ci = false, aim = 0, value = 3 }]");
    let file = file.as_mut().unwrap();
    assert_eq!(run(file, 1, Some(0)).judgement.expect_failed, ["drops"]);
    file.shrink().unwrap();
    assert_eq!(run(file, 1, Some(0)).judgement, Judgement::default());
}

#[test]
fn rejects_unknown_names_and_impossible_misses() {
    for (tables, message) in [
        ("[expect]\ndorps_max = 0", "line 7: dorps_max is unknown"),
        ("[expect]\ndrops = 0", "drops is unknown"),
        ("[expect]\ntrace_hash_max = 0", "trace_hash_max is unknown"),
        ("[expect]\ndrops_max = 'none'", "must be a number"),
        (
            "known.dorps_max = [{ seed = 1, aim = 0, value = 1 }]",
            "one figure",
        ),
        (
            "known.drops_max = [{ seed = 1, aim = 1, value = 1 }]",
            "beyond its aim",
        ),
        (
            "known.drops_max = [{ seed = 3, aim = 0, value = 1 }]",
            "seeds",
        ),
    ] {
        let error = file(tables).unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn removes_an_expectation_only_once() {
    let ci = "[ci]\nseeds = [1]\nwithout = ['drops_max']";
    let mut file = file(&format!("[expect]\ndrops_max = 0\nend_min = 1\n{ci}")).unwrap();
    let changes = ["seeds [1] instead of [1, 2]", "drops_max not checked"];
    assert_eq!(file.shrink().unwrap(), changes);
    assert!(file.expect.keys().eq(["end_min"]));
    let error = file.shrink().unwrap_err().to_string();
    assert_eq!(error, "ci.without names drops_max, which is not expected");
}

const SAMPLED: &str = "sampled.drops_max = { aim = 0, floor = 9, cause = 'crashes' }";

#[test]
fn floor_replaces_the_aim_at_its_size() {
    let mut file = file(&format!("expect.drops_max = 0\nci.{SAMPLED}")).unwrap();
    assert_eq!(run(&file, 1, Some(9)).judgement.expect_failed, ["drops"]);

    file.shrink().unwrap();
    assert_eq!(run(&file, 1, Some(9)).judgement, Judgement::default());
    for drops in [Some(10), None] {
        assert_eq!(run(&file, 1, drops).judgement.expect_failed, ["drops"]);
    }
}

#[test]
fn loss_of_quality_within_the_floor_fails_the_sample() {
    let mut file = file(SAMPLED).unwrap();
    let earlier: Vec<_> = (0..40)
        .map(|seed| run(&file, seed, Some(seed % 8)))
        .collect();
    file.stored = file.sample(&earlier);

    let failed = |drops: [u64; 8]| {
        let runs = drops.map(|drops| run(&file, 1, Some(drops)));
        file.judge_all(&runs).expect_failed
    };
    assert!(failed([0, 1, 3, 4, 5, 6, 7, 9]).is_empty());
    assert!(failed([0; 8]).is_empty());
    assert_eq!(failed([5, 6, 6, 7, 7, 7, 8, 8]), ["drops_max"]);
}

#[test]
fn rejects_unknown_samples_and_useless_floors() {
    for (from, to, message) in [
        ("drops", "dorps", "one figure"),
        ("9", "0", "beyond its aim"),
        ("9", "inf", "beyond its aim"),
    ] {
        let error = file(&SAMPLED.replace(from, to)).unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn empty_ci_table_restores_the_aim_of_a_sampled_figure() {
    let mut file = file(&format!("expect.drops_max = 0\n{SAMPLED}\n[ci.sampled]")).unwrap();
    file.shrink().unwrap();

    let limits: Vec<_> = file.bounds().map(|(_, bound)| bound.max).collect();
    assert_eq!(limits, [0.0]);
}

#[test]
fn ci_can_omit_a_sampled_figure() {
    let mut file = file(&format!("{SAMPLED}\nci.without = ['drops_max']")).unwrap();
    file.shrink().unwrap();
    assert_eq!(run(&file, 1, Some(10)).judgement, Judgement::default());
}
