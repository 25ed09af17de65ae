//! Tests the output and exit codes of `opus-testnet run`.

use std::{fs, path::Path, process::Command};

use serde_json::Value;
use tempfile::TempDir;

const SCENARIO: &str = "name = 'small'\nclaim = 'small'\ntopology = 'transit-stub'\nnodes = 8\n\
                        duration_s = 30\nseeds = [1, 2]\n[expect]\nunattached_end = 0\n";

/// Runs `scenario` in `folder`, asserts the exit `code`, and returns standard error.
#[track_caller]
fn exits_with(code: i32, folder: &Path, scenario: &str, args: &str) -> String {
    let (actual, stderr) = run(folder, scenario, args);
    assert_eq!(actual, Some(code), "{args}: {stderr}");
    stderr
}

/// Runs `scenario` in `folder`, and returns the exit code and standard error.
fn run(folder: &Path, scenario: &str, args: &str) -> (Option<i32>, String) {
    fs::write(folder.join("small.toml"), scenario).expect("a temporary folder can be written");
    let output = Command::new(env!("CARGO_BIN_EXE_opus-testnet"))
        .current_dir(folder)
        .env_remove("OPUS_SEED")
        .args(["run", "small.toml"])
        .args(args.split_whitespace())
        .output()
        .expect("the program was built");
    (
        output.status.code(),
        String::from_utf8_lossy(&output.stderr).into_owned(),
    )
}

fn json(file: &Path) -> Value {
    let text = fs::read_to_string(file).expect("it was written");
    serde_json::from_str(&text).expect("it is JSON")
}

#[test]
fn passing_scenario_exits_with_0_and_writes_outputs() {
    let folder = TempDir::new().unwrap();
    let args = "--seed 7 --json r.json --out out --dump-matrix m.txt";
    exits_with(0, folder.path(), SCENARIO, args);
    let result = json(&folder.path().join("r.json"));
    assert_eq!((&result["seed"], &result["nodes"]), (&7.into(), &8.into()));
    assert_eq!(result["expect_failed"], Value::Array(Vec::new()));
    assert_eq!(result["parent"][0], Value::Null);
    let html = fs::read_to_string(folder.path().join("out/report.html")).unwrap();
    assert!(html.contains("<svg") && !html.contains("<script"), "{html}");
    let trace = fs::read(folder.path().join("out/trace.cbor")).unwrap();
    assert_eq!(trace.first(), Some(&0x85), "an array of five");
    let csv = fs::read_to_string(folder.path().join("out/history.csv")).unwrap();
    assert_eq!(
        csv.lines().count(),
        7,
        "expected a header and one row per 5 of the 30 seconds"
    );
    let again = "--seed 7 --json again.json --matrix m.txt --encode";
    exits_with(0, folder.path(), SCENARIO, again);
    let again = json(&folder.path().join("again.json"));
    assert_eq!(
        again["trace_hash"], result["trace_hash"],
        "equal delays must give the same run"
    );
}

#[test]
fn failed_expectation_is_named_and_exits_with_1() {
    let folder = TempDir::new().unwrap();
    let text = format!("{SCENARIO}rdp_max = 0.5\n");
    exits_with(1, folder.path(), &text, "--json r.json");
    let result = json(&folder.path().join("r.json"));
    assert_eq!(result["expect_failed"], Value::from(vec!["rdp_max"]));
    assert_eq!(result["runs"].as_array().map(Vec::len), Some(2));
}

#[test]
fn invalid_input_is_explained_and_exits_with_2() {
    let folder = TempDir::new().unwrap();
    let unknown = SCENARIO.replace("duration_s", "durations");
    let cases = [
        (unknown.as_str(), "", "line 5"),
        (SCENARIO, "--alpha 0.9", "alpha must be 1 to 16"),
        (SCENARIO, "--matrix none.txt", "cannot read none.txt"),
        (SCENARIO, "--bogus", "--bogus"),
    ];
    for (text, args, message) in cases {
        let stderr = exits_with(2, folder.path(), text, args);
        assert!(stderr.contains(message), "{args}: {stderr}");
    }
}

