//! Tests the exact output, exit codes and messages of `opus-plan allocate`.

use std::path::Path;

use serde_json::{Value, json};

use crate::common::{self, Run, assert_contains};

const EXAMPLE: &str = r#"{"format":"opus-market/1",
    "apps":[{"name":"web","utility":{"curve":"log","a":6,"cap":1.5},"delay_cost":0.004},
    {"name":"db","utility":{"curve":"pwl","points":[[0,0],[0.5,0.8],[1,1]],"scale":2.0},
    "delay_cost":0.02}],
    "regions":[{"name":"eu","home":0,"demand":[3.0,1.0]},{"name":"us","home":1,"demand":[2.0,2.0]}],
    "delay_ms":[[0,40],[40,0]],
    "cells":[{"name":"eu","slots":2,"reserve":0.05},{"name":"us","slots":4,"reserve":0.05}]}"#;

const ALLOTMENT: &str = r#"{"format":"opus-allotment/1","z":[[0,0,0,1],[0,0,1,1],[0,1,1,1],
    [1,0,0,1],[1,1,1,2]],"utility":9.446091,"upper_bound":9.446091,"gap":0.0,
    "prices":[0.735171,0.575171],"moves":6,"floors":[]}"#;

fn run(instance: &str, args: &str) -> Run {
    common::run("allocate", instance, args)
}

fn answer(instance: &str, args: &str) -> Value {
    common::answer("allocate", instance, args)
}

/// Returns the example with one replacement.
fn with(old: &str, new: &str) -> String {
    assert!(EXAMPLE.contains(old), "{old}");
    EXAMPLE.replacen(old, new, 1)
}

/// Writes a previous allotment to a file, and returns the flag that reads it.
fn earlier(dir: &Path, answer: &str) -> String {
    let file = dir.join("earlier.json");
    std::fs::write(&file, answer).expect("the directory is there");
    format!("--incremental {}", file.display())
}

#[test]
fn refuses_endless_file_and_escapes_names() {
    run(EXAMPLE, "--incremental /dev/zero").assert_refused("too large");
    let shown = run(&EXAMPLE.replace("web", r"w\u001b[2J\nb"), "").stdout;
    assert_contains(&shown, r"w\u{1b}[2J\nb");
}

#[test]
fn example_output_matches_exactly() {
    run(EXAMPLE, "--json -").assert_prints(ALLOTMENT);
}

#[test]
fn incremental_run_moves_only_affected_slots() {
    let dir = tempfile::tempdir().unwrap();
    let args = earlier(dir.path(), ALLOTMENT);
    let same = answer(EXAMPLE, &args);
    assert_eq!(same["moves"], json!(0));
    assert_eq!(same["utility"], json!(9.446_091));
    let more = with("[3.0,1.0]", "[9.0,1.0]");
    let moved = answer(&more, &args);
    assert_eq!(moved["moves"], json!(2));
    assert_eq!(moved["utility"], json!(11.086_005));
    // The move gains 0.202351.
    let kept = answer(&more, &format!("{args} --eps 0.21"));
    assert_eq!(kept["moves"], json!(0));
    assert_eq!(kept["utility"], json!(10.883_654));
    assert!(kept["gap"].as_f64() > Some(0.01), "{kept}");
    let costly = more.replace("\"cap\":1.5}", "\"cap\":1.5},\"move_cost\":126");
    assert_eq!(answer(&costly, &args)["moves"], json!(0));
}

