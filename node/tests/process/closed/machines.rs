//! Names, the list of machines, `leave`, and many expulsions.

use opus_apps::PeerName;
use opus_core::NodeId;
use opus_harness::{errors, until};
use serde_json::{Value, json};

use super::{becomes, invite, start};
use crate::bench::{Bench, Node, TCP, assert_has};

pub(super) async fn admit(server: &Bench, home: &Bench, flags: &str) -> Node {
    let node = start(home, &invite(server, flags).await.0, TCP).await;
    becomes(&node, "member").await;
    node
}

/// Waits until `members` at `home` shows this `value` for the machine with this `id`.
pub(super) async fn lists(home: &Bench, id: &str, field: &str, value: Value) {
    until(&format!("{id} has {field} = {value}"), async || {
        let list = home.json("--socket n/s members").await;
        let mut members = list["members"].as_array().unwrap().iter();
        members
            .find(|member| member["peer"] == id)
            .map_or(&Value::Null, |member| &member[field])
            == &value
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn names_select_machines_at_every_member() {
    let [server, laptop, nas] = [Bench::new(), Bench::new(), Bench::new()];
    let first = start(&server, "create", TCP).await;
    let _second = admit(&server, &laptop, "--label laptop").await;
    let third = admit(&server, &nas, "--label Laptop").await;
    let (server_id, id) = (first.id().await, third.id().await);
    lists(&laptop, &id, "name", json!("Laptop-2")).await;
    lists(
        &laptop,
        &server_id,
        "version",
        json!(env!("CARGO_PKG_VERSION")),
    )
    .await;

    // The first machine is named after its host, and a machine without a label only states it.
    let home = Bench::new();
    let unnamed = admit(&server, &home, "").await;
    let list = laptop.json("--socket n/s members").await;
    let mut members = list["members"].as_array().unwrap().iter();
    let host = members.find(|member| member["peer"] == server_id).unwrap()["name"]
        .as_str()
        .unwrap();
    server
        .text(&format!("--socket n/s members rename {host} server-1"))
        .await;
    lists(&laptop, &server_id, "name", json!("server-1")).await;
    lists(&laptop, &unnamed.id().await, "host", json!(host)).await;
    assert_has(
        &laptop.text("--socket n/s members").await,
        &format!("{host} (unconfirmed)"),
    );
    laptop.replace("www/index.html", "photos");
    for line in [
        "deploy www --name album --private --host",
        "gateway add album http://example.org:1 --with",
    ] {
        laptop
            .fails(
                &format!("--socket n/s {line} {host}"),
                2,
                "nobody has confirmed",
            )
            .await;
    }

    for (line, exit, words) in [
        ("laptop-2 LAPTOP", 1, "has that name"),
        ("laptop-2 12D3KooWx", 2, "peer id"),
    ] {
        server
            .fails(&format!("--socket n/s members rename {line}"), exit, words)
            .await;
    }
    laptop
        .fails(
            "--socket n/s members rename laptop-2 nas",
            4,
            "network's key",
        )
        .await;
    server
        .text("--socket n/s members rename laptop-2 nas")
        .await;
    lists(&laptop, &id, "name", json!("nas")).await;

    laptop
        .deploy("n", "feed", "multicast", "[access]\nreceive = \"owner\"\n")
        .await;
    for peer in ["nas", &id[8..14], &id[..14]] {
        let line =
            format!("--socket n/s app permit feed --node {peer} --role receive --key owner.key");
        assert_eq!(laptop.json(&line).await["node"], id);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn stopped_machine_is_listed_until_it_is_forgotten() {
    let [server, laptop, nas] = [Bench::new(), Bench::new(), Bench::new()];
    let _first = start(&server, "create", TCP).await;
    let _second = admit(&server, &laptop, "--label laptop").await;
    let mut third = admit(&server, &nas, "--label nas").await;
    let id = third.id().await;
    lists(&laptop, &id, "online", json!(true)).await;
    server
        .fails("--socket n/s members forget nas", 1, "is online")
        .await;

    third.kill().await;
    lists(&laptop, &id, "online", json!(false)).await;
    let status = laptop.text("--socket n/s status").await;
    for words in ["2 of 3 online", "last seen"] {
        assert_has(&status, words);
    }

    server.text("--socket n/s members forget nas").await;
    lists(&laptop, &id, "peer", Value::Null).await;
    let _third = start(&nas, "run", TCP).await;
    lists(&laptop, &id, "online", json!(true)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn machine_leaves_with_nothing_and_returns_with_its_state() {
    let [server, laptop] = [Bench::new(), Bench::new()];
    let _first = start(&server, "create", TCP).await;
    let mut second = admit(&server, &laptop, "--label laptop").await;
    let id = second.id().await;
    laptop.deploy("n", "secret", "multicast", "").await;

    assert_eq!(laptop.json("--socket n/s leave").await["told"], true);
    assert!(second.ended().await.success());
    lists(&server, &id, "state", json!("left")).await;
    laptop
        .fails("leave --data-dir n/data", 1, "nothing has changed")
        .await;

    let mut open = start(&laptop, "run", TCP).await;
    becomes(&open, "open").await;
    assert_eq!(laptop.json("--socket n/s app list").await, json!([]));
    open.stop().await;

    let _second = admit(&server, &laptop, "").await;
    assert_has(&laptop.text("--socket n/s app list").await, "secret");
    lists(&server, &id, "state", json!("member")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expel_names_the_members_that_it_locks_out() {
    let [old, new, kept, lost] = [(); 4].map(|()| Bench::new());
    let first = start(&old, "create", TCP).await;
    let _second = admit(&old, &new, "--label new").await;
    let third = admit(&old, &kept, "--label kept").await;
    let fourth = admit(&old, &lost, "--label lost").await;
    for node in [&third, &fourth] {
        lists(&new, &node.id().await, "older", json!(false)).await;
    }

    let key = format!("--key {}", old.path(".config/opus/network.key").display());
    new.fails(&format!("--socket n/s members confirm {key}"), 1, "--yes")
        .await;
    new.text(&format!("--socket n/s members confirm kept {key}"))
        .await;
    let expelled = new
        .run(&format!("--socket n/s expel {} {key}", first.id().await))
        .await;
    assert_has(&errors(&expelled), "locks out 1 member: lost");

    becomes(&first, "expelled").await;
    lists(&kept, &fourth.id().await, "locked_out", json!(true)).await;
    becomes(&third, "member").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_learn_hundreds_of_expulsions() {
    let [server, laptop, desk] = [Bench::new(), Bench::new(), Bench::new()];
    let _first = start(&server, "create", TCP).await;
    let stolen = admit(&server, &laptop, "--label laptop").await;
    let member = admit(&server, &desk, "--label desk").await;
    lists(&laptop, &member.id().await, "name", json!("desk")).await;
    lists(&laptop, &member.id().await, "online", json!(true)).await;

    let many = (0..250).map(|index| PeerName(NodeId::from_index(index)).to_string());
    let line = format!(
        "--socket n/s expel {} laptop",
        many.collect::<Vec<_>>().join(" ")
    );
    server.text(&line).await;

    becomes(&stolen, "expelled").await;
    for home in [&server, &desk] {
        until("the expulsions", async || {
            home.json("--socket n/s members").await["expelled"]
                .as_array()
                .unwrap()
                .len()
                == 251
        })
        .await;
    }
    assert!(!member.log().contains("PEER_ABUSE"));
}