const HIERARCHY: &str = "kind = 'dicast'\nname = 'small'\nclaim = 'small'\nnodes = 60\n\
    sizes = [60, 90]\nduration_s = 66\nseeds = [1]\nstart_s = 5.0\nloss = 0.0\njitter = 0.0\n\
    steady_s = [40, 60]\n[ci]\nsizes = [30, 40]\nwithout = ['formed_s_max']\n\
    [expect]\nformed_s_max = 0\nfence_violations_max = 0\n";

#[test]
fn hierarchy_scenario_writes_report_and_lists_ci_overrides() {
    let folder = TempDir::new().unwrap();
    let args = "--ci --out out --json r.json";
    let stderr = exits_with(0, folder.path(), HIERARCHY, args);
    let notice =
        "small: reduced for CI: sizes [30, 40] instead of [60, 90]; formed_s_max not checked";
    assert!(stderr.contains(notice), "{stderr}");
    let result = json(&folder.path().join("r.json"));
    assert_eq!(result["runs"][1]["nodes"], 40);
    assert_eq!(result["bytes_over_first"][0][0], 1.0);
    assert!(result["runs"][0]["state_bytes_leaf_p99"].as_u64() > Some(1_000));
    let html = fs::read_to_string(folder.path().join("out/report.html")).unwrap();
    assert!(
        html.contains("<polyline") && !html.contains("<script"),
        "{html}"
    );
    let csv = fs::read_to_string(folder.path().join("out/history.csv")).unwrap();
    assert_eq!(csv.lines().count(), 1 + 2 * 66);
    exits_with(1, folder.path(), HIERARCHY, "--nodes 30 --json r.json");
    let result = json(&folder.path().join("r.json"));
    assert_eq!(result["expect_failed"], Value::from(vec!["formed_s"]));
}

#[test]
#[ignore = "slow"]
fn sizes_report_cpu_time_and_threads_keep_the_trace() {
    let folder = TempDir::new().unwrap();
    let runs = ["1", "2"].map(|threads| {
        let args = format!("--sizes 20,40 --threads {threads} --json r.json");
        let (code, stderr) = run(folder.path(), HIERARCHY, &args);
        assert!(matches!(code, Some(0 | 1)), "{stderr}");
        json(&folder.path().join("r.json"))["runs"][1].clone()
    });
    assert_eq!(runs[0]["nodes"], 40);
    assert!(runs[0]["cpu_s"].as_f64() > Some(0.0));
    assert_eq!(runs[0]["trace_hash"], runs[1]["trace_hash"]);
    for (flag, value) in [("--sizes", "20,40"), ("--threads", "0")] {
        let stderr = exits_with(2, folder.path(), SCENARIO, &format!("{flag} {value}"));
        assert!(stderr.contains(flag), "{stderr}");
    }
}

#[test]
fn market_scenario_is_checked_per_seed_and_by_median() {
    let folder = TempDir::new().unwrap();
    let scenario = "kind = 'market'\nname = 'small'\nclaim = 'small'\nseeds = [1, 2]\n\
                    [trial.figure3]\nslots = 24\nrounds = 5\n\
                    [expect]\nslots_off_max = 0\nrounds_to_99_median_max = 0\n";
    let (code, stderr) = run(folder.path(), scenario, "--json r.json");
    assert_eq!(
        code,
        Some(1),
        "an even split is far from the optimum: {stderr}"
    );
    let result = json(&folder.path().join("r.json"));
    assert_eq!(result["expect_failed"][0], "rounds_to_99_median");
    let runs = &result["runs"];
    assert_eq!(runs[1]["expect_failed"], Value::Array(Vec::new()));
    assert_eq!(runs[1]["path"][0], serde_json::json!([12, 12]));
    assert_eq!(runs[1]["ledger_error"], 0, "cells charge what regions pay");
    let stderr = exits_with(2, folder.path(), scenario, "--nodes 9");
    assert!(stderr.contains("nodes"), "{stderr}");
}

