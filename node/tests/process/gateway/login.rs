//! A link gives one browser a login, which holds at all gateways of a name until it is revoked.

mod browser;
mod fixture;

use std::{fs, time::Duration};

use http_body_util::BodyExt as _;
use hyper_util::rt::TokioIo;
use opus_harness::scaled;
use tokio::{io::AsyncReadExt as _, time::timeout};

use self::fixture::{Gateway, server};
use crate::{
    bench::{Running, assert_has, ends, until},
    services::replica,
};

const WEBSOCKET: &str = "GET /\nconnection: upgrade\nupgrade: websocket";

/// A gateway in an open network, in front of the server.
async fn single() -> (Gateway, impl Sized) {
    let gateway = Gateway::start("run").await;
    gateway.home.deploy("n", "web", "service", "").await;
    let replica = replica(&gateway.node, "web", server().await).await;
    let add = format!("gateway add web {} --login", gateway.url());
    gateway.run(&add).await;
    (gateway, replica)
}

/// Two gateways with permits for a private service, which the first one shares.
async fn private_pair() -> ([Gateway; 2], Running) {
    let [east, west] = Gateway::pair().await;
    east.home.json("id new --out owner.key").await;
    fs::copy(east.home.path("owner.key"), west.home.path("owner.key")).unwrap();
    let share = format!(
        "share --name web --private --key owner.key 80:{}",
        server().await
    );
    let (share, _) = Running::ready(&east.home, "n", &share).await;
    ([east, west], share)
}

