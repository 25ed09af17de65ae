//! Helpers that run `opus-plan` as a process.

use std::{
    io::Write,
    process::{Command, Output, Stdio},
};

use serde_json::Value;

/// The exit code and output of a run.
pub(crate) struct Run {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl From<Output> for Run {
    fn from(output: Output) -> Self {
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("it writes text");
        Self {
            code: output.status.code(),
            stdout: text(output.stdout),
            stderr: text(output.stderr),
        }
    }
}

impl Run {
    /// Parses the output of a run that succeeded without a warning.
    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        assert_eq!((self.code, self.stderr.as_str()), (Some(0), ""));
        serde_json::from_str(&self.stdout).expect("it is JSON")
    }

    /// Asserts success, and that the output is `json` on one line without spaces.
    #[track_caller]
    pub(crate) fn assert_prints(&self, json: &str) {
        assert_eq!((self.code, self.stderr.as_str()), (Some(0), ""));
        assert_eq!(self.stdout, one_line(json));
    }

    /// Asserts exit code 2, no output, and an error that contains `why`.
    #[track_caller]
    pub(crate) fn assert_refused(&self, why: &str) {
        let stderr = &self.stderr;
        assert_eq!((self.code, self.stdout.as_str()), (Some(2), ""), "{stderr}");
        assert!(stderr.contains(why), "{why} is not in: {stderr}");
    }
}

/// Removes all white space from `json`, and ends it with a newline.
pub(crate) fn one_line(json: &str) -> String {
    json.split_whitespace().chain(["\n"]).collect()
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part} is not in: {text}");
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
    child.wait_with_output().expect("it ends").into()
}

/// Runs a command and parses its JSON output.
pub(crate) fn answer(subcommand: &str, graph: &str, args: &str) -> Value {
    run(subcommand, graph, &format!("--json - {args}")).json()
}