#[test]
fn seed_range_replaces_the_listed_seeds() {
    let folder = TempDir::new().unwrap();
    for (range, seeds) in [("4..7", vec![4, 5, 6]), ("4..=5", vec![4, 5])] {
        let args = format!("--seeds {range} --json r.json");
        exits_with(0, folder.path(), SCENARIO, &args);
        let result = json(&folder.path().join("r.json"));
        assert_eq!(result["runs"][1]["seed"], 5);
        assert_eq!(result["seeds"], Value::from(seeds));
    }
    for range in ["4", "7..4", "4..4", "0..9999999999"] {
        exits_with(2, folder.path(), SCENARIO, &format!("--seeds {range}"));
    }
}

#[test]
#[ignore = "slow"]
fn known_miss_is_printed_and_fails_when_it_changes() {
    let folder = TempDir::new().unwrap();
    let line = "known miss: small, seed 2: nodes_max is 5, measured 8";
    for (miss, expected) in [
        ("aim = 5, value = 8", 0),
        ("aim = 5, value = 7", 1),
        ("aim = 8, value = 9", 1),
    ] {
        let text = format!("{SCENARIO}[known]\nnodes_max = [{{ seed = 2, {miss} }}]");
        let (code, stderr) = run(folder.path(), &text, "--json -");
        assert_eq!(code, Some(expected), "{miss}: {stderr}");
        assert_eq!(stderr.lines().any(|it| it == line), expected == 0);
    }
}

#[test]
#[ignore = "slow"]
fn recorded_sample_passes_other_seeds_and_fails_worse_runs() {
    let folder = TempDir::new().unwrap();
    let folder = folder.path();
    let text = format!("{SCENARIO}[sampled]\nnodes_max = {{ aim = 5, floor = 9, cause = 'size' }}");
    assert!(exits_with(0, folder, &text, "--json -").contains("compared with no sample"));

    exits_with(0, folder, &text, "--seeds 0..8 --record");
    let notice = exits_with(0, folder, &text, "--seeds 8..16 --json -");
    assert!(
        notice.contains("0 of 8 runs (size); median 8, worst 8; p = 1.0"),
        "{notice}"
    );

    let worse = text.replace("nodes = 8", "nodes = 9");
    exits_with(0, folder, &worse, "--seed 8");
    exits_with(1, folder, &worse, "--seeds 8..16");
    exits_with(2, folder, &text, "--nodes 9 --record");
    exits_with(2, folder, &text, "--seeds 0..7 --record");
    exits_with(1, folder, &worse, "--seeds 0..8 --record");

    fs::write(folder.join("samples/small.toml"), "damaged").unwrap();
    assert!(exits_with(2, folder, &text, "").contains("invalid sample in samples/small.toml"));
}

#[test]
#[ignore = "slow: 16 runs of a market"]
fn stored_sample_passes_other_seeds_and_detects_lost_messages() {
    let scenario = include_str!("../../../scenarios/market-flash-crowd.toml");
    let sample = include_str!("../../../scenarios/samples/market-flash-crowd.ci.toml");
    let folder = TempDir::new().unwrap();
    let folder = folder.path();
    fs::create_dir(folder.join("samples")).unwrap();
    fs::write(folder.join("samples/small.ci.toml"), sample).unwrap();

    // The sample has the seeds 1 to 40.
    let args = "--ci --seeds 41..=48 --json -";
    let notice = exits_with(0, folder, scenario, args);
    assert!(notice.contains("against the stored sample"), "{notice}");

    let lossy = scenario.replace("loss = 0.01", "loss = 0.2");
    let notice = exits_with(1, folder, &lossy, args);
    assert!(notice.contains("p = 0.000"), "{notice}");
}
