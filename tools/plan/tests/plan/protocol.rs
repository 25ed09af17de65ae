//! Tests the JSON output and exit codes of `opus-plan allocate --protocol`.

use std::{fs, path::PathBuf, process::Output};

use serde_json::Value;

/// Returns two applications in two regions. `demand` is that of the first in the first region.
fn instance(demand: f64) -> String {
    format!(
        r#"{{"format":"opus-market/1",
 "apps":[{{"name":"web","utility":{{"curve":"log","a":6,"cap":1.5}},"delay_cost":0.004}},
  {{"name":"db","utility":{{"curve":"pwl","points":[[0,0],[0.5,0.8],[1,1]],"scale":2.0}},
   "delay_cost":0.02}}],
 "regions":[{{"name":"eu","home":0,"demand":[{demand},1.0]}},
  {{"name":"us","home":1,"demand":[2.0,2.0]}}],"delay_ms":[[0,40],[40,0]],
 "cells":[{{"name":"eu","slots":2,"reserve":0.05}},{{"name":"us","slots":4,"reserve":0.05}}]}}"#
    )
}

struct Files(tempfile::TempDir);

impl Files {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a directory of our own"))
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.0.path().join(name);
        fs::write(&path, text).expect("it can be written");
        path
    }
}

fn plan(file: &PathBuf, args: &[&str]) -> Output {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_opus-plan"));
    command.arg("allocate").arg(file).args(args);
    command.output().expect("it runs")
}

fn json(output: &Output) -> Value {
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{error}");
    serde_json::from_slice(&output.stdout).expect("it is JSON")
}

#[test]
fn higher_demand_moves_one_slot_in_first_round() {
    let files = Files::new();
    let before = plan(
        &files.write("before.json", &instance(3.0)),
        &["--json", "-"],
    );
    let before = files.write("previous.json", &String::from_utf8_lossy(&before.stdout));
    let before = before.to_str().expect("a plain path");
    let crowded = files.write("crowded.json", &instance(9.0));
    let args = [
        "--incremental",
        before,
        "--protocol",
        "--rounds",
        "20",
        "--json",
        "-",
    ];
    let output = plan(&crowded, &args);
    let run = json(&output);
    assert_eq!(run["format"], "opus-market-run/1");
    assert_eq!(run["start"]["utility"], 10.883_654);
    let utility = run["utility"].as_array().expect("one a round");
    assert_eq!(utility.len(), 20);
    assert!(utility.iter().all(|value| value == 11.086_005));
    let trades = serde_json::json!([
        {"round": 1, "gain": 0.202_351, "moves": [[1, 1, 1, -1, 1], [0, 0, -1, 1, 1]]}
    ]);
    assert_eq!(run["trades"], trades);
    assert_eq!(
        run["z"],
        serde_json::json!([
            [0, 0, 0, 1],
            [0, 0, 1, 2],
            [0, 1, 1, 1],
            [1, 0, 0, 1],
            [1, 1, 1, 1]
        ])
    );
    let certificates = run["certificates"].as_array().expect("one an epoch");
    assert_eq!(certificates.len(), 2);
    for (certificate, epoch) in certificates.iter().zip(1..) {
        assert_eq!(certificate["epoch"], epoch);
        assert_eq!(certificate["round"], 10 * epoch);
        let figure = |key: &str| certificate[key].as_f64().expect("a number");
        assert!(figure("upper_bound") >= 11.086_005);
        assert!(figure("gap") <= 0.001, "{certificate}");
    }
    assert_eq!(run["messages"]["price"], 40);
    assert_eq!(
        output.stdout,
        plan(&crowded, &args).stdout,
        "equal seeds, equal output"
    );
}

#[test]
fn reaches_optimum_despite_delay_and_loss() {
    let files = Files::new();
    let file = files.write("instance.json", &instance(9.0));
    let best = json(&plan(&file, &["--json", "-"]));
    let weather = [
        "--staleness",
        "8",
        "--loss",
        "0.3",
        "--seed",
        "7",
        "--json",
        "-",
    ];
    let run = json(&plan(&file, &[&["--protocol"], &weather[..]].concat()));
    assert_eq!(run["seed"], 7);
    assert_eq!(run["start"]["utility"], 0.0);
    assert_eq!(run["utility"][29], best["utility"]);
    assert!(run["messages"]["lost"].as_u64() > Some(0));
}

#[test]
fn run_options_require_protocol_and_valid_values() {
    let files = Files::new();
    let file = files.write("instance.json", &instance(3.0));
    for args in [
        &["--rounds", "5"][..],
        &["--protocol", "--loss", "1"],
        &["--protocol", "--loss", "NaN"],
        &["--protocol", "--rounds", "0"],
        &["--protocol", "--staleness", "-1"],
    ] {
        let output = plan(&file, args);
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        assert!(output.stdout.is_empty() && !output.stderr.is_empty());
    }
    let file = files.write("wrong.json", "{}");
    let output = plan(&file, &["--protocol"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(output.stdout.is_empty());
    assert!(output.stderr.starts_with(b"error: "));
}

#[test]
fn no_trades_without_cells() {
    let files = Files::new();
    let text = r#"{"format":"opus-market/1","apps":[{"utility":{"curve":"linear"}}],
        "regions":[{"demand":[3]}],"delay_ms":[[]],"cells":[]}"#;
    let file = files.write("empty.json", text);
    let run = json(&plan(
        &file,
        &["--protocol", "--rounds", "12", "--json", "-"],
    ));
    assert_eq!(
        (&run["z"], &run["trades"]),
        (&Value::from([0; 0]), &Value::from([0; 0]))
    );
    assert_eq!(run["utility"][11], 0.0);
}
