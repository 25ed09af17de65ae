//! The data that earlier versions left on disk opens whole.

use std::fs;

use serde_json::Value;

use super::bench::{Bench, Clock, Namespaces, Node, Release, Running, TCP, until};

mod archive;
mod fourth;
mod third;

/// Noon on 31 December 2026. The second and third releases wrote their state in that month, and a
/// node keeps its traffic for three months. The codes of the third are still open.
const END_OF_2026_UNIX_S: i64 = 1_798_718_400;

/// A bench with the files that a release left.
fn with_state(release: Release) -> Bench {
    let bench = Bench::new();
    release.unpack_state(&bench.path(""));
    bench
}

/// Starts a node on the data directory `state` of the archive, with the socket `NAME/s`.
async fn resume(bench: &Bench, state: &str, name: &str, flags: &str) -> Node {
    resume_at(bench, None, state, name, flags).await
}

async fn resume_at(
    bench: &Bench,
    clock: Option<&Clock>,
    state: &str,
    name: &str,
    flags: &str,
) -> Node {
    let identity = bench
        .json(&format!("id show --key {state}/identity.key"))
        .await;
    let line = format!("run --data-dir {state} --socket {name}/s --listen {TCP} --no-mdns {flags}");
    let mut node = Node::new(bench.command(&line), bench.path(name));
    if let Some(clock) = clock {
        clock.apply(&mut node.command);
    }
    node.start().await;

    assert_eq!(identity["peer_id"], node.id().await);
    assert!(!bench.path(state).join("corrupt").exists(), "{state}");
    node
}

async fn becomes(node: &Node, membership: &str) {
    until(membership, async || {
        node.status().await.membership.unwrap() == membership
    })
    .await;
}

fn stored(bench: &Bench, file: &str) -> String {
    fs::read_to_string(bench.path(file)).unwrap()
}

/// Asserts that a command prints all of the JSON in `file`. It may have added fields.
async fn assert_prints(bench: &Bench, line: &str, file: &str) {
    let home = bench.path("").display().to_string();
    let expected = serde_json::from_str(&stored(bench, file).replace("~/", &home)).unwrap();
    assert_contains(&bench.json(line).await, &expected, file);
}

