//! Browsers reach services by host name. The tests have their own network, for ports 80 and 443.

use std::{env, fs};

use rustix::process::Signal;
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

use crate::{
    bench::{
        Bench, Chromium, Namespaces, Node, Process, assert_has, ends, noise, output_of, printed,
        require_programs, until,
    },
    services::replica,
};

pub(super) const ADD: &str = "--socket a/s gateway add";
const FILES: &str = "--cert server.pem --cert-key server.key";

/// Like [`Namespaces::enter`], for a test that needs `programs`.
pub(super) async fn enter_with(programs: &[&str]) -> bool {
    require_programs(programs);
    Namespaces::ALL.enter().await
}

/// Returns the headers and the bodies.
pub(super) async fn curl(bench: &Bench, line: &str) -> String {
    let line = format!("-s -D - --cacert server.pem {line} --connect-to ::127.0.0.1:");
    printed(
        &ends(&line, bench.tool("curl", &line).output())
            .await
            .unwrap(),
    )
}

/// Starts a server that returns the headers of each request, and echoes websockets.
pub(super) async fn mirror(port: u16) {
    let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
    let answer = async |mut client: BufReader<TcpStream>| {
        let mut head = String::new();
        while client.read_line(&mut head).await? > 2 {}
        if !head.contains("Upgrade: websocket") {
            let reply = format!("HTTP/1.0 200 OK\r\nOpus-Node: forged\r\n\r\n{head}");
            return client.write_all(reply.as_bytes()).await;
        }
        let reply = b"HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
        client.write_all(reply).await?;
        let (mut from, mut to) = tokio::io::split(client);
        tokio::io::copy(&mut from, &mut to).await.map(drop)
    };
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(answer(BufReader::new(client)));
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, curl, openssl"]
async fn services_share_ports_and_survive_a_restart() {
    if !enter_with(&["curl", "openssl"]).await {
        return;
    }
    let bench = Bench::new();
    let [mut a, b] = bench.nodes(["a", "b"], "").await;
    bench.self_sign().await;
    mirror(81).await;
    let line = "s_server -www -accept 127.0.0.1:82 -cert server.pem -key server.key";
    let _server = Process::spawn(&mut bench.tool("openssl", line), &bench.path("tls"));
    bench.deploy("b", "web", "service", "").await;
    bench.deploy("b", "raw", "service", "").await;
    let _replicas = [replica(&b, "web", 81).await, replica(&b, "raw", 82).await];
    let https = format!("web https://own.test {FILES}");
    for entry in [&https, "web http://web.test", "raw tls://raw.test"] {
        bench.text(&format!("{ADD} {entry}")).await;
    }
    for (entry, cause) in [
        ("raw tls://own.test", "taken by web"),
        ("web http://web.test:81", "in use"),
        (&https.replace("own", "other"), "does not cover"),
        (&https.replace(".key", ".pem"), "its key"),
    ] {
        bench.fails(&format!("{ADD} {entry}"), 1, cause).await;
    }
    let forging = "-H X-Forwarded-For:forged -H X_Real_Ip:forged -H Connection:a -H A:forged";
    for (line, expected) in [
        ("WEB.test", &*format!("Opus-Node: {}", b.id().await)),
        ("web.test", "X-Forwarded-For: 127.0.0.1\r"),
        ("--http1.1 https://own.test", "X-Forwarded-Proto: https"),
        ("own.test/a?b", "Location: https://own.test/a?b"),
        ("-k https://raw.test", "s_server"),
        ("--http1.1 -k https://other.test", "404"),
        ("web.test -H Host:", "400"),
    ] {
        let reply = curl(&bench, &format!("{forging} {line}")).await;
        assert_has(&reply, expected);
        assert!(!reply.contains("forged"), "{reply}");
    }
    let mut socket = BufReader::new(TcpStream::connect("127.0.0.1:80").await.unwrap());
    let requests = b"GET / HTTP/1.1\r\nHost: other.test\r\n\r\nGET / HTTP/1.1\r\n\
                     Host: web.test\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n~";
    socket.write_all(requests).await.unwrap();
    while ends("an echo", socket.read_u8()).await.unwrap() != b'~' {}

    let remove = "--socket a/s gateway remove http://web.test";
    assert_eq!(bench.json(remove).await[1]["url"], "tls://raw.test");
    assert_has(&curl(&bench, "web.test").await, "404");
    a.stop().await;
    fs::remove_file(bench.path("server.key")).unwrap();
    a.start().await;
    let fails = async || {
        a.status()
            .await
            .cause
            .is_some_and(|it| it.contains("its key"))
    };
    until("the status names the missing key", fails).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, curl"]
async fn request_leaves_a_machine_that_has_vanished() {
    if !enter_with(&["curl"]).await {
        return;
    }
    let bench = Bench::new();
    let [_a, b, c] = bench.nodes(["a", "b", "c"], "").await;
    bench.deploy("a", "web", "service", "").await;
    mirror(81).await;
    let silent = TcpListener::bind("127.0.0.1:82").await.unwrap();
    let _first = replica(&b, "web", 82).await;
    bench.text(&format!("{ADD} web http://web.test")).await;
    let vanish = async {
        let mut client = silent.accept().await.unwrap().0;
        client.read_u8().await.unwrap();
        let second = replica(&c, "web", 81).await;
        b.signal(Signal::STOP);
        (client, second)
    };
    let (reply, _) = tokio::join!(curl(&bench, "web.test"), ends("a request", vanish));
    assert_has(&reply, &c.id().await);
    bench.deploy("a", "empty", "service", "").await;
    bench.text(&format!("{ADD} empty http://empty.test")).await;
    assert_has(&curl(&bench, "empty.test").await, "503");
    until("the gateway's report", async || {
        bench
            .text("--socket a/s gateway")
            .await
            .contains("visitors get 503")
    })
    .await;
}

/// `TEST_SITE` may name a larger output of `cargo doc`.
/// Makes `holder` lie: the server at `port` answers in place of its hosted replica.
async fn divert_replica(bench: &Bench, holder: &Node, port: u16) {
    let line = holder.logs("listening on port").await;
    let (_, rest) = line.split_once("listening on port ").unwrap();
    let replica = rest.split(' ').next().unwrap();

    let rules = format!(
        "table ip lie {{ chain out {{ type nat hook output priority 0; \
         tcp dport {replica} redirect to :{port}; }}; }}"
    );
    bench.replace("lie.nft", &rules);
    output_of(bench.tool("nft", "-f lie.nft")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, nft, curl, openssl, pebble, chromium, rustdoc"]
async fn chromium_loads_a_verified_site_over_https() {
    if !enter_with(&["nft", "curl", "openssl", "pebble", "chromium", "rustdoc"]).await {
        return;
    }
    let bench = Bench::new();
    let [a, _b, c] = bench.nodes(["a", "b", "c"], "").await;
    let _pebble = bench.pebble().await;
    bench.replace("demo.rs", "pub struct Demo;");
    let mut rustdoc = bench.tool("rustdoc", "demo.rs");
    assert!(rustdoc.envs(env::vars()).status().await.unwrap().success());
    fs::write(bench.path("doc/large"), noise(1 << 20)).unwrap();
    let site = env::var_os("TEST_SITE").map_or(bench.path("doc"), Into::into);
    let deploy = "--socket b/s deploy --name web --key owner.key";
    for node in ["b", "c"] {
        bench
            .text(&format!("--socket {node}/s limit --hosting all"))
            .await;
    }
    let deploy = format!("{deploy} --host {}", c.id().await);
    bench.text(&format!("{deploy} {}", site.display())).await;
    divert_replica(&bench, &c, 81).await;
    mirror(81).await;
    let line = "https://site.test --acme-directory https://127.0.0.1:14000/dir --acme-root";
    bench.text(&format!("{ADD} web {line} server.pem")).await;
    let line = "--cacert root.pem https://site.test/help.html";
    assert_has(&curl(&bench, line).await, "rustdoc");

    let mut browser = Chromium::start(&bench).await;
    // curl has checked the chain.
    let ignore = json!({"ignore": true});
    browser
        .call("Security.setIgnoreCertificateErrors", ignore)
        .await;
    browser.load("http://site.test/help.html").await;
    browser.until("isSecureContext && window.searchState").await;
    for file in walkdir::WalkDir::new(&site).into_iter().flatten() {
        let path = file.path().strip_prefix(&site).unwrap().to_str().unwrap();
        if file.file_type().is_file() && !path.starts_with('.') {
            let bytes = format!("fetch('/{path}').then(it => it.blob()).then(it => it.size)");
            assert_eq!(browser.eval(&bytes).await, file.metadata().unwrap().len());
        }
    }
    assert_has(&a.logs("wrong bytes").await, &c.id().await);
    bench.replace("new/help.html", "updated");
    bench.text(&format!("{deploy} new")).await;
    until("the update", async || {
        let reply = curl(&bench, line).await;
        assert_has(&reply, "HTTP/2 200");
        reply.ends_with("updated")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, curl, openssl, pebble"]
async fn hosts_share_an_account_and_await_slow_validations() {
    if !enter_with(&["curl", "openssl", "pebble"]).await {
        return;
    }
    let bench = Bench::new();
    let _pebble = bench.pebble_with(("PEBBLE_VA_SLEEPTIME", "4")).await;
    let options = "acme-directory=https://127.0.0.1:14000/dir&acme-root=server.pem";
    let entries: Vec<_> = (0..12)
        .map(|host| format!("web=https://{host}.test?{options}"))
        .collect();
    bench.replace("a.toml", &format!("gateway = {entries:?}"));

    let mut node = bench.local("a", "--config a.toml").await;
    bench.deploy("a", "web", "service", "").await;
    for _start in 0..2 {
        for host in 0..12 {
            let line = format!("--cacert root.pem https://{host}.test -H Host:other");
            until(&line, async || curl(&bench, &line).await.contains("404")).await;
        }
        node.stop().await;
        node.start().await;
    }

    assert!(!node.log().contains("failed to obtain"));
    let requests = fs::read_to_string(bench.path("pebble.out")).unwrap();
    assert_eq!(requests.matches("POST /chalZ").count(), 12);
    assert_eq!(requests.matches("accounts in memory").count(), 1);
}
