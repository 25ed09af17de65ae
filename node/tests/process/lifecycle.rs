//! Start, drain, signals, exit codes.

use std::fs;

use rustix::process::Signal;

use super::bench::{Bench, TCP, chmod, code, errors};

#[tokio::test(flavor = "multi_thread")]
async fn first_signal_drains_and_exits_with_0() {
    let bench = Bench::new();
    for signal in [Signal::TERM, Signal::INT] {
        let mut node = bench.local("n", "").await;
        node.signal(signal);
        assert_eq!(node.ended().await.code(), Some(0), "{signal:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn second_signal_exits_immediately() {
    let bench = Bench::new();
    let mut node = bench.local("n", "--set drain_ms=3600000").await;
    node.signal(Signal::TERM);
    node.signal(Signal::INT);
    assert_eq!(node.ended().await.code(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn config_show_prints_the_origin_of_each_value() {
    let bench = Bench::new();
    fs::write(bench.path("more.toml"), "relay_server = true\n").unwrap();
    let mut command =
        bench.command("config show --origin --json --config more.toml --profile server --no-mdns");
    command.env("OPUS_LIMITS_CONNECTIONS", "77");
    let shown = command.output().await.unwrap();
    assert_eq!(code(&shown), 0, "{}", errors(&shown));
    let shown = String::from_utf8(shown.stdout).unwrap();
    for part in [
        "more.toml",
        "OPUS_LIMITS_CONNECTIONS",
        "77",
        "profile server",
        "command line",
    ] {
        assert!(shown.contains(part), "{part}: {shown}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn second_node_on_the_same_files_names_the_first() {
    let bench = Bench::new();
    let node = bench.local("n", "").await;
    let pid = node.pid().to_string();
    for line in [
        "--data-dir n/d --socket other",
        "--data-dir other --socket n/s",
    ] {
        let line = format!("run {line} --listen {TCP} --no-mdns");
        bench.fails(&line, 1, &pid).await;
    }
    assert_eq!(node.status().await.pid, node.pid());
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_codes_distinguish_usage_missing_node_and_success() {
    let bench = Bench::new();
    assert_eq!(code(&bench.run("run --no-such-flag").await), 2);
    assert_eq!(code(&bench.run("run --listen nowhere").await), 2);
    assert_eq!(code(&bench.run("--socket n/s status").await), 3);
    let _node = bench.local("n", "").await;
    assert_eq!(code(&bench.run("--socket n/s status").await), 0);
    let status = bench.json("--socket n/s status").await;
    let listen = status["listen"][0].as_str().unwrap();
    assert!(listen.ends_with(&format!("/p2p/{}", status["peer_id"].as_str().unwrap())));
    assert!(!listen.contains("/tcp/0/"), "the real port");
}

#[tokio::test(flavor = "multi_thread")]
async fn readable_identity_is_rejected_with_a_remedy() {
    let bench = Bench::new();
    let mut node = bench.local("n", "").await;
    node.kill().await;
    let key = node.dir.join("d/identity.key");
    chmod(&key, 0o640);
    let line = format!("run --data-dir n/d --socket n/s --listen {TCP}");
    let errors = errors(&bench.fails(&line, 1, "chmod 600").await);
    assert!(errors.contains("n/d/identity.key"), "{errors}");
}
