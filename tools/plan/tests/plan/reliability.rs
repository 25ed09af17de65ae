//! Tests the exact output, exit codes and messages of `opus-plan reliability`.

use serde_json::{Value, json};

use crate::common::{self, Run, assert_contains};

/// Figure 5 of the paper, with ids that differ from their indices.
const FIGURE_5: &str = include_str!("common/figure5.json");

const ANSWER: &str = r#"{"format":"opus-reliability/1","method":"exact",
    "reliability":0.9865421181,"low":0.9865421181,"high":0.9865421181,"confidence":1.0,
    "bounds":{"low":0.931491,"high":0.99},"scenarios":0,"seed":0}"#;

fn run(graph: &str, args: &str) -> Run {
    common::run("reliability", graph, args)
}

fn answer(graph: &str, args: &str) -> Value {
    common::answer("reliability", graph, args)
}

/// A ladder of `steps` rungs: each node leads to both nodes of the next step and across.
fn ladder(steps: usize, loss: f64) -> String {
    let mut links = Vec::new();
    let mut link = |from: usize, to: usize, delay_ms: f64| {
        let id = links.len();
        links.push(
            json!({"id": id, "from": from, "to": to, "delay_ms": delay_ms, "loss": loss,
            "groups": [id % 5]}),
        );
    };
    for step in 0..steps {
        let (left, right) = (2 * step, 2 * step + 1);
        link(left, right, 1.0);
        link(right, left, 1.0);
        for (from, to, delay_ms) in [
            (left, left + 2, 2.0),
            (right, right + 2, 2.0),
            (left, right + 2, 3.0),
            (right, left + 2, 3.5),
        ] {
            link(from, to, delay_ms);
        }
    }
    let groups: Vec<Value> = (0..5)
        .map(|id| json!({"id": id, "outage": 0.001}))
        .collect();
    json!({"format": "opus-graph/1", "nodes": 2 * steps + 2, "groups": groups, "links": links,
        "source": 0, "destination": 2 * steps, "deadline_ms": 3.0 * steps as f64})
    .to_string()
}

#[test]
fn figure_5_matches_exactly() {
    run(FIGURE_5, "--json -").assert_prints(ANSWER);
}

#[test]
fn options_override_the_flow() {
    let to_j = answer(FIGURE_5, "--to 3");
    assert_eq!(to_j["reliability"], json!(0.996_507_19));
    assert_eq!(
        answer(FIGURE_5, "--deadline-ms 29.9")["reliability"],
        json!(0.0)
    );
    assert_eq!(answer(FIGURE_5, "--from 4")["reliability"], json!(1.0));
}

#[test]
#[ignore = "slow"]
fn large_networks_are_sampled_reproducibly() {
    let graph = ladder(10, 0.2);
    let drawn = answer(&graph, "--seed 7 --confidence 0.99 --scenarios 70000");
    assert_eq!(drawn["method"], "strata");
    assert_eq!(drawn["seed"], json!(7));
    assert_eq!(drawn["confidence"], json!(0.99));
    assert_eq!(drawn["scenarios"], json!(73_728));
    let figure = |of: &Value, key: &str| of[key].as_f64().expect("it is a number");
    assert!(figure(&drawn, "high") - figure(&drawn, "low") <= 0.004);
    let again = answer(&graph, "--seed 7 --confidence 0.99 --scenarios 70000");
    assert_eq!(again, drawn);
    let other = answer(&graph, "--seed 8");
    assert_ne!(other["reliability"], drawn["reliability"]);
    assert!(figure(&other, "low") <= figure(&drawn, "high"));
    assert!(figure(&drawn, "low") <= figure(&other, "high"));
}

#[test]
fn prints_a_table_by_default() {
    let run = run(FIGURE_5, "");
    assert_eq!(run.code, Some(0));
    assert_contains(&run.stdout, "within 100 ms, over 5 links");
    assert_contains(&run.stdout, "0.9865421181  exact");
}

#[test]
fn invalid_input_is_explained_and_exits_with_2() {
    for (args, why) in [
        ("--to 9", "destination 9 does not exist"),
        ("--deadline-ms nan", "deadline NaN ms"),
        ("--confidence 1", "must be a probability"),
        ("--scenarios=-1", "--scenarios"),
    ] {
        run(FIGURE_5, args).assert_refused(why);
    }
    let loss = "\"loss\": 0.01";
    for (old, new, why) in [
        (
            "\"to\": 4",
            "\"to\": 3",
            "link 14 leads from node 3 to itself",
        ),
        (loss, "\"loss\": NaN", "is not a valid graph"),
        (loss, "\"loss\": 1.01", "link 14 has loss 1.01"),
        (loss, "\"groups\": [1]", "link 14 is in group 1"),
        ("]", "", "is not a valid graph"),
    ] {
        run(&FIGURE_5.replace(old, new), "").assert_refused(why);
    }
}
