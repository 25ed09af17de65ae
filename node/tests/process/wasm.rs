//! Nodes fetch the WebAssembly programs of applications, and run them within limits.

use std::fs;

use super::{
    bench::{Bench, Node, ask_line, ends, eventually, require_built, until},
    components::{log, port, serves, wait_for_log},
    market::users,
};

/// Echoes requests to their clients, logs frames, and stores the last message. It exits after a
/// message that begins with `!`.
const ECHO: &str = r#"(module
  (import "opus" "hear" (func $hear (param i32 i32 i32) (result i32)))
  (import "opus" "from" (func $from (result i64)))
  (import "opus" "say" (func $say (param i64 i32 i32) (result i32)))
  (import "opus" "load" (func $load (param i32 i32) (result i32)))
  (import "opus" "store" (func $store (param i32 i32) (result i32)))
  (import "opus" "log" (func $log (param i32 i32)))
  (memory (export "memory") 2)
  (func (export "run") (local $n i32)
    (call $log (i32.const 0) (call $load (i32.const 0) (i32.const 65536)))
    (loop $next
      (local.set $n (call $hear (i32.const 0) (i32.const 65536) (i32.const -1)))
      (if (i32.lt_s (local.get $n) (i32.const 0)) (then (return)))
      (drop (call $store (i32.const 0) (local.get $n)))
      (if (i64.eqz (call $from))
        (then (call $log (i32.const 0) (local.get $n)))
        (else (drop (call $say (call $from) (i32.const 0) (local.get $n)))))
      (br_if $next (i32.ne (i32.load8_u (i32.const 0)) (i32.const 33)))))
)"#;

const ENDLESS: &str =
    r#"(module (memory (export "memory") 1) (func (export "run") (loop $on (br $on))))"#;

/// Starts two nodes: the first stores programs, the second runs them.
async fn two(bench: &Bench) -> (Node, Node) {
    require_built("opus-apphost");

    bench.replace("b.toml", "[apps]\nrun = \"approved\"\nwasm = [\"any\"]\n");
    let a = bench.local("a", "--set market.slots=0").await;
    let b = bench.join("b", &a, "--config b.toml").await;
    (a, b)
}

/// Deploys an application with this program at the first node, and gives it users at the second.
async fn deploy(
    bench: &Bench,
    b: &Node,
    name: &str,
    kind: &str,
    text: &str,
) -> (String, impl Sized) {
    let program = wat::parse_str(text).unwrap();
    fs::write(bench.path(&format!("{name}.wasm")), program).unwrap();
    let output = bench.json(&format!("app digest {name}.wasm")).await;
    assert_eq!(output["start"], "wasm");
    let spec = format!(
        "name = \"{name}\"\nkind = \"{kind}\"\nversion = 1\n\
         components = [{{ start = \"wasm\", digest = {} }}]\n[sla]\ncurve = \"linear\"\n\
         drain_ms = 100\nreliability = 1.0\n[access]\nsend = \"any\"\n",
        output["digest"]
    );
    bench.sign(name, &spec).await;
    let deploy = format!("--socket a/s app deploy {name}.app --program {name}.wasm");
    let deployed = bench.json(&deploy).await;
    let app = deployed["app"].as_str().unwrap().to_owned();
    let users = users(b, &app, 1.0).await;
    (app, users)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs opus-apphost"]
async fn program_is_fetched_and_runs_in_its_slots() {
    let bench = Bench::new();
    let (mut a, b) = two(&bench).await;
    let (film, _users) = deploy(&bench, &b, "film", "multicast", ECHO).await;
    serves(&b, &film).await;

    let (echo, _users) = deploy(&bench, &b, "echo", "service", ECHO).await;
    let port = port(&b, &echo).await;
    let ask = async |line: &str| {
        let answer = ask_line(("127.0.0.1", port), line);
        ends("an answer", answer).await.unwrap()
    };
    until("a client is answered", async || {
        ask("first").await == "first\n"
    })
    .await;
    // This request makes the program exit. After its restart, it logs the stored state.
    assert_eq!(ask("!last").await, "!last\n");
    wait_for_log(&b, &echo, "exited unexpectedly").await;
    eventually("the state is restored", async || {
        let lines = log(&b, &echo).await?;
        lines.into_iter().find(|line| line.starts_with("!last"))
    })
    .await;

    // The first node keeps the program across a restart, for other nodes to fetch.
    a.kill().await;
    a.start().await;
    let digest = bench.json("app digest echo.wasm").await["digest"].clone();
    let kept = bench.path("a/d/programs").join(digest.as_str().unwrap());
    assert!(kept.exists());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs opus-apphost"]
async fn endless_program_is_terminated_without_affecting_others() {
    let bench = Bench::new();
    let (_a, b) = two(&bench).await;
    let (film, _users) = deploy(&bench, &b, "film", "multicast", ECHO).await;
    let (endless, _more) = deploy(&bench, &b, "endless", "multicast", ENDLESS).await;
    wait_for_log(&b, &endless, "without a host call").await;
    wait_for_log(&b, &endless, "restarting in").await;
    serves(&b, &film).await;
    let lines = log(&b, &film).await.unwrap();
    let starts = lines
        .iter()
        .filter(|line| line.contains("started as process"));
    assert_eq!(starts.count(), 1, "{lines:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_program_that_the_spec_does_not_name() {
    let bench = Bench::new();
    let _node = bench.local("a", "").await;
    bench.deploy_film("a").await;
    fs::write(bench.path("other.wasm"), wat::parse_str(ENDLESS).unwrap()).unwrap();
    let command = "--socket a/s app deploy film.app --program other.wasm";
    bench.fails(command, 2, "does not name").await;
}