async fn add_logins(gateways: [&Gateway; 2]) {
    for gateway in gateways {
        let add = format!("gateway add web {} --login --key owner.key", gateway.url());
        gateway.run(&add).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_cookie_of_a_link_reaches_the_server() {
    let (gateway, _replica) = single().await;
    let link = gateway.invite("Zoë").await;
    // Another option must not remove the login.
    let add = format!(
        "gateway add web {} --trusted-proxy 127.0.0.1",
        gateway.url()
    );
    gateway.run(&add).await;
    for request in [
        "GET /\nopus-visitor: Zoë",
        "HEAD /favicon.ico h2",
        "OPTIONS /",
        "POST /a.B/C h2\ncontent-type: application/grpc",
        WEBSOCKET,
    ] {
        assert_eq!(gateway.ask(request).await.status, 401, "{request}");
    }

    for _ in 0..2 {
        assert_has(&gateway.ask(&format!("GET {link}")).await.text, "<button>");
    }
    let reply = gateway.ask(&format!("POST {link}")).await;
    assert_eq!((reply.status, reply.header("location")), (303, "/"));
    let (cookie, attributes) = reply.header("set-cookie").split_once("; ").unwrap();
    assert_eq!(
        attributes,
        "Path=/; Max-Age=34560000; HttpOnly; SameSite=Lax"
    );

    for version in ["h1", "h2"] {
        let forged = "opus-visitor: boss\nopus_visitor: boss\nconnection: opus-visitor";
        let request = format!("GET / {version}\ncookie: a=1; {cookie}\ncookie: b=2\n{forged}");
        let reply = gateway.ask(&request).await;
        assert_has(&reply.text, "opus-visitor: Zoë\n");
        assert_has(&reply.text, "cookie: a=1; b=2\n");
        assert!(!reply.text.contains("boss"), "{}", reply.text);
        assert_eq!(reply.header("cache-control"), "private, max-age=0");
    }

    let own = gateway.url();
    for (request, origin, status) in [
        ("POST /", &*own, 200),
        (WEBSOCKET, &own, 101),
        ("POST /", "http://localhost:1", 403),
        (WEBSOCKET, "http://localhost:1", 403),
    ] {
        let request = format!("{request}\ncookie: {cookie}\norigin: {origin}");
        assert_eq!(gateway.send(&request).await.status(), status, "{request}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_links_and_cookies_get_a_page_and_no_file() {
    let mut gateway = Gateway::start("run").await;
    gateway.home.replace("www/index.html", "the wiki");
    gateway
        .run("deploy www --name wiki --copies 0 --private --key owner.key")
        .await;
    let url = gateway.url();
    for url in [&url, &format!("{url}/other")] {
        gateway
            .run(&format!("gateway add wiki {url} --login --key owner.key"))
            .await;
    }
    let late = gateway.invite("late --expires 1s").await;
    let (used, open) = (gateway.invite("ann").await, gateway.invite("bob").await);
    let cookie = gateway.redeem(&used).await;
    gateway.restart().await;

    gateway.answers(&cookie, 200).await;
    let page = gateway.ask(&format!("GET /\n{cookie}")).await;
    assert_eq!(page.text, "the wiki");
    assert!(page.header("cache-control").starts_with("private"));
    until("the link expires", async || {
        gateway.ask(&format!("GET {late}")).await.status == 401
    })
    .await;

    let altered = |text: &str| {
        let (start, last) = text.split_at(text.len() - 1);
        format!("{start}{}", u8::from(last == "0"))
    };
    let (name, _) = cookie.split_once('=').unwrap();
    for (request, words) in [
        (
            format!("GET /\nif-none-match: {}", page.header("etag")),
            "needs a login",
        ),
        (format!("GET /\n{}", altered(&cookie)), "login is not valid"),
        (format!("GET /other/\n{cookie}"), "login is not valid"),
        (
            format!("GET /\n{name}={}", open.rsplit('/').next().unwrap()),
            "login is not valid",
        ),
        (format!("POST {used}"), "has been used"),
        (format!("POST {late}"), "has expired"),
        (format!("POST {}", altered(&open)), "link is not valid"),
        (
            format!("POST {}", &open[..open.len() - 1]),
            "link is not valid",
        ),
        (format!("POST /other{open}"), "link is not valid"),
    ] {
        let reply = gateway.ask(&request).await;
        assert_eq!(reply.status, 401, "{request}");
        assert_has(&reply.text, words);
        assert!(!reply.headers.contains_key("set-cookie"), "{request}");
    }
    let foreign = format!("POST {open}\norigin: https://other.test");
    assert_eq!(gateway.ask(&foreign).await.status, 403);

    let list = gateway
        .home
        .json(&format!("--socket n/s gateway visitors {url}"))
        .await;
    let state = |line: &serde_json::Value| (line["label"].clone(), line["expires"].is_null());
    let states: Vec<_> = list.as_array().unwrap().iter().map(state).collect();
    assert_eq!(states, [("ann".into(), true), ("bob".into(), false)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_refuse_what_would_not_protect() {
    let (gateway, _replica) = single().await;
    let url = gateway.url();
    gateway.run(&format!("gateway add web {url}/open")).await;
    for (line, exit, words) in [
        (
            "add web http://a.test:1 --login".to_owned(),
            2,
            "needs https",
        ),
        ("add web 127.0.0.1:1 --login".to_owned(), 2, "login"),
        (format!("add web {url} --login --public"), 2, "--public"),
        (format!("invite {url}/open --label ann"), 1, "has no login"),
        (format!("invite {url}/none --label ann"), 1, "no gateway"),
        (format!("revoke {url} ann"), 1, "no visitor"),
    ] {
        let line = format!("--socket n/s gateway {line}");
        gateway.home.fails(&line, exit, words).await;
    }

    let cookie = gateway.redeem(&gateway.invite("ann").await).await;
    let seen = gateway.ask(&format!("GET /open\n{cookie}")).await.text;
    assert!(seen.contains("host:") && !seen.contains("opus-"), "{seen}");
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_at_one_gateway_cuts_the_visitor_at_both() {
    let ([east, mut west], _share) = private_pair().await;
    add_logins([&east, &west]).await;
    let link = east.invite("ann").await;
    let ann = west.redeem(&link).await;
    assert_has(
        &east.ask(&format!("POST {link}")).await.text,
        "has been used",
    );
    let bob = west.redeem(&west.invite("bob").await).await;
    west.restart().await;

    let mut open = Vec::new();
    for gateway in [&east, &west] {
        gateway.answers(&ann, 200).await;
        let socket = hyper::upgrade::on(gateway.send(&format!("{WEBSOCKET}\n{ann}")).await);
        let mut socket = TokioIo::new(socket.await.unwrap());
        ends("a greeting", socket.read_u32()).await.unwrap();
        open.push(tokio::spawn(async move { drop(socket.read_u8().await) }));
        for version in ["h1", "h2"] {
            let stream = gateway.send(&format!("GET /stream {version}\n{ann}")).await;
            assert_eq!(stream.status(), 200);
            open.push(tokio::spawn(async { drop(stream.collect().await) }));
        }
    }
    let other = east.send(&format!("GET /stream\n{bob}")).await;
    assert_eq!(other.status(), 200);
    let other = tokio::spawn(other.collect());
    assert!(open.iter().all(|task| !task.is_finished()));

    west.run(&format!("gateway revoke {} Ann", west.url()))
        .await;
    let cut = futures::future::join_all(open);
    timeout(scaled(Duration::from_secs(5)), cut).await.unwrap();
    assert!(!other.is_finished());
    west.restart().await;
    for gateway in [&east, &west] {
        gateway.answers(&bob, 200).await;
        assert_eq!(gateway.ask(&format!("GET /\n{ann}")).await.status, 401);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn logins_end_when_their_gateway_leaves_the_audience() {
    let ([east, west], _share) = private_pair().await;
    add_logins([&east, &west]).await;
    let [ann, bob] = [
        east.redeem(&east.invite("ann").await).await,
        west.redeem(&west.invite("bob").await).await,
    ];
    west.run(&format!("gateway revoke {} ann", west.url()))
        .await;
    east.answers(&ann, 401).await;
    east.answers(&bob, 200).await;

    let id = west.node.id().await;
    east.run(&format!("app revoke web --node {id} --key owner.key"))
        .await;
    east.answers(&bob, 401).await;
    assert_eq!(east.ask(&format!("GET /\n{ann}")).await.status, 401);
    west.answers(&bob, 503).await;
    let invite = format!("--socket n/s gateway invite {} --label eve", west.url());
    west.home.fails(&invite, 4, "").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn gateway_keeps_logins_and_links_while_their_maker_is_down() {
    let ([east, mut west], _share) = private_pair().await;
    add_logins([&east, &west]).await;
    let ann = west.redeem(&west.invite("ann").await).await;
    let link = west.invite("bob").await;
    west.node.signal(rustix::process::Signal::STOP);

    east.answers(&ann, 200).await;
    assert_eq!(east.ask(&format!("POST {link}")).await.status, 503);
    east.run(&format!("gateway revoke {} ann", east.url()))
        .await;
    east.answers(&ann, 401).await;

    west.node.signal(rustix::process::Signal::CONT);
    west.answers(&ann, 401).await;
    west.restart().await;
    let bob = west.redeem(&link).await;
    east.answers(&bob, 200).await;
}
