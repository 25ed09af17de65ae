//! Runs the binary without a node.

use std::{fs, process::Command};

#[test]
fn reports_why_a_program_cannot_start() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("program.wasm");
    let refusal = || {
        let output = Command::new(env!("CARGO_BIN_EXE_opus-apphost"))
            .arg(&file)
            .args(["--socket", "/nowhere", "--app", "app"])
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(1));
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(refusal().contains("cannot read"));
    let foreign = "(module (import \"env\" \"system\" (func)))";
    fs::write(&file, wat::parse_str(foreign).unwrap()).unwrap();
    assert!(refusal().contains("env.system"), "{}", refusal());
    fs::write(&file, wat::parse_str("(module)").unwrap()).unwrap();
    assert!(refusal().contains("/nowhere"), "{}", refusal());
}
