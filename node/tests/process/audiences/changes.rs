//! Choosing an audience, and changing it and its groups while clients are connected.

use std::net::SocketAddr;

use serde_json::json;

use super::Machine;
use crate::{
    bench::{Bench, Running, assert_has, assert_reset, code, errors, until},
    disk::bytes_below,
    share::server::{WebServer, assert_echoes, echo_of},
};

async fn forward(machine: &Machine, app: &str) -> (Running, SocketAddr) {
    let (running, ready) = Running::ready(&machine.home, "n", &format!("forward {app} 0:80")).await;
    (
        running,
        ready["listen"][0].as_str().unwrap().parse().unwrap(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn new_name_and_new_port_need_an_audience() {
    let server = Machine::first().await;
    let _laptop = server.admit("--label laptop").await;
    server
        .fails("share 5000 --name db --keep", 2, "--to members")
        .await;
    server
        .fails("share 5000 --name db --to laptpo", 2, "laptpo")
        .await;
    assert_eq!(server.json("app list").await, json!([]));

    let text = server.text("share 5000 --name db --keep --to Laptop").await;
    assert_has(&text, "audience:         laptop\n");
    assert_has(&text, "opus-node forward db ");
    server.text("share 5000 --name db --keep").await;
    server
        .fails("share 5001 --name db --keep", 2, "--to laptop")
        .await;
    server
        .fails("share 5001 --name db --to members", 1, "app access db")
        .await;
    server
        .fails("share 5001 --name db --private", 1, "app access db")
        .await;
    server
        .fails("app access db --remove server", 1, "app revoke")
        .await;
    server
        .text("share 5001 --name db --keep --to laptop,owner")
        .await;

    // The variable yields to `--private`, and to an audience that exists.
    for (line, audience) in [
        ("6000 --name a", "anyone"),
        ("6000 --name b --private", "owner"),
        ("5000 --name db", "laptop"),
    ] {
        let text = server
            .home
            .text(&format!("--socket n/s share {line} --keep"))
            .await;
        assert_has(&text, &format!("audience:         {audience}"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retirement_neither_ends_a_revocation_nor_opens_a_port() {
    let server = Machine::first().await;
    let laptop = server.admit("--label laptop").await;
    server.home.replace("www/name", "site");
    let deploy = "deploy www --name web --copies 0";
    for line in [
        deploy,
        "app revoke web --node laptop",
        "app retire web",
        deploy,
    ] {
        server.text(line).await;
    }
    let revoked = &server.json("app access web").await["revoked"];
    assert_eq!(*revoked, json!([laptop.node.id().await]));

    for line in [
        "share 5000 --name db --keep --to laptop",
        "shares stop db",
        "app retire db",
    ] {
        server.text(line).await;
    }
    server
        .fails("share 5001 --name db", 2, "--to members")
        .await;
    let text = server.text("share 5000 --name db --keep --private").await;
    assert_has(&text, "audience:         owner");
}

#[tokio::test(flavor = "multi_thread")]
async fn open_network_has_no_members_or_groups() {
    let bench = Bench::new();
    let _node = bench.local("a", "").await;
    bench
        .fails("--socket a/s share 5000 --to members", 2, "open")
        .await;
    bench
        .fails("--socket a/s share 5000 --to staff", 2, "staff")
        .await;
    bench.fails("--socket a/s group", 1, "closed network").await;

    bench
        .sign(
            "a",
            "name='a'\nkind='multicast'\nversion=1\n[access]\nreceive='members'",
        )
        .await;
    bench
        .fails("--socket a/s app deploy a.app", 1, "open")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_cuts_connections_and_can_be_undone() {
    let server = Machine::first().await;
    let nas = server.admit("--label nas").await;
    let laptop = server.admit("--label laptop --group staff").await;
    nas.lists(&laptop.node.id().await).await;
    let web = WebServer::start("data").await;
    nas.share(&web, "--name db --to staff").await;

    laptop
        .fails("group add staff nas", 4, "network's key")
        .await;
    laptop.fails("app access db --add members", 4, "key").await;
    nas.fails("app access db --remove laptop", 1, "keeps its access")
        .await;
    for (remover, removal, adder, addition) in [
        (
            &server,
            "group remove staff laptop",
            &nas,
            "app access db --add laptop",
        ),
        (
            &nas,
            "app access db --remove laptop",
            &server,
            "group add staff laptop",
        ),
        (
            &nas,
            "app revoke db --node laptop --key .config/opus/owner.key",
            &nas,
            "app access db --add laptop",
        ),
    ] {
        laptop.reads("db", "data").await;
        let (_forward, at) = forward(&laptop, "db").await;
        let mut stream = echo_of(at, 'd').await;
        assert_echoes(&mut stream).await;

        remover.text(removal).await;
        assert_reset(stream).await;
        assert_has(
            &laptop.is_refused("forward db -:80").await,
            "app access db --add laptop",
        );
        adder.text(addition).await;
    }

    laptop.reads("db", "data").await;
    assert_has(
        &laptop.text("app access db").await,
        "connect  staff,laptop\n",
    );
    assert_has(&laptop.text("group").await, "staff  laptop\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn named_machine_adds_a_replica_without_a_permit() {
    let server = Machine::first().await;
    let spare = server.admit("--label spare").await;
    let (first, second) = (
        WebServer::start("first").await,
        WebServer::start("second").await,
    );
    server.share(&first, "--name db --private").await;
    server.text("app access db --role serve --add spare").await;
    server.text("shares stop db").await;

    spare.is_known("db", "serve    spare").await;
    spare.share(&second, "--name db").await;
    server.reads("db", "second").await;
    assert!(!spare.home.path(".config/opus/owner.key").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn content_stays_with_named_hosts_and_never_goes_to_guests() {
    let server = Machine::first().await;
    let volunteer = server.admit("--label volunteer").await;
    let guest = server.admit("--label visitor --guest").await;
    for machine in [&volunteer, &guest] {
        machine.text("limit --hosting all").await;
    }
    server.home.replace("www/name", &"x".repeat(100_000));
    let held = |machine: &Machine| bytes_below(&machine.home.path("n/data/content"));

    assert_eq!(
        server.json("deploy www --name inner --to volunteer").await["holders"],
        0
    );
    assert!(held(&volunteer) < 100_000);
    server
        .fails("deploy www --name inner --host visitor", 2, "guest")
        .await;
    assert_eq!(
        server
            .json("deploy www --name inner --host volunteer")
            .await["holders"],
        1
    );
    assert_eq!(
        server.json("deploy www --name outer --to anyone").await["holders"],
        1
    );
    assert!(held(&volunteer) >= 100_000 && held(&guest) < 100_000);

    let deployed = guest.run("share 5000 --name own --to anyone").await;
    assert_eq!(code(&deployed), 4, "{}", errors(&deployed));
}

impl Machine {
    /// Waits until the audiences of `app` at this node contain `words`.
    pub(super) async fn is_known(&self, app: &str, words: &str) {
        until(words, async || {
            let output = self.run(&format!("app access {app}")).await;
            crate::bench::printed(&output).contains(words)
        })
        .await;
    }
}
