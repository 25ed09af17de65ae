//! The samples as programs.

use std::process::Command;

#[test]
fn missing_node_error_names_the_socket() {
    for program in [
        env!("CARGO_BIN_EXE_kv"),
        env!("CARGO_BIN_EXE_ticker"),
        env!("CARGO_BIN_EXE_lowloss"),
    ] {
        let help = Command::new(program).arg("--help").output().unwrap();
        assert!(help.status.success());
        assert!(String::from_utf8_lossy(&help.stdout).contains("--socket"));
    }
    let mut kv = Command::new(env!("CARGO_BIN_EXE_kv"));
    let output = kv.args(["--socket", "/nowhere", "get", "colour"]).output();
    let output = output.unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("/nowhere"));
}
