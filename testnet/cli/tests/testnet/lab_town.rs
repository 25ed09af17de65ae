//! Tests the output and the exit codes of `opus-testnet lab-town`.

use std::process::{Command, Output};

use serde_json::Value;

#[test]
#[ignore = "slow"]
fn tiny_town_reports_every_phase_as_json() {
    let output = lab_town(&["--homes", "5", "--json"]);
    assert!(output.status.success(), "{output:?}");

    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(result["servers"], 1);
    for figure in [
        "/formed_s",
        "/idle/median_home",
        "/feed/joined_s",
        "/service/slowest_s",
    ] {
        let value = result.pointer(figure).and_then(Value::as_f64);
        assert!(value > Some(0.0), "{figure} in {result}");
    }
}

#[test]
fn rejects_town_without_servers() {
    assert_eq!(lab_town(&["--servers", "0"]).status.code(), Some(2));
}

fn lab_town(args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_opus-testnet"));
    command.arg("lab-town").args(args).output().unwrap()
}
