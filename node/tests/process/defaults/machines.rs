//! A machine keeps its owner's key, and carries nothing into another team's network.

use std::{fs, os::unix::fs::MetadataExt};

use serde_json::json;

use super::AT;
use crate::bench::{Bench, Node, TCP, chmod, free_address, output_of, until};

async fn start(home: &Bench, words: &str) -> Node {
    let line = format!("{words} {AT} --data-dir a/d --listen {TCP} --no-mdns");
    Node::new(home.command(&line), home.path("a"))
        .started()
        .await
}

/// A stopped node of an open network, with the site `notes` and a kept command.
async fn open_home() -> Bench {
    let home = Bench::new();
    let mut node = start(&home, "run").await;
    home.replace("www/index.html", "mine");
    home.text(&format!("{AT} deploy www --name notes --copies 0"))
        .await;
    let port = free_address().port();
    home.text(&format!("{AT} forward notes {port}:80 --keep"))
        .await;

    node.stop().await;
    home
}

async fn has_own_state(home: &Bench) -> bool {
    let has_kept = home.json(&format!("{AT} shares")).await["shares"] != json!([]);
    let apps = home.text(&format!("{AT} app list")).await;
    assert_eq!(apps.contains("notes"), has_kept);
    has_kept
}

#[tokio::test(flavor = "multi_thread")]
async fn only_create_inherits_the_state_of_an_open_network() {
    for (founding, flags) in [("create", ""), ("run --psk-file psk", "--with-key")] {
        let (team, home) = (open_home().await, open_home().await);
        team.text("id new --psk --out psk").await;
        let founder = start(&team, founding).await;
        until("the founder's state", async || {
            team.json(&format!("{AT} shares")).await["shares"] != json!([])
        })
        .await;

        let code = team.text(&format!("{AT} invite {flags}")).await;
        let member = start(&home, &format!("join {code}")).await;
        member.knows(&founder.id().await).await;
        assert_eq!(
            home.json(&format!("{AT} shares")).await["shares"],
            json!([])
        );
        assert!(home.path("a/d/networks/open/specs").exists());

        home.text(&format!("{AT} leave")).await;
        let _alone = start(&home, "run").await;
        assert!(has_own_state(&home).await, "{founding}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn join_refuses_a_code_without_the_key_of_its_network() {
    let [team, home] = [Bench::new(), Bench::new()];
    team.text("id new --psk --out psk").await;
    let _founder = start(&team, "run --psk-file psk").await;
    let code = team.text(&format!("{AT} invite")).await;

    home.fails(
        &format!("join {code} --listen {TCP} --no-mdns"),
        1,
        "--with-key",
    )
    .await;
    assert!(!home.path(".config/opus/joined.toml").exists());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn commands_share_one_key_with_and_without_sudo() {
    const UID: u32 = 4_251;
    assert!(opus_keys::sys::is_root(), "this test needs root");
    let root = Bench::new();
    let node = start(&root, "run").await;
    let home = root.path("ada");
    fs::create_dir(&home).unwrap();
    std::os::unix::fs::chown(&home, Some(UID), Some(UID)).unwrap();
    let entry = format!("ada:x:{UID}:{UID}::{}:/bin/sh", home.display());
    root.replace("bin/getent", &format!("#!/bin/sh\necho '{entry}'\n"));
    chmod(root.path("bin/getent"), 0o755);

    let run = async |line: &str, is_sudo: bool| {
        let mut command = root.command(&format!("{AT} {line}"));
        if is_sudo {
            command
                .env("SUDO_USER", "ada")
                .env("PATH", root.path("bin"));
        } else {
            command.env("HOME", &home);
        }
        output_of(command).await
    };
    root.replace("www/index.html", "one");
    run("deploy www --name site --copies 0", true).await;

    assert!(!root.path(".config/opus/owner.key").exists());
    for part in [".config", ".config/opus", ".config/opus/owner.key"] {
        assert_eq!(home.join(part).metadata().unwrap().uid(), UID, "{part}");
    }
    let permit = format!("app permit site --role connect --node {}", node.id().await);
    assert_eq!(run(&permit, true).await, run(&permit, false).await);
    assert!(run("backup saved", true).await.contains("owner.key"));
}
