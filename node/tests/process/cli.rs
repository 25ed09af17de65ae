//! Runs the subcommands of `opus-node` that need no node.

mod input;

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use opus_apps::SignedApp;
use serde_json::Value;

use super::{
    bench::{Bench, assert_has, chmod, code, errors, printed},
    settings::configure,
};

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[tokio::test]
async fn creates_a_key_once_and_shows_it() {
    let bench = Bench::new();
    let made = bench.json("id new --out owner.key").await;
    assert_eq!(mode(&bench.path("owner.key")), 0o600);
    assert_eq!(made["owner"].as_str().unwrap().len(), 52);
    assert!(made["peer_id"].as_str().unwrap().starts_with("12D3KooW"));
    assert_eq!(bench.json("id show --key owner.key").await, made);
    bench
        .fails("id new --out owner.key", 1, "never overwritten")
        .await;
    assert_eq!(bench.json("id show --key owner.key").await, made);
}

#[tokio::test]
async fn id_show_fails_before_the_first_start() {
    let bench = Bench::new();
    let shown = bench.fails("id show", 1, "opus-node run").await;
    assert!(printed(&shown).is_empty());
}

#[tokio::test]
async fn creates_and_signs_a_spec_offline() {
    let bench = Bench::new();
    bench.json("id new --out owner.key").await;
    bench.text("app init ticker.toml --kind multicast").await;
    bench.fails("app init ticker.toml", 1, "").await;
    let signed = bench
        .json("app sign ticker.toml --key owner.key --out ticker.app --network lab")
        .await;
    let bytes = fs::read(bench.path("ticker.app")).unwrap();
    let app = SignedApp::decode(&bytes).unwrap().verify("lab").unwrap();
    assert_eq!(signed["app"].as_str().unwrap(), app.app.to_string());
    assert_eq!(signed["version"], 1);
    assert!(SignedApp::decode(&bytes).unwrap().verify("main").is_err());
}

#[tokio::test]
async fn errors_name_the_invalid_spec_or_key() {
    let bench = Bench::new();
    bench.json("id new --out owner.key").await;
    fs::write(bench.path("a.toml"), "name = \"a\"\nkind = \"multicast\"").unwrap();
    let sign = "app sign a.toml --key owner.key --out a.app";
    bench.fails(sign, 1, "a.toml: version is missing").await;
    assert!(!bench.path("a.app").exists());
    chmod(bench.path("owner.key"), 0o644);
    bench.replace("a.toml", "name = \"a\"\nkind = \"multicast\"\nversion = 1");
    bench.fails(sign, 1, "chmod 600").await;
    fs::write(bench.path("x.app"), b"junk").unwrap();
    bench
        .fails("app deploy x.app", 1, "x.app is not a signed spec")
        .await;
}

#[tokio::test]
async fn subcommands_exit_with_3_without_a_node() {
    let bench = Bench::new();
    for command in [
        "status --json",
        "peers",
        "events --count 1",
        "dicast",
        "dicast load --scope own --json",
        "dicast define t --function sum --min 0 --max 1",
        "dicast set t 1",
        "app list",
        "call node.status {}",
        "drain",
        "subscribe x --patience 0",
        "publish x --file /dev/null",
    ] {
        let line = format!("--socket nowhere.sock {command}");
        let output = bench.fails(&line, 3, "opus-node run").await;
        assert!(printed(&output).is_empty(), "{command}");
    }
}

#[tokio::test]
async fn each_value_is_shown_with_its_origin() {
    let bench = Bench::new();
    configure(&bench, "mdns = false\n[limits]\nmemory = \"1 GiB\"");
    let file = bench.path(".config/opus/opus.toml");
    let output = bench
        .command("config show --origin --network lab --json")
        .env("OPUS_LIMITS_MEMORY", "3 GiB")
        .output()
        .await
        .unwrap();
    let shown: Value = serde_json::from_slice(&output.stdout).unwrap();
    let origin = |key: &str| shown[key]["origin"].as_str().unwrap().to_owned();
    assert_eq!(shown["limits.memory"]["value"], "3 GiB");
    assert_eq!(origin("limits.memory"), "OPUS_LIMITS_MEMORY");
    assert_eq!(origin("mdns"), file.display().to_string());
    assert_eq!(origin("network"), "command line");
    assert_eq!(origin("upnp"), "profile home");
    let data_dir = shown["data_dir"]["value"].as_str().unwrap();
    assert!(data_dir.ends_with(".local/share/opus/lab"), "{data_dir}");
    assert!(printed(&bench.run("config show --origin").await).contains("mdns = false  # "));
}

#[tokio::test]
async fn config_check_reports_warnings_and_errors() {
    let bench = Bench::new();
    fs::write(bench.path("a.toml"), "[limits]\nmemroy = \"1 GiB\"").unwrap();
    let misspelt = "config check --config a.toml";
    bench
        .fails(misspelt, 0, "did you mean limits.memory?")
        .await;
    for (line, exit) in [
        ("config check --config a.toml --strict", 1),
        ("config check --config absent.toml", 1),
        ("config check --listen nonsense", 2),
        ("run --profile cloud", 2),
    ] {
        assert_eq!(code(&bench.run(line).await), exit, "{line}");
    }
}

#[tokio::test]
async fn usage_errors_exit_with_2() {
    let bench = Bench::new();
    for line in [
        "dicast load set t 1",
        "",
        "fly",
        "id new",
        "call node.status [1]",
        "call node.status {",
    ] {
        let output = bench.run(line).await;
        assert_eq!(code(&output), 2, "{line:?}: {}", errors(&output));
        assert!(printed(&output).is_empty(), "{line:?}");
    }
    for line in ["--help", "--version", "app --help"] {
        assert_eq!(code(&bench.run(line).await), 0, "{line}");
    }
}

#[tokio::test]
async fn lists_variables_and_prints_completions() {
    let bench = Bench::new();
    let variables = bench.json("env").await;
    let mut rows = variables.as_array().unwrap().iter();
    assert!(rows.any(|row| row["name"] == "OPUS_LIMITS_MEMORY"));
    for shell in ["bash", "zsh", "fish"] {
        let script = bench.run(&format!("completions {shell}")).await;
        assert!(printed(&script).contains("subscribe"), "{shell}");
    }
}

#[tokio::test]
async fn doctor_runs_local_checks_without_a_node() {
    let bench = Bench::new();
    fs::create_dir_all(bench.path("data")).unwrap();
    fs::write(bench.path("data/identity.key"), b"broken").unwrap();
    let line = "doctor --data-dir data --socket data/s.sock";
    let output = bench.run(&format!("{line} --json")).await;
    assert_eq!(code(&output), 3);
    let checks: Value = serde_json::from_slice(&output.stdout).unwrap();
    let find = |name: &str| {
        let mut checks = checks.as_array().unwrap().iter();
        checks.find(|check| check["name"] == name).unwrap().clone()
    };
    assert_eq!(find("clock")["ok"], true);
    assert_eq!(find("data_dir")["ok"], true);
    assert_eq!(find("identity")["ok"], false);
    assert_eq!(find("node")["fix"], "opus-node run");
    let shown = printed(&bench.run(line).await);
    assert_has(&shown, "FAIL  identity: ");
    assert_has(&shown, "ok    clock\n");
}
