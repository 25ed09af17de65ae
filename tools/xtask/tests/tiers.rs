//! Runs the program as `.ci/run` does.
//!
//! Cargo builds a crate's program only for integration tests, so `.ci/run` relies on this file.

#![cfg(test)]

use std::{fs, process::Command};

#[test]
fn system_tier_fails_after_a_failed_build() {
    let messages = tempfile::NamedTempFile::new().unwrap();
    fs::write(&messages, r#"{"reason":"build-finished","success":false}"#).unwrap();

    let output = Command::new(env!("CARGO_BIN_EXE_xtask"))
        .args(["test", "system", "--built"])
        .arg(messages.path())
        .output()
        .unwrap();

    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(errors.contains("is incomplete"), "{errors}");
}
