//! Closed networks: `create`, codes, `members` and `expel`. Each node has its own home.

mod backups;
mod machines;
mod service;

use std::fs;

use futures::future::join_all;
use opus_harness::until;
use serde_json::{Value, json};

use super::bench::{Bench, Node, QUIC, Running, TCP};

pub(crate) async fn start(home: &Bench, words: &str, listen: &str) -> Node {
    let line = format!("{words} --socket n/s --data-dir n/data --listen {listen}");
    Node::new(home.command(&line), home.path("n"))
        .started()
        .await
}

pub(crate) async fn becomes(node: &Node, membership: &str) {
    until(membership, async || {
        node.status().await.membership.unwrap() == membership
    })
    .await;
}

/// Returns the command that joins, and the whole document.
pub(crate) async fn invite(home: &Bench, flags: &str) -> (String, Value) {
    let document = home.json(&format!("--socket n/s invite {flags}")).await;
    (
        format!("join {}", document["code"].as_str().unwrap()),
        document,
    )
}

async fn refuses(join: &str, why: &str) {
    let home = Bench::new();
    home.fails(&format!("{join} --listen {TCP}"), 4, why).await;
    assert!(!home.path(".config/opus/joined.toml").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn codes_end_and_members_return() {
    let [host, guest] = [Bench::new(), Bench::new()];
    let mut first = start(&host, "create --network team", TCP).await;
    let (short, _) = invite(&host, "--expires 1s").await;
    let (join, terms) = invite(&host, "--label Zoë").await;
    assert_eq!(
        [&terms["secret"], &terms["uses"]],
        [&json!(true), &json!(1)]
    );
    let (gone, terms) = invite(&host, "--uses 5").await;
    host.json(&format!("--socket n/s invite --cancel {}", terms["id"]))
        .await;
    let address = first.address("tcp").await;
    first.kill().await;
    // The copy of the state must know of the cancellation too.
    let mut files = fs::read_dir(host.path("n/data"))
        .unwrap()
        .map(|it| it.unwrap().path());
    let state = files.find(|it| it.to_string_lossy().contains("/member-"));
    fs::remove_file(state.unwrap().with_extension("")).unwrap();

    let mut second = start(&guest, &join, TCP).await;
    becomes(&second, "joining").await;
    guest.fails("--socket n/s status --check", 5, "").await;
    second.kill().await;
    let mut second = start(&guest, "run", TCP).await;
    let first = start(&host, "run", address.split("/p2p").next().unwrap()).await;
    becomes(&second, "member").await;
    until("no code is open", async || {
        host.json("--socket n/s members").await["invitations"] == json!([])
    })
    .await;
    refuses(&join, "used up").await;
    refuses(&short, "expired").await;
    refuses(&gone, "cancelled").await;
    assert_eq!(
        host.json("--socket n/s members").await["members"][1]["label"],
        "Zoë"
    );
    assert_eq!(host.json("--socket n/s app list").await, json!([]));

    second.kill().await;
    second.start().await;
    second.knows(&first.id().await).await;
    second.kill().await;
    let without_settings = format!(
        "run --listen {TCP} --data-dir {}",
        guest.path("n/data").display()
    );
    Bench::new()
        .fails(&without_settings, 1, "no network_key")
        .await;
    fs::remove_dir_all(guest.path("n/data")).unwrap();
    assert!(
        second
            .start()
            .await
            .cause
            .unwrap()
            .contains("no certificate")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn expulsion_needs_the_key_and_ends_the_code() {
    let [host, good, bad] = [Bench::new(), Bench::new(), Bench::new()];
    // The charter needs no place among the applications.
    let first = start(&host, "create --key k --set limits.apps=1", QUIC).await;
    host.deploy("n", "own", "multicast", "").await;
    let (join, _) = invite(&host, "--uses 3").await;
    let second = start(&good, &join, QUIC).await;
    let third = start(&bad, &join, QUIC).await;
    let id = third.id().await;
    first.knows(&id).await;
    becomes(&second, "member").await;
    good.json("id new --out other").await;
    let key = format!("--key {}", host.path("k").display());
    let many = (0..5).map(|it| opus_apps::PeerName(opus_core::NodeId::from_index(it)).to_string());
    let many = many.collect::<Vec<_>>().join(" ");
    let mut mistyped = first.id().await;
    let last = mistyped.pop();
    mistyped.push(if last == Some('a') { 'b' } else { 'a' });
    for (line, exit, words) in [
        (format!("expel {mistyped} {key}"), 2, "mistyped"),
        ("invite".to_owned(), 4, "network's key"),
        ("invite --expires 91d".to_owned(), 2, "90d"),
        ("create".to_owned(), 1, "nothing has changed"),
        (format!("expel {id}"), 4, "network's key"),
        (format!("expel {id} --key other"), 4, "another key"),
        (format!("expel {} {key}", second.id().await), 2, "itself"),
    ] {
        good.fails(&format!("--socket n/s {line}"), exit, words)
            .await;
    }
    // No simultaneous expulsion may displace another.
    let targets = many.split(' ').chain([id.as_str()]);
    let expel = async |(peer, home): (&str, &Bench)| {
        home.json(&format!("--socket n/s expel {peer} {key}")).await
    };
    join_all(targets.zip([&host, &good].repeat(3)).map(expel)).await;
    for home in [&host, &good] {
        until("all are listed", async || {
            home.json("--socket n/s members").await["expelled"][5].is_string()
        })
        .await;
    }
    becomes(&third, "expelled").await;
    until("the inviter knows", async || {
        host.json("--socket n/s members").await["members"]
            .to_string()
            .contains("expelled")
    })
    .await;
    until("no peer is left", async || third.peers().await.is_empty()).await;
    refuses(&join, "cancelled").await;

    good.json(&format!("--socket n/s expel {} {key}", first.id().await))
        .await;
    becomes(&first, "expelled").await;
    let late = Bench::new();
    becomes(
        &start(&late, &invite(&good, "").await.0, TCP).await,
        "member",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stranger_learns_nothing() {
    let [host, outside] = [Bench::new(), Bench::new()];
    let first = start(&host, "create", TCP).await;
    host.deploy("n", "secret", "multicast", "").await;
    let flags = format!("--listen {TCP} --bootstrap {}", first.address("tcp").await);
    let stranger = outside.node("n", &flags).await;
    until("the stranger knows why", async || {
        stranger
            .status()
            .await
            .cause
            .is_some_and(|it| it.contains("closed"))
    })
    .await;
    for line in ["members", "expel x", "invite --uses 2", "invite --cancel 1"] {
        outside
            .fails(&format!("--socket n/s {line}"), 1, "create")
            .await;
    }
    assert!(first.peers().await.is_empty());
    assert_eq!(outside.json("--socket n/s app list").await, json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_key_outlasts_create_and_expulsion_ends_forward() {
    let [host, guest] = [Bench::new(), Bench::new()];
    host.json("id new --psk --out psk").await;
    start(&host, "create --psk-file psk", TCP)
        .await
        .kill()
        .await;
    let first = start(&host, "run", TCP).await;
    let (_, terms) = invite(&host, "--with-key").await;
    let mut join = guest.command(&format!(
        "join --socket n/s --data-dir n/data --listen {TCP}"
    ));
    join.arg(format!("-----Original Message-----\n> {}", terms["code"]));
    let second = Node::new(join, guest.path("n")).started().await;
    second.knows(&first.id().await).await;
    assert!(guest.path(".config/opus/joined.psk").exists());

    host.deploy("n", "db", "service", "").await;
    let (forward, _) = Running::ready(&guest, "n", "forward db 0:80").await;
    host.json(&format!("--socket n/s expel {}", second.id().await))
        .await;
    assert_eq!(forward.ended().await, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn second_network_gets_nothing_of_the_first() {
    let [family, club, laptop] = [Bench::new(), Bench::new(), Bench::new()];
    let _servers = [
        start(&family, "create", TCP).await,
        start(&club, "create", TCP).await,
    ];
    let mut node = start(&laptop, &invite(&family, "").await.0, TCP).await;
    laptop.replace("www/index.html", "photos");
    laptop
        .text("--socket n/s deploy www --name album --copies 0")
        .await;
    laptop.text("--socket n/s forward album 0:80 --keep").await;

    for (server, is_home) in [(&club, false), (&family, true)] {
        node.kill().await;
        node = start(&laptop, &invite(server, "").await.0, TCP).await;
        becomes(&node, "member").await;
        for (home, command) in [
            (&laptop, "shares"),
            (&laptop, "app list"),
            (&laptop, "name"),
            (server, "app list"),
        ] {
            let text = home.text(&format!("--socket n/s {command}")).await;
            assert_eq!(text.contains("album"), is_home, "{command}: {text}");
        }
        assert_eq!(laptop.path("n/data/content").exists(), is_home);
    }
}
