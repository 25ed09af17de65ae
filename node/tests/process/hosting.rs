//! `deploy`: copies, updates, limits and the volunteer's control, with real nodes.

use std::{fs, os::unix::fs::symlink};

use rustix::process::Signal;
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{
    bench::{
        Bench, Namespaces, Node, PROGRAM, Running, TCP, assert_has, ends, errors, free_address,
        noise, until,
    },
    disk::bytes_below,
};

const HOSTING: &str = "--set hosting=all";
const DEPLOY: &str = "--socket a/s deploy www --name site";
/// Passes the checks of `deploy`, but does not compile.
const BROKEN: &str = "\0asm\x0d\0\x01\0wasi:http/incoming-handler@0.2";

/// A bench with the folder `www`, of about 1 MB.
fn with_site() -> Bench {
    let bench = Bench::new();
    fs::create_dir_all(bench.path("www/.git")).unwrap();
    bench.replace("www/index.html", "one");
    fs::write(bench.path("www/film"), noise(1 << 20)).unwrap();
    bench
}

/// A bench in which `www` is a component that answers `hello`.
pub(crate) fn with_component() -> Bench {
    super::bench::require_built("opus-apphost");
    let bench = Bench::new();
    let component = wat::parse_str(include_str!("../../apphost/tests/guest.wat")).unwrap();
    fs::write(bench.path("www"), component).unwrap();
    bench
}

/// The response to a request through a new `forward` at `node`.
async fn get(bench: &Bench, node: &str, flags: &str, path: &str) -> Vec<u8> {
    let (_forward, ready) =
        Running::ready(bench, node, &format!("forward site 0:80 {flags}")).await;
    let mut client = TcpStream::connect(ready["listen"][0].as_str().unwrap())
        .await
        .unwrap();
    client
        .write_all(format!("GET {path} HTTP/1.0\r\nHost: a\r\n\r\n").as_bytes())
        .await
        .unwrap();
    let mut response = Vec::new();
    ends("the response", client.read_to_end(&mut response))
        .await
        .unwrap();
    response
}

fn holds(bench: &Bench, node: &str) -> bool {
    bytes_below(&bench.path(node).join("d/content")) > 1 << 20
}

