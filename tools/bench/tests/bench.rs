//! Tests the errors and exit codes of `opus-bench`.

use std::process::{Command, Output};

fn bench(args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_opus-bench"));
    command.args(args).output().expect("the command starts")
}

#[test]
fn invalid_input_is_explained_and_exits_with_2() {
    let rows: [(&[&str], &str); 4] = [
        (&[], "Usage"),
        (&["relay", "--sizes", "0"], "0 is not in 1..="),
        (&["relay", "--beside", "carrier-pigeons"], "nats"),
        (&["tunnel", "--node", "/nowhere"], "cannot be started"),
    ];
    for (args, words) in rows {
        let output = bench(args);
        assert_eq!(output.status.code(), Some(2), "{args:?}: {output:?}");
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(stderr.contains(words), "{args:?}: {stderr}");
    }
}

#[cfg(not(feature = "relay"))]
#[test]
fn relay_without_feature_explains_how_to_build() {
    let output = bench(&["relay"]);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(stderr.contains("--features relay"), "{stderr}");
}
