//! Helpers that run `opus-plan` as a process.

use std::{
    io::Write,
    process::{Command, Stdio},
};

use serde_json::Value;

/// The exit code and output of a run.
pub(crate) struct Run {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// Runs `opus-plan COMMAND -` with `graph` on standard input.
pub(crate) fn run(subcommand: &str, graph: &str, args: &str) -> Run {
    let mut child = Command::new(env!("CARGO_BIN_EXE_opus-plan"))
        .args([subcommand, "-"])
        .args(args.split_whitespace())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program was built");
    let mut stdin = child.stdin.take().expect("it is a pipe");
    // The program exits without reading its input if an option is invalid.
    drop(stdin.write_all(graph.as_bytes()));
    drop(stdin);
    let output = child.wait_with_output().expect("it ends");
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("it writes text");
    Run {
        code: output.status.code(),
        stdout: text(output.stdout),
        stderr: text(output.stderr),
    }
}

/// Runs a command and parses its JSON output.
pub(crate) fn answer(subcommand: &str, graph: &str, args: &str) -> Value {
    let run = run(subcommand, graph, &format!("--json - {args}"));
    assert_eq!((run.code, run.stderr.as_str()), (Some(0), ""));
    serde_json::from_str(&run.stdout).expect("it is JSON")
}