async fn ready_holders(bench: &Bench, node: &str) -> Vec<Value> {
    let view = bench
        .json(&format!("--socket {node}/s app show site"))
        .await;
    let holders = view["holders"].as_array().unwrap().iter();
    holders
        .filter(|it| it["ready"] == true)
        .map(|it| it["node"].clone())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn site_is_updated_rolled_back_repaired_and_retired() {
    let bench = with_site();
    let first = bench.local("first", "").await;
    let _a = bench.join("a", &first, "").await;
    let b = bench.join("b", &first, HOSTING).await;
    let deployed = bench.json(&format!("{DEPLOY} --copies 1")).await;
    assert_eq!([&deployed["files"], &deployed["holders"]], [2, 1]);
    assert_has(&bench.text("--socket first/s app list").await, "site.");
    assert_has(
        &bench.text("--socket b/s status --all").await,
        deployed["app"].as_str().unwrap(),
    );

    let received = async || b.status().await.traffic.unwrap().received;
    let before = received().await;
    bench.replace("www/index.html", "two");
    assert_has(&errors(&bench.run(DEPLOY).await), "skipped .git");
    assert!(received().await - before < 300_000);
    assert!(get(&bench, "a", "", "/").await.ends_with(b"two"));
    bench
        .json("--socket a/s deploy --rollback --name site")
        .await;
    assert!(get(&bench, "a", "", "/").await.ends_with(b"one"));

    let dir = fs::read_dir(bench.path("b/d/content"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    let piece = opus_fetch::Digest::of(&noise(1 << 20)[..256 << 10]);
    fs::write(dir.join(piece.to_string()), vec![0; 256 << 10]).unwrap();
    assert!(
        get(&bench, "b", "", "/film")
            .await
            .ends_with(&noise(1 << 20))
    );
    until("the owner sees the requests", async || {
        bench.json("--socket a/s app show site").await["replicas"][0]["requests"] == 3
    })
    .await;
    assert_has(
        &bench.text("--socket a/s --json app logs site").await,
        &b.id().await,
    );

    bench.json("--socket a/s app retire site").await;
    until("no copy", async || {
        !holds(&bench, "a") && !holds(&bench, "b")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn spare_replaces_a_banning_holder_while_the_owner_is_away() {
    let bench = with_site();
    let [b, mut c] = bench.nodes(["b", "c"], HOSTING).await;
    let mut a = bench.join("a", &b, "").await;
    assert_eq!(bench.json(DEPLOY).await["holders"], 2);
    a.kill().await;
    c.kill().await;
    c.start().await;
    until("both holders", async || {
        ready_holders(&bench, "b").await.len() == 2
    })
    .await;
    let d = bench.join("d", &b, HOSTING).await;
    bench.json("--socket b/s app ban site").await;
    until("the copy has moved", async || {
        !holds(&bench, "b") && holds(&bench, "d")
    })
    .await;
    let spare = d.id().await.into();
    until("the spare serves", async || {
        ready_holders(&bench, "b").await.contains(&spare)
    })
    .await;
    assert!(get(&bench, "b", "", "/").await.ends_with(b"one"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn owner_serves_and_says_why_until_a_volunteer_has_room() {
    let bench = with_site();
    let [a, _b] = bench.nodes(["a", "b"], "").await;
    for node in ["a", "b"] {
        bench
            .json(&format!("--socket {node}/s limit --disk 1MiB"))
            .await;
    }
    bench.json("--socket b/s limit --hosting all").await;
    bench.fails(DEPLOY, 1, "limit --disk").await;
    bench.json("--socket a/s limit --disk 1GiB").await;
    let warnings = errors(&bench.run(DEPLOY).await);
    assert_has(&warnings, "limits.disk");
    assert_has(&warnings, "must stay online");
    assert_has(&a.status().await.cause.unwrap(), "0 of 2 copies");
    assert_has(
        &bench.text("--socket a/s app why site").await,
        "limits.disk",
    );
    assert!(get(&bench, "b", "", "/").await.ends_with(b"one"));
    for (limit, has_room) in [("1GiB", true), ("1MiB", false)] {
        bench
            .json(&format!("--socket b/s limit --disk {limit}"))
            .await;
        until(limit, async || holds(&bench, "b") == has_room).await;
    }
    let left = bench.run("--socket b/s limit --hosting own").await;
    assert_has(&errors(&left), "carry_owners is empty");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn private_site_reaches_only_its_hosts_and_permitted_clients() {
    let bench = with_site();
    let b = bench.local("b", HOSTING).await;
    let mut a = bench.join("a", &b, "").await;
    let line = format!("{DEPLOY} --key owner.key --private");
    assert_eq!(bench.json(&line).await["holders"], 0);
    let named = format!("{line} --host {}", b.id().await);
    assert_eq!(bench.json(&named).await["holders"], 1);
    let _c = bench.join("c", &b, HOSTING).await;
    bench.replace("www/update", "adds no host");
    assert_eq!(bench.json(&line).await["holders"], 1);
    a.stop().await;
    for node in ["b", "c"] {
        bench
            .fails(&format!("--socket {node}/s forward site 0:80"), 4, "permit")
            .await;
    }
    assert!(
        get(&bench, "c", "--key owner.key", "/")
            .await
            .ends_with(b"one")
    );
    let add = format!("--socket b/s gateway add site {} --public", free_address());
    bench.fails(&add, 4, "permit").await;
    assert_eq!(
        bench.json(&format!("{add} --key owner.key")).await[0]["ok"],
        true
    );
    assert!(ready_holders(&bench, "c").await.is_empty() && !holds(&bench, "c"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs opus-apphost"]
async fn deploys_from_another_node_after_retirement_and_past_full_holders() {
    let bench = with_site();
    let [a, _b] = bench.nodes(["a", "b"], "").await;
    let _c = bench
        .join("c", &a, &format!("{HOSTING} --set limits.disk=8MiB"))
        .await;
    let again = "--socket b/s deploy www --name site --copies 1";
    bench.json(&format!("{DEPLOY} --copies 1")).await;
    bench.replace("www/index.html", "two");
    assert_eq!(bench.json(again).await["holders"], 1);
    bench.json("--socket b/s app retire site").await;
    // This begins an upload long before its spec.
    bench
        .fails(
            "--socket b/s deploy --rollback --name site",
            1,
            "no previous",
        )
        .await;
    until("no copy", async || !holds(&bench, "c")).await;
    assert_eq!(bench.json(again).await["holders"], 1);
    bench.replace("www/index.html", "three");
    fs::write(bench.path("www/film"), noise(9 << 20)).unwrap();
    assert_eq!(bench.json(again).await["holders"], 0);
    until("the update", async || {
        get(&bench, "a", "", "/").await.ends_with(b"three")
    })
    .await;
    bench.replace("broken", BROKEN);
    bench
        .fails(
            "--socket b/s deploy broken --name site",
            1,
            "previous content stays",
        )
        .await;
    assert!(get(&bench, "a", "", "/").await.ends_with(b"three"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs opus-apphost"]
async fn holder_returns_with_the_last_good_release_and_its_loss_is_reported() {
    let bench = with_site();
    let mut b = bench.local("b", HOSTING).await;
    let mut a = bench.join("a", &b, "").await;
    bench.json(&format!("{DEPLOY} --copies 1")).await;
    b.stop().await;
    until("the owner's warning", async || {
        a.status()
            .await
            .cause
            .is_some_and(|it| it.contains("a holder has left"))
    })
    .await;
    b.start().await;
    until("the holder", async || {
        ready_holders(&bench, "a").await.len() == 1
    })
    .await;

    // The owner interrupts the command, which would otherwise restore the site.
    bench.replace("broken", BROKEN);
    let deploy = Running::start(&bench, "--socket a/s deploy broken --name site");
    b.logs("cannot prepare").await;
    deploy.signal(Signal::KILL);
    a.kill().await;
    b.stop().await;
    b.start().await;
    assert!(get(&bench, "b", "", "/").await.ends_with(b"one"));
    assert_has(&bench.text("--socket b/s app show site").await, "failed");
}

#[tokio::test]
async fn bad_input_is_refused_with_its_cause() {
    let bench = with_site();
    for (target, cause) in [
        ("..", "leaves the folder"),
        (".", "loop"),
        ("gone", "nowhere"),
        (".git", "hidden"),
    ] {
        symlink(target, bench.path("www/link")).unwrap();
        bench.fails(DEPLOY, 1, cause).await;
        fs::remove_file(bench.path("www/link")).unwrap();
    }
    bench.replace("core", "\0asm\x01\0\0\0");
    bench.replace("empty", "\0asm\x0d\0\x01\0");
    fs::File::create(bench.path("www/large"))
        .unwrap()
        .set_len(5 << 30)
        .unwrap();
    fs::create_dir_all(bench.path("many/0")).unwrap();
    for name in 1..=317 {
        fs::write(bench.path(&format!("many/0/{name}")), "").unwrap();
        symlink("0", bench.path(&format!("many/{name}"))).unwrap();
    }
    for (path, cause) in [
        ("www", "4 GiB"),
        ("many", "100,000 files"),
        ("www/large", "64 MiB"),
        ("www/.git", "no files"),
        ("www/index.html", "name its folder"),
        ("core", "not a component"),
        ("empty", "incoming-handler"),
    ] {
        bench
            .fails(&format!("deploy {path} --name site"), 1, cause)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, opus-apphost"]
async fn root_without_capabilities_serves_in_its_sandbox() {
    if !Namespaces::MOUNTS.enter().await {
        return;
    }
    let bench = with_component();
    let line =
        format!("--bounding-set -all {PROGRAM} run --socket a/s --data-dir a/d --listen {TCP}");
    let _node = Node::new(bench.tool("setpriv", &line), bench.path("a"))
        .started()
        .await;

    bench.json(&format!("{DEPLOY} --copies 0")).await;
    assert!(get(&bench, "a", "", "/").await.ends_with(b"hello"));
}

/// Makes a system call fail for this thread, and for all processes that it starts.
fn deny_call(call: i64) {
    let denied = seccompiler::SeccompAction::Errno(libc::ENOSYS.unsigned_abs());
    let arch = std::env::consts::ARCH.try_into().unwrap();
    let filter = seccompiler::SeccompFilter::new(
        [(call, Vec::new())].into(),
        seccompiler::SeccompAction::Allow,
        denied,
        arch,
    );
    let program: seccompiler::BpfProgram = filter.unwrap().try_into().unwrap();
    seccompiler::apply_filter(&program).unwrap();
}

#[tokio::test]
#[ignore = "needs namespaces, opus-apphost"]
async fn volunteer_learns_of_a_weak_sandbox_and_a_broken_one_holds_only_sites() {
    if !Namespaces::MOUNTS.enter().await {
        return;
    }
    let bench = with_component();
    deny_call(libc::SYS_landlock_create_ruleset);
    let owner = bench.local("a", "").await;
    bench
        .fails("--socket a/s limit --hosting all", 0, "no landlock")
        .await;

    deny_call(libc::SYS_capset);
    let _volunteer = bench.join("b", &owner, HOSTING).await;
    let output = bench.fails(DEPLOY, 0, "cannot drop root privileges").await;
    assert_has(&errors(&output), "must stay online");
    assert!(get(&bench, "b", "", "/").await.ends_with(b"hello"));

    bench.replace("page/index.html", "needs no sandbox");
    assert_eq!(
        bench
            .json("--socket a/s deploy page --name page --copies 1")
            .await["holders"],
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs opus-apphost"]
async fn holder_replaces_the_damaged_pieces_and_code_of_a_component() {
    let bench = with_component();
    let component = fs::read(bench.path("www")).unwrap();
    let mut owner = bench.local("a", "").await;
    let mut holder = bench.join("b", &owner, HOSTING).await;
    assert_eq!(
        bench.json(&format!("{DEPLOY} --copies 1")).await["holders"],
        1
    );
    holder.stop().await;

    let files = walkdir::WalkDir::new(bench.path("b/d/content"))
        .into_iter()
        .flatten();
    let mut damaged = Vec::new();
    for path in files.map(walkdir::DirEntry::into_path) {
        if let Ok(mut bytes) = fs::read(&path)
            && bytes.len() >= component.len()
        {
            bytes[1_000] ^= 1;
            fs::write(&path, &bytes).unwrap();
            damaged.push((path, bytes));
        }
    }
    assert_eq!(damaged.len(), 2);

    holder.start().await;
    for (path, bad) in damaged {
        until("the repair", async || {
            fs::read(&path).is_ok_and(|bytes| bytes != bad)
        })
        .await;
    }
    owner.stop().await;
    assert!(get(&bench, "b", "", "/").await.ends_with(b"hello"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs opus-apphost"]
async fn only_copy_outlasts_failed_updates_from_another_node() {
    let bench = with_site();
    let [_a, mut b] = bench.nodes(["a", "b"], "").await;
    bench.json(&format!("{DEPLOY} --copies 0")).await;

    bench.replace("broken", BROKEN);
    bench
        .fails(
            "--socket b/s deploy broken --name site",
            1,
            "previous content stays",
        )
        .await;
    assert!(get(&bench, "a", "", "/").await.ends_with(b"one"));

    bench.replace("www/index.html", "two");
    bench.json("--socket b/s deploy www --name site").await;
    let rollback = "--socket a/s deploy --rollback --name site";
    bench.fails(rollback, 1, "nothing has changed").await;
    b.stop().await;
    until("the root has noticed the loss", async || {
        bench.run(rollback).await.status.success()
    })
    .await;
    assert!(get(&bench, "a", "", "/").await.ends_with(b"one"));
}
