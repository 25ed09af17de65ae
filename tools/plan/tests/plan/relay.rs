//! Tests the exact output, exit codes and messages of `opus-plan relay`.

use serde_json::{Value, json};

use crate::common::{self, Run, assert_contains};

/// Figure 5 of the paper, with ids that differ from their indices.
const FIGURE_5: &str = include_str!("common/figure5.json");

const TIGHT: &str = r#"{"format":"opus-relay-plan/1","feasible":true,
    "attainable":{"reliability":0.9865421181,"low":0.9865421181,"high":0.9865421181},
    "hot":[{"link":10,"mode":"eager"},{"link":11,"mode":"eager"},{"link":12,"mode":"eager"},
    {"link":13,"mode":"eager"},{"link":14,"mode":"eager"}],"standby":[],
    "predicted":{"reliability":0.9865421181,"low":0.9865421181,"high":0.9865421181,
    "tx_per_frame":4.93650719,"method":"exact"}}"#;

fn run(graph: &str, args: &str) -> Run {
    common::run("relay", graph, args)
}

fn answer(graph: &str, args: &str) -> Value {
    common::answer("relay", graph, args)
}

#[test]
fn figure_5_without_recovery_matches_exactly() {
    let args = "--target .98 --deadline-ms 35 --recovery off --json -";
    run(FIGURE_5, args).assert_prints(TIGHT);
}

#[test]
fn with_time_to_resend_one_path_is_enough() {
    let slack = answer(FIGURE_5, "--target .98");
    assert_eq!(slack["feasible"], json!(true));
    assert_eq!(slack["hot"].as_array().map(Vec::len), Some(3));
    let predicted = &slack["predicted"];
    assert!(predicted["reliability"].as_f64() >= Some(0.98), "{slack}");
    assert!(predicted["tx_per_frame"].as_f64() < Some(3.2), "{slack}");
    // The flooding bound uses each link once, so it does not depend on the plan.
    assert_eq!(slack["attainable"]["reliability"], json!(0.986_542_118_1));
}

#[test]
fn infeasible_target_is_reported_with_best_effort_plan() {
    let late = answer(FIGURE_5, "--target .999 --deadline-ms 35");
    assert_eq!(late["feasible"], json!(false));
    assert!(
        late["predicted"]["reliability"].as_f64() > Some(0.986),
        "{late}"
    );
    let never = answer(FIGURE_5, "--target .5 --deadline-ms 29");
    assert_eq!(never["feasible"], json!(false));
    assert_eq!(never["hot"], json!([]));
    assert_eq!(never["predicted"]["reliability"], json!(0.0));
    let home = answer(FIGURE_5, "--target 1 --to 0");
    assert_eq!(home["feasible"], json!(true));
    assert_eq!(home["hot"], json!([]));
}

#[test]
fn text_output_lists_links_and_predictions() {
    let run = run(FIGURE_5, "--target .98");
    assert_eq!(run.code, Some(0));
    for part in [
        "target 0.98 is met",
        "link 14: 3 to 4, eager",
        "sends/frame",
    ] {
        assert_contains(&run.stdout, part);
    }
}

#[test]
fn text_output_lists_retransmitting_nodes() {
    let run = run(FIGURE_5, "--target .98");
    let again = "standby  at node 3: the same link again";
    assert_contains(&run.stdout, again);
}

#[test]
fn ignores_unknown_fields_with_a_warning() {
    let typo = FIGURE_5.replacen("\"loss\"", "\"los\"", 1);
    let run = run(&typo, "--target .98 --json -");
    assert_eq!(run.code, Some(0));
    let warning = "opus-plan: warning: a link has \"los\", which has no effect";
    assert!(run.stderr.starts_with(warning), "{}", run.stderr);
    assert_eq!(run.stderr.lines().count(), 1);
    let plan: Value = serde_json::from_str(&run.stdout).expect("the answer is JSON");
    assert_eq!(plan["feasible"], json!(true));
}

#[test]
fn syntax_error_names_the_usual_causes() {
    let commented = format!("// Figure 5\n{FIGURE_5}");
    run(&commented, "--target .98").assert_refused("line 1 column 1; remove any comment");
    let pointed = FIGURE_5.replace("\"nodes\": 5", "\"nodes\": 5.0");
    run(&pointed, "--target .98").assert_refused("write integers as plain digits");
}

#[test]
fn huge_deadline_counts_as_infinite() {
    let long = FIGURE_5.replace("\"delay_ms\": 10.0", "\"delay_ms\": 1e308");
    assert_ne!(long, FIGURE_5);
    for deadline in ["1e308", "inf"] {
        let plan = answer(&long, &format!("--target .98 --deadline-ms {deadline}"));
        assert_eq!(plan["feasible"], json!(true), "{plan}");
    }
    let late = answer(&long, "--target .98 --deadline-ms 100");
    assert_eq!(late["hot"], json!([]));
}

#[test]
fn rejects_invalid_input_with_a_reason() {
    let of = |graph: &str, args: &str| {
        let run = run(graph, args);
        assert_eq!((run.code, run.stdout.as_str()), (Some(2), ""), "{args}");
        run.stderr
    };
    for target in ["1.01", "-0.1", "nan", "most"] {
        let why = of(FIGURE_5, &format!("--target {target}"));
        assert!(
            why.contains("must be a probability between 0 and 1"),
            "{why}"
        );
    }
    assert!(of(FIGURE_5, "").contains("--target"));
    assert!(of(FIGURE_5, "--target .9 --recovery maybe").contains("on, off"));
    let why = of("{", "--target .9");
    assert!(
        why.starts_with("opus-plan relay: - is not a valid graph"),
        "{why}"
    );
    let why = of(FIGURE_5, "--target .9 --to 9");
    assert!(why.contains("destination 9 does not exist"), "{why}");
}