fn assert_contains(new: &Value, old: &Value, path: &str) {
    match (new, old) {
        // `used` is a measurement.
        (_, Value::Object(fields)) => {
            for (name, old) in fields.iter().filter(|(name, _)| *name != "used") {
                assert_contains(&new[name], old, &format!("{path}/{name}"));
            }
        }
        (Value::Array(new), Value::Array(old)) if new.len() == old.len() => {
            for (new, old) in new.iter().zip(old) {
                assert_contains(new, old, path);
            }
        }
        _ => assert_eq!(new, old, "{path}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, xz; only waits"]
async fn first_release_state_opens_completely() {
    if !enter_loopback().await {
        return;
    }
    let bench = with_state(Release::FIRST);
    let nodes = [
        resume(&bench, "node-1", "a", "").await,
        resume(&bench, "node-3", "b", "").await,
    ];
    for node in &nodes {
        let doctor = node.doctor().await;
        assert!(doctor.iter().all(|check| check.ok), "{doctor:?}");
    }
    // The names of applications come with their specs.
    bench.json("--socket b/s app deploy kv.app").await;
    let usage: Value = serde_json::from_str(&stored(&bench, "usage-d3.json")).unwrap();
    assert_eq!(bench.json("--socket b/s usage").await, usage);
}

/// Like [`Namespaces::enter`]. The stored nodes name peers that are not theirs to dial, so they
/// get only loopback.
async fn enter_loopback() -> bool {
    Namespaces::NETWORK.enter().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, xz, faketime; only waits"]
async fn second_release_state_gives_its_stored_output() {
    if !Clock::enter_namespaces().await {
        return;
    }
    let bench = with_state(Release::SECOND);
    let clock = Clock::at(&bench, END_OF_2026_UNIX_S).await;
    let _first = resume_at(&bench, Some(&clock), "node-1", "1", "--config opus.toml").await;
    bench.replace(".config/opus/joined.toml", &stored(&bench, "joined.toml"));
    let _second = resume_at(&bench, Some(&clock), "node-2", "2", "").await;
    for node in [1, 2] {
        for (command, file) in [
            ("usage", "usage"),
            ("usage --by epoch", "usage-epoch"),
            ("usage --by month", "usage-month"),
            ("app list", "app-list"),
            ("name", "name"),
            ("limit", "limit"),
        ] {
            let line = format!("--socket {node}/s {command}");
            assert_prints(&bench, &line, &format!("{file}-{node}.json")).await;
        }
        let line = format!("id show --data-dir node-{node} --key node-{node}/identity.key");
        assert_prints(&bench, &line, &format!("id-{node}.json")).await;
    }
    // Only the second node has stored a permit to receive.
    let subscribe = "subscribe news --count 0";
    bench.text(&format!("--socket 2/s {subscribe}")).await;
    fs::remove_file(bench.path(".config/opus/joined.toml")).unwrap();
    let _stranger = bench.local("3", "").await;
    // Beside the owner's key, the file would give its node a permit.
    fs::create_dir(bench.path("alone")).unwrap();
    fs::copy(bench.path("news.app"), bench.path("alone/news.app")).unwrap();
    bench.json("--socket 3/s app deploy alone/news.app").await;
    bench
        .fails(&format!("--socket 3/s {subscribe}"), 4, "permit")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, xz; only waits"]
async fn released_codes_and_permits_are_valid() {
    if !enter_loopback().await {
        return;
    }
    let bench = with_state(Release::SECOND);
    let home = bench.path("").display().to_string();
    for (code, file) in [
        ("invitation.txt", "joined.toml"),
        ("invitation-private.txt", "joined-private.toml"),
    ] {
        let code = stored(&bench, code);
        let line = format!("join {code} --yes --socket j/s --listen {TCP}");
        let node = Node::new(bench.command(&line), bench.path("j"));
        node.started().await.stop().await;
        let joined = stored(&bench, ".config/opus/joined.toml");
        assert_eq!(joined.replace(&home, "~/"), stored(&bench, file));
    }
    assert_eq!(
        stored(&bench, ".config/opus/joined.psk"),
        stored(&bench, "joined.psk")
    );

    fs::remove_dir_all(bench.path(".config")).unwrap();
    for file in ["permits", "permits.previous"] {
        fs::remove_file(bench.path("node-2").join(file)).unwrap();
    }
    let _node = resume(&bench, "node-2", "2", "").await;
    let subscribe = "--socket 2/s subscribe news --count 0";
    bench.fails(subscribe, 4, "permit").await;
    let permit = stored(&bench, "permit.txt");
    bench.text(&format!("{subscribe} --permit {permit}")).await;
    let permit = stored(&bench, "permit-until.txt");
    let share = format!("share 1 --check none --permit {permit}");
    Running::ready(&bench, "2", &share).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs xz; only waits"]
async fn released_settings_and_specs_are_valid() {
    for release in Release::all() {
        let bench = with_state(release);
        let file = match release {
            Release::THIRD => "home-1/.config/opus/opus.toml",
            Release::FOURTH => "node-1/owner.toml",
            _ => "opus.toml",
        };
        bench
            .text(&format!("config check --strict --config {file}"))
            .await;
        let _node = bench.local("n", "").await;
        // The second release has signed later versions of `hall` and `gone`.
        let apps: &[&str] = match release {
            Release::FIRST => &["kv", "news", "game"],
            Release::SECOND => &["news", "chat", "web", "hello", "empty"],
            Release::THIRD => &["news", "chat", "hall", "empty", "gone"],
            _ => &["news", "files", "chat", "hall", "empty", "gone"],
        };
        let key = match release {
            Release::FOURTH => "home-1/.config/opus/owner.key",
            _ => "owner.key",
        };
        let sign = async |app: &str| {
            let line = format!("app sign {app}.toml --key {key} --out again.app");
            bench.json(&line).await;
        };
        let deploy = async |name: &str| {
            let line = format!("--socket n/s app deploy {name}.app");
            bench.json(&line).await;
        };
        for app in apps {
            sign(app).await;
            deploy(app).await;
            deploy("again").await;
        }
        if release == Release::SECOND {
            for app in ["hall", "gone"] {
                sign(app).await;
                deploy("again").await;
                deploy(app).await;
            }
        }
    }
}
