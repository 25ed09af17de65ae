//! The program `opus-demo`, as a user runs it.

#![cfg(test)]

use std::{
    fs,
    path::Path,
    process::{Command, Output},
};

#[test]
#[ignore = "slow"]
fn small_network_passes_and_writes_its_report() {
    let dir = tempfile::tempdir().unwrap();
    let report = dir.path().join("new/demo.html");

    let output = demo(&report);
    assert!(output.status.success(), "{output:?}");

    let html = fs::read_to_string(report).unwrap();
    for text in ["on 8 nodes", "Passed", "seed 3"] {
        assert!(html.contains(text), "no {text:?} in the report");
    }
}

#[test]
fn exits_with_1_before_running_if_report_has_no_folder() {
    let file = tempfile::NamedTempFile::new().unwrap();

    let output = demo(&file.path().join("demo.html"));
    assert_eq!(output.status.code(), Some(1));
    assert!(output.stdout.is_empty(), "{output:?}");
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(error.contains("cannot create the folder"), "{error}");
}

fn demo(report: &Path) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_opus-demo"));
    command.args(["--nodes", "8", "--seed", "3", "--interval-ms", "100"]);
    command.arg("--report").arg(report).output().unwrap()
}