#[test]
fn why_reports_shortfall_and_loser_per_cell() {
    let row = |at: &str, value: f64, price: f64, short_by: f64| {
        json!({"at": at, "why": "held", "value": value, "price": price, "short_by": short_by,
            "loses": "web"})
    };
    let result = answer(EXAMPLE, "--why web");
    let expected = json!([
        row("eu", 0.518_738, 0.735_171, 0.216_433),
        row("us", 0.575_171, 0.575_171, 0.0),
    ]);
    assert_eq!(result["why"], expected);
    let db = answer(EXAMPLE, "--why db");
    assert_eq!(db["why"][0]["loses"], "web");
    let dead = answer(&with(r#""slots":2"#, r#""slots":0"#), "--why db");
    assert_eq!(
        dead["why"][0],
        json!({"at": "eu", "why": "no-cell", "value": null, "price": null, "short_by": null,
            "loses": null})
    );
    let unknown = run(EXAMPLE, "--why cache --json -");
    assert_eq!((unknown.code, unknown.stdout.as_str()), (Some(2), ""));
    let expected = "error: --why \"cache\": no such app; use an app name from the instance\n";
    assert_eq!(unknown.stderr, expected);
}

#[test]
fn skips_empty_and_unreachable_cells() {
    let dead = answer(&with("\"slots\":2", "\"slots\":0"), "");
    let rows = dead["z"].as_array().unwrap();
    assert!(rows.iter().all(|row| row[2] == json!(1)), "{dead}");
    assert_eq!(dead["gap"], json!(0.0));
    let cut = answer(&with("[40,0]]", "[null,0]]"), "");
    let rows = cut["z"].as_array().unwrap();
    assert!(
        !rows
            .iter()
            .any(|row| (&row[1], &row[2]) == (&json!(1), &json!(0)))
    );
}

#[test]
fn meets_floors_first_and_reports_shortfalls() {
    let floor = |slots: u64| {
        with(
            "\"delay_cost\":0.02",
            &format!("\"delay_cost\":0.02,\"floor\":{slots}"),
        )
    };
    let met = answer(&floor(5), "");
    assert_eq!(met["floors"], json!([{"app": 1, "asked": 5, "met": 5}]));
    assert_eq!(met["gap"], json!(0.0));
    let short = answer(&floor(7), "");
    assert_eq!(short["floors"], json!([{"app": 1, "asked": 7, "met": 6}]));
    assert_eq!(short["upper_bound"], json!(null));
    assert_eq!(short["gap"], json!(null));
}

#[test]
fn empty_instance_gives_empty_allotment() {
    let empty = r#"{"format":"opus-market/1","apps":[],"regions":[],"delay_ms":[],"cells":[]}"#;
    let expected = r#"{"format":"opus-allotment/1","z":[],"utility":0.0,"upper_bound":0.0,
        "gap":0.0,"prices":[],"moves":0,"floors":[]}"#;
    assert_eq!(run(empty, "--json -").stdout, common::one_line(expected));
}

/// The text to replace in the example, its replacement, and the expected error.
const BAD: &[(&str, &str, &str)] = &[
    (
        "[0.5,0.8],[1,1]",
        "[0.5,0.6],[1,0.8],[2,1.7]",
        "error: app \"db\": not concave at points 1, 2, 3: slopes 0.4 then 0.9",
    ),
    (
        "opus-market/1",
        "opus-market/2",
        "error: format \"opus-market/2\"",
    ),
    (
        "\"log\"",
        "\"cubic\"",
        "error: app \"web\": curve \"cubic\" is unknown",
    ),
    (
        "\"a\":6",
        "\"b\":6",
        "error: app \"web\": curve \"log\" needs \"a\"",
    ),
    (
        "\"scale\":2.0",
        "\"scale\":1e300",
        "error: app \"db\": its greatest value is 1e300",
    ),
    ("[3.0,1.0]", "[3.0]", "error: region \"eu\" has 1 demands"),
    (
        "[3.0,1.0]",
        "[3.0,-1.0]",
        "error: region \"eu\": demand for \"db\" is -1",
    ),
    (
        "[[0,40],[40,0]]",
        "[[0,40]]",
        "error: delay_ms: 1 rows for 2 regions",
    ),
    (
        "[[0,40]",
        "[[0]",
        "error: delay_ms[0]: 1 delays for 2 cells",
    ),
    (
        "[[0,40]",
        "[[0,-40]",
        "error: region \"eu\": delay to cell 1 is -40",
    ),
    (
        "\"slots\":2",
        "\"slots\":2.5",
        "error: cell \"eu\": slots is 2.5",
    ),
    (
        "\"home\":1",
        "\"home\":2",
        "error: region \"us\": home is 2, which is no cell",
    ),
    (
        "\"reserve\":0.05",
        "\"reserve\":NaN",
        "error: - is not a valid market instance",
    ),
    (
        "\"delay_cost\":0.004",
        "\"delay\":\"share\"",
        "error: app \"web\": delay",
    ),
];

#[test]
fn rejects_invalid_instances_with_empty_output() {
    for (old, new, message) in BAD {
        let run = run(&with(old, new), "--json -");
        assert_eq!((run.code, run.stdout.as_str()), (Some(2), ""), "{new}");
        assert!(run.stderr.starts_with(message), "{new}: {}", run.stderr);
    }
}

#[test]
fn rejects_allotment_of_another_instance() {
    let dir = tempfile::tempdir().unwrap();
    for (old, new, message) in [
        (
            "[0,1,1,1]",
            "[0,1,2,1]",
            "z[2]: cell is 2, but must be below 2",
        ),
        ("[0.735171,0.575171]", "[0.7]", "prices: 1 for 2 cells"),
        (
            "opus-allotment",
            "opus-graph",
            "format \"opus-graph/1\" is unknown",
        ),
    ] {
        let args = earlier(dir.path(), &ALLOTMENT.replace(old, new));
        run(EXAMPLE, &args).assert_refused(message);
    }
}

#[test]
fn prints_warnings_alongside_the_result() {
    let hull = with(
        "[0.5,0.8],[1,1]]",
        "[0.5,0.1],[1,1]],\"hull\":true,\"colour\":1",
    );
    let run = run(&hull, "");
    assert_eq!(run.code, Some(0));
    assert_contains(&run.stderr, "warning: a utility has \"colour\"");
    assert_contains(&run.stderr, "app \"db\": points were replaced");
    assert!(run.stdout.starts_with("Utility "), "{}", run.stdout);
}
