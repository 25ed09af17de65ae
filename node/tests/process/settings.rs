//! `reload`, SIGHUP, `limit`, the log, and how commands find their node.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    process::Stdio,
};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::bench::{
    Bench, Node, TCP, assert_has, chmod, code, ends, errors, free_address, printed, until,
};

/// Writes the user's configuration file.
pub(crate) fn configure(bench: &Bench, text: &str) {
    bench.replace(".config/opus/opus.toml", text);
}

async fn start(bench: &Bench, flags: &str) -> Node {
    bench.node("a", &format!("--listen {TCP} {flags}")).await
}

async fn setting(bench: &Bench, key: &str) -> Value {
    bench.json("--socket a/s config show").await[key].clone()
}

fn assert_json_lines(text: &str) {
    assert!(!text.is_empty());
    for line in text.lines() {
        let document: Value = serde_json::from_str(line).unwrap_or_else(|_| panic!("{line}"));
        assert!(
            document["level"].is_string() && document["timestamp"].is_string(),
            "{line}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_applies_live_keys_and_lists_the_others() {
    let bench = Bench::new();
    let mut node = start(&bench, "").await;
    configure(
        &bench,
        "site = \"lab\"\nprofile = \"server\"\nlimits.up = \"2 mbps\"\noverlay.link_price_ms = 7",
    );
    let expected = json!({
        "changed": ["limits.up", "overlay.link_price_ms"],
        "restart": ["profile", "site"],
    });
    assert_eq!(bench.json("--socket a/s reload").await, expected);
    assert_eq!(setting(&bench, "limits.up").await, "2 Mbit/s");
    assert_eq!(setting(&bench, "limits.down").await, "50 Mbit/s");
    assert_eq!(setting(&bench, "site").await, Value::Null);
    until("the new price", async || {
        let prices = bench.json("--socket a/s prices").await;
        prices["now"]["link_price_ms"] == 7.0
    })
    .await;
    let again = bench.json("--socket a/s reload").await;
    assert_eq!(
        again,
        json!({"changed": [], "restart": ["profile", "site"]})
    );
    node.kill().await;
    node.start().await;
    assert_eq!(setting(&bench, "site").await, "lab");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_configuration_changes_nothing_and_blocks_no_client() {
    let bench = Bench::new();
    let node = start(&bench, "").await;
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let gateway = format!("gateway = [\"kv={}\"]", taken.local_addr().unwrap());
    for line in [gateway.as_str(), "limits.up = \"fast\"", "profile = home"] {
        configure(&bench, &format!("carry = \"nothing\"\n{line}"));
        bench.fails("--socket a/s reload", 1, "line 2").await;
    }
    node.signal(Signal::HUP);
    node.logs("failed to reload").await;
    assert_eq!(setting(&bench, "carry").await, "all");
    bench.json("status --data-dir a/d").await;
    bench.json("--socket a/s limit --up 1Mbit/s").await;
    assert_eq!(setting(&bench, "carry").await, "all");
    let doctor = bench.run("--socket a/s doctor").await;
    assert_eq!(code(&doctor), 5);
    assert!(printed(&doctor).contains("FAIL  config: "));
}

#[tokio::test(flavor = "multi_thread")]
async fn hangup_reloads_after_standard_error_has_closed() {
    let bench = Bench::new();
    let mut node = bench.unstarted("a", &format!("--listen {TCP}"));
    node.command.stderr(Stdio::piped());
    node.spawn();
    drop(node.child.as_mut().unwrap().stderr.take());
    node.answers().await;
    for slots in [1, 2] {
        configure(&bench, &format!("market.slots = {slots}"));
        node.signal(Signal::HUP);
        until("the new slots", async || {
            setting(&bench, "market.slots").await == slots
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn limit_persists_between_files_and_flags() {
    let bench = Bench::new();
    configure(&bench, "[limits]\nup = \"1 Mbit/s\"\ndisk = \"2 GB\"");
    let mut node = start(&bench, "--set limits.down=3Mbit/s").await;
    let set = bench
        .json("--socket a/s limit --up 8 Mbit/s --month none --carry own")
        .await;
    assert_eq!(
        set["changed"],
        json!(["carry", "limits.up", "limits.month"])
    );
    let overridden = bench.run("--socket a/s limit --down 9Mbit/s").await;
    assert!(errors(&overridden).contains("limits.down stays at 3 Mbit/s"));
    for bad in ["--up 0", "--up 10M", "--carry some", "--disk 1GB --month x"] {
        bench
            .fails(&format!("--socket a/s limit {bad}"), 2, "")
            .await;
    }
    node.kill().await;
    node.start().await;
    let shown = bench.json("--socket a/s limit").await;
    let limits = ["up", "down", "month", "disk"].map(|name| shown[name]["limit"].as_u64());
    assert_eq!(
        limits,
        [Some(8_000_000), Some(3_000_000), None, Some(2_000_000_000)]
    );
    assert_eq!(
        shown["carry"],
        json!({"value": "own", "source": "a/d/owner.toml"})
    );
    assert_eq!(shown["down"]["source"], "command line");
    let restored = bench.json("--socket a/s limit --up default").await;
    assert_eq!(restored["up"]["limit"], 1_000_000);
    assert_eq!(
        bench.json("--socket a/s reload").await["changed"],
        json!([])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_find_and_describe_the_named_node() {
    let bench = Bench::new();
    let node = start(&bench, "--network lab --set market.slots=7").await;
    let id = node.id().await;
    for target in ["--socket a/s", "--data-dir a/d"] {
        let ask = async |command: &str| bench.json(&format!("{command} {target}")).await;
        assert_eq!(ask("status").await["peer_id"], id);
        assert_eq!(ask("id show").await["peer_id"], id);
        assert_eq!(ask("config show").await["market.slots"], 7);
        assert_eq!(ask("app list").await, json!([]));
    }
    // A copy of the directory names the same socket, but no node runs in it.
    fs::create_dir(bench.path("copy")).unwrap();
    let [original, copy] = ["a/d", "copy"].map(|dir| bench.path(dir).join("socket.path"));
    fs::copy(original, copy).unwrap();
    assert_eq!(code(&bench.run("drain --data-dir copy").await), 3);
    let command = "config show --socket nowhere";
    bench
        .fails(command, 0, "no node answers at that socket")
        .await;
    chmod(bench.path("a/d/identity.key"), 0o644);
    until("doctor reports the key", async || {
        let doctor = bench.run("--socket a/s doctor").await;
        let is_named = printed(&doctor).contains("FAIL  identity");
        is_named && code(&doctor) == 5
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn first_start_explains_the_lending_without_a_warning() {
    let bench = Bench::new();
    let node = start(&bench, "").await;
    node.logs("  ready     a/s").await;
    let log = node.log();
    assert_has(
        &log,
        "home: 2048 connections, 10 Mbit/s up, 50 down, 500 GiB a month",
    );
    assert_has(&log, "To lend less: opus-node limit --carry attached");
    assert!(!log.to_lowercase().contains("warn"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn json_log_has_only_json_lines() {
    let bench = Bench::new();
    configure(&bench, "colour = 1\nlog.format = \"json\"");
    let node = start(&bench, "").await;
    node.logs("\"ready\"").await;
    assert!(node.log().contains("unknown key colour"));
    assert_json_lines(&node.log());
    for line in [
        "--data-dir a/d",
        "--profile cloud",
        "--set colour=1",
        "--colour",
        "--set limits.up=fast",
    ] {
        let failed = bench.run(&format!("run --listen {TCP} {line}")).await;
        assert_ne!(code(&failed), 0, "{line}");
        assert_json_lines(&errors(&failed));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn log_changes_live_and_rejects_invalid_levels() {
    let bench = Bench::new();
    configure(&bench, "log.filter = \"error\"");
    let node = start(&bench, "").await;
    let refused = bench
        .run("--socket a/s call node.log_set {\"filter\":\"inof\"}")
        .await;
    assert_has(&errors(&refused), "not a log level");
    configure(&bench, "log.filter = \"info\"\nlog.format = \"json\"");
    until("a JSON line of level info", async || {
        bench.json("--socket a/s reload").await;
        node.log().contains("\"message\":\"reloaded")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_filter_selects_the_events_of_one_machine() {
    let bench = Bench::new();
    let node = start(&bench, "--log opus_dicast=debug,opus_node=info").await;
    node.logs("dicast event event=Joined").await;
    // This line comes from `opus_runtime`.
    node.logs("joined cluster").await;
    assert!(!node.log().contains("the root cluster"), "{}", node.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_reload_leaves_a_gateway_open() {
    let bench = Bench::new();
    let free = free_address();
    configure(&bench, &format!("gateway = 'kv={free}'"));
    let _node = start(&bench, "").await;
    let absent = format!("kv=192.0.2.9:{}", free.port());
    for gateways in [absent, format!("kv={free},other={free}")] {
        configure(&bench, &format!("gateway = '{gateways}'"));
        bench.fails("--socket a/s reload", 1, "gateway").await;
        TcpStream::connect(free).unwrap();
    }
    configure(&bench, &format!("gateway = 'other={free}'"));
    let reloaded = bench.json("--socket a/s reload").await;
    assert_eq!(reloaded["changed"], json!(["gateway"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_refuses_only_new_unknown_keys() {
    let bench = Bench::new();
    configure(&bench, "colour = 1\n[limits]\nup = '1 Mbit/s'");
    let _node = start(&bench, "").await;
    bench.json("--socket a/s reload").await;
    configure(&bench, "colour = 1\n[limit]\nup = '1 Mbit/s'");
    bench
        .fails("--socket a/s reload", 1, "did you mean limits.up?")
        .await;
    assert_eq!(setting(&bench, "limits.up").await, "1 Mbit/s");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_setting_fails_the_start_and_a_reload() {
    let bench = Bench::new();
    let run = format!("run --listen {TCP}");
    configure(&bench, "limits.disk = '5 GiB'\nlimits.up = '0 Mbit/s'");
    for line in ["config check", &run] {
        let refusal = errors(&bench.fails(line, 1, "limits.up").await);
        for words in ["opus.toml", "2", "minimum"] {
            assert_has(&refusal, words);
        }
    }

    configure(&bench, "limits.disk = '5 GiB'");
    let refused = bench.run(&format!("{run} --log verbose")).await;
    assert_ne!(code(&refused), 0);
    assert_has(&errors(&refused), "verbose");

    let _node = start(&bench, "").await;
    bench.json("--socket a/s reload").await;
    configure(&bench, "limits.disk = 0");
    bench
        .fails("--socket a/s reload", 1, "minimum of 64 KiB")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn unread_log_blocks_neither_the_node_nor_its_exit() {
    let bench = Bench::new();
    // Each reload logs this key, and a few of them fill the pipe and the queue.
    configure(&bench, &format!("{}.carry = 1", "x".repeat(30_000)));
    let (reader, writer) = std::io::pipe().unwrap();
    let mut node = bench.unstarted("a", &format!("--listen {TCP}"));
    node.command.env("OPUS_CONFIG", "").stderr(writer);
    node.start().await;
    for _ in 0..45 {
        bench.json("--socket a/s reload").await;
    }
    let reading = tokio::task::spawn_blocking(move || {
        let mut lines = BufReader::new(reader);
        let is_notice = |line: String| line.contains("log lines, because");
        (
            (&mut lines).lines().map(Result::unwrap).any(is_notice),
            lines,
        )
    });
    let (has_notice, _unread) = ends("the notice", reading).await.unwrap();
    assert!(has_notice);
    for _ in 0..5 {
        bench.json("--socket a/s reload").await;
    }
    bench.run("--socket a/s drain").await;
    assert!(node.ended().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn hangup_during_the_start_does_not_kill() {
    let bench = Bench::new();
    let path = bench.path("pipe");
    let made = std::process::Command::new("mkfifo").arg(&path).status();
    assert!(made.unwrap().success());
    let mut node = bench.unstarted("a", &format!("--listen {TCP} --config pipe"));
    node.spawn();
    // This returns when the node begins to read its configuration.
    let opening = tokio::task::spawn_blocking(|| fs::File::create(path));
    let mut pipe = ends("the pipe opens", opening).await.unwrap().unwrap();
    node.signal(Signal::HUP);
    pipe.write_all(b"site = 'lab'").unwrap();
    drop(pipe);
    node.answers().await;
    node.logs("failed to reload").await;
}
