//! The access of a spec from a file: its defaults, and what its updates keep.

use std::fs;

use serde_json::json;

use super::Machine;

/// Signs version `version` of the feed `news` with a key beside the file.
async fn sign(machine: &Machine, version: u64, rest: &str) {
    let spec = format!("name = 'news'\nkind = 'multicast'\nversion = {version}\n{rest}");
    machine.home.replace("news.toml", &spec);
    if !machine.home.path("team.key").exists() {
        machine.text("id new --out team.key").await;
    }
    machine
        .text("app sign news.toml --key team.key --out news.app")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn update_keeps_access_or_prints_the_missing_lines() {
    let server = Machine::first().await;
    let [desk, laptop] = [
        server.admit("--label desk").await,
        server.admit("--label laptop").await,
    ];
    sign(&server, 1, "[access]\nreceive = ['desk', 'laptop']").await;
    server.text("app deploy news.app").await;
    server.text("publish news --lines").await;
    desk.is_refused("publish news --lines").await;

    server
        .text("app access news --role send --add desk --key team.key")
        .await;
    server
        .text("app revoke news --node laptop --key team.key")
        .await;
    let before = server.json("app access news").await;
    assert_eq!(before["send"], json!([desk.node.id().await]));

    sign(&server, 9, "[sla]\nlatency_ms = 500").await;
    fs::copy(server.home.path("news.app"), desk.home.path("news.app")).unwrap();
    desk.is_known("news", "revoked").await;
    desk.fails("app update news.app", 1, "receive = ").await;
    desk.fails("app update news.app", 1, "signed = true").await;

    server.text("app update news.app").await;
    let mut after = server.json("app access news").await;
    assert_eq!(after["version"].take(), 9);
    after["version"] = before["version"].clone();
    assert_eq!(after, before);

    desk.is_known("news", "version 9").await;
    desk.text("publish news --lines").await;
    laptop.is_refused("subscribe news").await;
    server
        .text("app permit news --node laptop --role receive --key team.key")
        .await;
    assert_eq!(server.json("app access news").await["revoked"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn first_deployment_of_a_later_version_is_closed_too() {
    let server = Machine::first().await;
    sign(&server, 5, "").await;
    fs::create_dir(server.home.path("alone")).unwrap();
    fs::copy(
        server.home.path("news.app"),
        server.home.path("alone/news.app"),
    )
    .unwrap();
    server
        .fails("app deploy alone/news.app", 1, "send = \"owner\"")
        .await;

    for _ in 0..2 {
        server
            .text("app deploy alone/news.app --key team.key")
            .await;
    }
    let spec = &server.json("app show news").await["spec"];
    assert_eq!(spec["access"]["send"], "owner");
    assert_eq!(spec["delivery"]["signed"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn share_leaves_the_version_of_a_file_alone() {
    let server = Machine::first().await;
    let _laptop = server.admit("--label laptop").await;
    server.text("id new --out team.key").await;

    for version in [1, 1, 2] {
        let access = "[access]\nconnect = 'laptop'";
        let spec = format!("name = 'db'\nkind = 'service'\nversion = {version}\n{access}");
        server.home.replace("db.toml", &spec);
        server
            .text("app sign db.toml --key team.key --out db.app")
            .await;
        server.text("app deploy db.app").await;
        server
            .text("share 5000 --name db --keep --key team.key")
            .await;

        let access = server.json("app access db").await;
        assert_eq!(access["version"], version);
        assert_eq!(access["serve"], json!(["owner"]));
    }
}
