//! A short name means the same at all members.

use super::Machine;
use crate::{
    bench::{assert_has, until},
    share::server::WebServer,
};

const KEY: &str = "--key .config/opus/network.key";

#[tokio::test(flavor = "multi_thread")]
async fn taken_name_is_refused_until_the_network_key_moves_it() {
    let server = Machine::first().await;
    let [nas, desk] = [
        server.admit("--label nas").await,
        server.admit("--label desk").await,
    ];
    let [one, two] = [WebServer::start("one").await, WebServer::start("two").await];
    nas.share(&one, "--name wiki --to members").await;
    desk.reads("wiki", "one").await;

    server.text("group add staff desk").await;
    until("the group", async || {
        desk.text("group").await.contains("staff")
    })
    .await;
    for (name, why) in [
        ("wiki", "at nas"),
        ("nas", "another machine"),
        ("staff", "group"),
        ("all", "reserved"),
    ] {
        desk.fails(&format!("share 80 --name {name} --to members"), 4, why)
            .await;
    }
    for (line, exit, why) in [
        ("invite --label wiki", 1, "an application"),
        ("invite --label staff", 1, "a group"),
        ("invite --label Members", 2, "reserved"),
        ("members rename desk a,b", 2, "comma"),
        ("group add nas desk", 1, "a machine"),
    ] {
        server.fails(line, exit, why).await;
    }

    let namesake = desk
        .share(&two, "--name wiki --to members --separate")
        .await;
    server.reads(&namesake, "two").await;
    desk.reads("wiki", "one").await;
    server.text(&format!("name wiki {namesake} {KEY}")).await;
    for machine in [&server, &nas, &desk] {
        machine.reads("wiki", "two").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn network_key_retires_an_application_and_frees_its_name() {
    let server = Machine::first().await;
    let mut nas = server.admit("--label nas").await;
    let [old, new] = [WebServer::start("old").await, WebServer::start("new").await];
    let lost = nas.share(&old, "--name wiki --to members").await;
    server.reads("wiki", "old").await;

    server.text(&format!("app retire wiki {KEY}")).await;
    server.share(&new, "--name wiki --to members").await;
    nas.reads("wiki", "new").await;

    nas.node.stop().await;
    nas.node.start().await;
    nas.fails(&format!("forward {lost} -:80"), 1, "retired")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn name_of_a_machine_follows_its_replacement() {
    let server = Machine::first().await;
    let [old, new] = [WebServer::start("old").await, WebServer::start("new").await];
    let stolen = server.admit("--label laptop").await;
    let app = stolen.share(&old, "--name laptop --to members").await;
    server.reads("laptop", "old").await;
    server.text(&format!("name laptop {app}")).await;
    server.share(&old, "--name db --to laptop").await;

    server.text("expel laptop --yes").await;
    let laptop = server.admit("--label laptop").await;
    laptop.share(&new, "--name laptop --to members").await;
    server.reads("laptop", "new").await;
    // It inherits the name, but not the rights.
    laptop.is_refused("forward db -:80").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rival_claims_resolve_alike_and_the_loser_learns_it() {
    let mut server = Machine::first().await;
    let mut desk = server.admit("--label desk").await;
    let [one, two] = [WebServer::start("one").await, WebServer::start("two").await];

    desk.node.stop().await;
    server.share(&one, "--name wiki --to members").await;
    server.node.stop().await;
    desk.node.start().await;
    desk.share(&two, "--name wiki --to members").await;

    let bootstrap = format!("--bootstrap={}", desk.node.address("tcp").await);
    server.node =
        crate::closed::start(&server.home, &format!("run {bootstrap}"), crate::bench::TCP).await;
    for machine in [&server, &desk] {
        machine.reads("wiki", "one").await;
    }
    let checks = desk.node.doctor().await;
    assert_has(&format!("{checks:?}"), "the name wiki belongs to server");
    assert!(
        server
            .node
            .doctor()
            .await
            .iter()
            .all(|check| check.name != "names")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn text_shows_names_and_json_keeps_keys() {
    let server = Machine::first().await;
    let cellar = server.admit("--label cellar").await;
    cellar.text("limit --hosting all").await;
    server.home.replace("www/index.html", "hello");
    let mut text = server.text("deploy www --name site --copies 1").await;
    let app = server.json("app list").await[0]["app"]
        .as_str()
        .unwrap()
        .to_owned();

    for line in [
        "app show site",
        "app list",
        "peers",
        "members",
        "ping cellar",
        "resolve site",
    ] {
        text += &server.text(line).await;
    }
    let (_, owner) = app.split_once('.').unwrap();
    assert!(text.contains("cellar") && !text.contains(owner), "{text}");
    assert!(
        !text.contains(&format!(" {}", cellar.node.id().await)),
        "{text}"
    );
}
