//! Tests the output and exit codes of `opus-bench`.

use std::process::{Command, Output};

fn bench(args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_opus-bench"));
    command.args(args).output().expect("the command starts")
}

#[test]
fn small_run_prints_table_and_writes_json() {
    let dir = std::path::Path::new(env!("CARGO_TARGET_TMPDIR"));
    let json = dir.join("bench.json");
    let small = "--nodes 10 --seconds 3 --settle 10 --workloads w2 --sides dicast,foca-lan --json";
    let mut args: Vec<&str> = small.split(' ').collect();
    args.push(json.to_str().expect("the build directory is UTF-8"));
    let output = bench(&args);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.contains("W2, membership only: 10 nodes"), "{text}");
    assert!(!text.contains("W1, track the mean: 10"), "{text}");
    let written = std::fs::read_to_string(json).unwrap();
    let written: serde_json::Value = serde_json::from_str(&written).unwrap();
    let rows = &written["tables"][0]["rows"];
    assert_eq!(rows[0]["side"], "dicast");
    assert_eq!(rows[1]["side"], "foca, LAN");
    assert!(rows[1]["members"]["bytes"]["mean"].as_f64() > Some(1.0));
    assert!(rows[1]["mean"].is_null());
}

#[test]
fn invalid_input_is_explained_and_exits_with_2() {
    let rows: [(&[&str], &str); 7] = [
        (&["--nodes", "1"], "--nodes 1 must be between 2 and 5000"),
        (&["--nodes", "ten"], "invalid value 'ten'"),
        (&["--sides", "raft"], "foca-wan"),
        (&["--json", "/nowhere/at/all.json"], "cannot write"),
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
