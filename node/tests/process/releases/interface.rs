//! Every subcommand, flag, JSON field, check and metric of the latest release still exists.

use std::collections::BTreeSet;

use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::bench::{Bench, Release, ends, until};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs releases; only waits"]
async fn released_subcommands_and_flags_remain() {
    let old = command_lines(&released_bench()).await;
    assert!(old.contains("app sign --key"), "{old:?}");
    assert_kept(&old, &command_lines(&Bench::new()).await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs releases; only waits"]
async fn released_fields_checks_and_metrics_remain() {
    let old = output_names(&released_bench()).await;
    for name in [
        "status/traffic/sent",
        "doctor/name=reach",
        "# TYPE opus_peers gauge",
    ] {
        assert!(old.contains(name), "{old:?}");
    }
    assert_kept(&old, &output_names(&Bench::new()).await);
}

fn released_bench() -> Bench {
    let mut bench = Bench::new();
    bench.program = Release::THIRD.node();
    bench
}

fn assert_kept(old: &BTreeSet<String>, new: &BTreeSet<String>) {
    let lost: Vec<_> = old.difference(new).collect();
    assert!(lost.is_empty(), "only the release has {lost:?}");
}

/// Each subcommand with each of its flags, from the help.
async fn command_lines(bench: &Bench) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    let mut pending = vec![String::new()];
    while let Some(command) = pending.pop() {
        let help = bench.text(&format!("{command}-h")).await;
        for line in help.lines() {
            let flags = line
                .split_whitespace()
                .take_while(|word| word.starts_with('-'));
            lines.extend(flags.map(|flag| format!("{command}{flag}")));
        }

        let section = help.lines().skip_while(|line| *line != "Commands:").skip(1);
        let names = section.map_while(|line| line.strip_prefix("  ")?.split(' ').next());
        let names = names.filter(|name| !["", "help"].contains(name));
        pending.extend(names.map(|name| format!("{command}{name} ")));
    }
    lines
}

/// The fields and metrics of a single node with one application.
async fn output_names(bench: &Bench) -> BTreeSet<String> {
    let node = bench.local("n", "--set metrics=127.0.0.1:0").await;
    bench.deploy_film("n").await;
    until("a count", async || node.status().await.nodes.is_some()).await;

    let mut names = BTreeSet::new();
    for line in [
        "status",
        "doctor",
        "limit",
        "prices",
        "env",
        "app list",
        "app show film",
    ] {
        // The exit code of `doctor` depends on the machine.
        let output = bench.run(&format!("--socket n/s {line} --json")).await;
        add_fields(
            &mut names,
            line,
            &serde_json::from_slice(&output.stdout).unwrap(),
        );
    }

    let page = node.status().await.page.unwrap();
    let address = page.trim_start_matches("http://").trim_end_matches('/');
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();

    let mut metrics = String::new();
    ends("the metrics", stream.read_to_string(&mut metrics))
        .await
        .unwrap();
    names.extend(
        metrics
            .lines()
            .filter(|line| line.starts_with("# TYPE"))
            .map(str::to_owned),
    );
    names
}

/// Adds the path of each field, and the names of checks and variables.
fn add_fields(names: &mut BTreeSet<String>, path: &str, value: &Value) {
    // These appear only while a check fails.
    if path.ends_with("/cause") || path.ends_with("/fix") {
        return;
    }

    names.insert(path.to_owned());
    if let Some(name) = value["name"].as_str() {
        names.insert(format!("{path}/name={name}"));
    }

    for (key, field) in value.as_object().into_iter().flatten() {
        add_fields(names, &format!("{path}/{key}"), field);
    }
    for item in value.as_array().into_iter().flatten() {
        add_fields(names, path, item);
    }
}
