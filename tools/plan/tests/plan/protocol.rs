//! Tests the JSON output and exit codes of `opus-plan allocate --protocol`.

use std::{fs, process::Command};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::Run;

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

/// Runs `opus-plan allocate` in `folder`, on a file that holds `instance`.
fn plan(folder: &TempDir, instance: &str, args: &str) -> Run {
    fs::write(folder.path().join("instance.json"), instance).expect("it can be written");
    let mut command = Command::new(env!("CARGO_BIN_EXE_opus-plan"));
    command
        .current_dir(folder.path())
        .args(["allocate", "instance.json"]);
    command.args(args.split(' '));
    command.output().expect("it runs").into()
}

fn answer(run: &Run) -> Value {
    assert_eq!(run.code, Some(0), "{}", run.stderr);
    serde_json::from_str(&run.stdout).expect("it is JSON")
}

#[test]
fn higher_demand_moves_one_slot_in_first_round() {
    let folder = TempDir::new().unwrap();
    let before = plan(&folder, &instance(3.0), "--json -");
    fs::write(folder.path().join("previous.json"), before.stdout).unwrap();
    let crowded = instance(9.0);
    let args = "--incremental previous.json --protocol --rounds 20 --json -";
    let output = plan(&folder, &crowded, args);
    let run = answer(&output);
    assert_eq!(run["format"], "opus-market-run/1");
    assert_eq!(run["start"]["utility"], 10.883_654);
    let utility = run["utility"].as_array().expect("one a round");
    assert_eq!(utility.len(), 20);
    assert!(utility.iter().all(|value| value == 11.086_005));
    let trades = json!([
        {"round": 1, "gain": 0.202_351, "moves": [[1, 1, 1, -1, 1], [0, 0, -1, 1, 1]]}
    ]);
    assert_eq!(run["trades"], trades);
    assert_eq!(
        run["z"],
        json!([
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
        plan(&folder, &crowded, args).stdout,
        "equal seeds, equal output"
    );
}

#[test]
fn reaches_optimum_despite_delay_and_loss() {
    let folder = TempDir::new().unwrap();
    let best = answer(&plan(&folder, &instance(9.0), "--json -"));
    let args = "--protocol --staleness 8 --loss 0.3 --seed 7 --json -";
    let run = answer(&plan(&folder, &instance(9.0), args));
    assert_eq!(run["seed"], 7);
    assert_eq!(run["start"]["utility"], 0.0);
    assert_eq!(run["utility"][29], best["utility"]);
    assert!(run["messages"]["lost"].as_u64() > Some(0));
}

#[test]
fn run_options_require_protocol_and_valid_values() {
    let folder = TempDir::new().unwrap();
    for args in [
        "--rounds 5",
        "--protocol --loss 1",
        "--protocol --loss NaN",
        "--protocol --rounds 0",
        "--protocol --staleness -1",
    ] {
        let output = plan(&folder, &instance(3.0), args);
        assert_eq!(output.code, Some(2), "{args}");
        assert!(output.stdout.is_empty() && !output.stderr.is_empty());
    }
    let output = plan(&folder, "{}", "--protocol");
    assert_eq!((output.code, output.stdout.as_str()), (Some(2), ""));
    assert!(output.stderr.starts_with("error: "));
}

#[test]
fn no_trades_without_cells() {
    let folder = TempDir::new().unwrap();
    let text = r#"{"format":"opus-market/1","apps":[{"utility":{"curve":"linear"}}],
        "regions":[{"demand":[3]}],"delay_ms":[[]],"cells":[]}"#;
    let run = answer(&plan(&folder, text, "--protocol --rounds 12 --json -"));
    assert_eq!(run["z"], json!([]));
    assert_eq!(run["trades"], json!([]));
    assert_eq!(run["utility"][11], 0.0);
}
