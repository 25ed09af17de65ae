//! Runs the tutorial as written: creates its files, runs its commands and compares their output.

use std::{fs, path::Path, process::Stdio};

use super::bench::{Bench, ends};

const PAGE: &str = include_str!("../../../docs/tutorial.md");
const EXAMPLE: &str = include_str!("../../ipc/examples/greet.rs");

/// The fenced blocks of the page: language and text.
fn blocks() -> impl Iterator<Item = (&'static str, &'static str)> {
    let fenced = PAGE.split("\n```").skip(1).step_by(2);
    fenced.filter_map(|block| block.split_once('\n'))
}

#[tokio::test]
async fn tutorial_runs_as_written() {
    let bench = Bench::new();
    let (mut script, mut printed) = ("set -e\n".to_owned(), Vec::new());
    for (language, text) in blocks() {
        match language {
            "sh" => script = format!("{script}{text}\n"),
            "text" => printed.push(text),
            "rust" => assert_eq!(
                format!("{text}\n"),
                EXAMPLE,
                "the page differs from the example"
            ),
            _ => {
                let name = text.lines().next().and_then(|line| line.strip_prefix("# "));
                fs::write(bench.path(name.unwrap()), text).unwrap();
            }
        }
    }
    // The example exists only if the whole workspace was built.
    let program = Path::new(env!("CARGO_BIN_EXE_opus-node"));
    let built = program.parent().unwrap();
    let example = built.join("examples/greet");
    let whole = std::env::var_os("CI").is_some();
    assert!(example.exists() || !whole, "build opus-ipc's examples");
    if !example.exists() {
        let cut = script.find("kill $python").unwrap();
        script.truncate(cut);
        printed.truncate(1);
    }
    let example = example.display();
    let script = script.replace("cargo run -q --example greet", &example.to_string());
    let ended = "trap 'kill $(jobs -p) 2>/dev/null' EXIT\n";
    fs::write(bench.path("tutorial.sh"), format!("{ended}{script}")).unwrap();
    let path = std::env::var("PATH").unwrap_or_default();
    let fallback = concat!(env!("CARGO_MANIFEST_DIR"), "/ipc/tests/python/fallback");
    let mut bash = tokio::process::Command::new("bash");
    let output = bash
        .arg("tutorial.sh")
        .current_dir(bench.path(""))
        .env_clear()
        .env("HOME", bench.path(""))
        .env("PATH", format!("{}:{path}", built.display()))
        .env("PYTHONPATH", fallback)
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = ends("the tutorial", output).await.unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{stdout}{errors}");
    for line in printed {
        assert!(
            stdout.lines().any(|it| it == line),
            "{line}: {stdout}{errors}"
        );
    }
}
