//! The sockets and files of a node are those that `docs/security.md` lists, and strangers get
//! nothing from them.

use std::{fs, net::SocketAddr, os::unix::fs::PermissionsExt, path::Path, time::Duration};

use tokio::{io::AsyncReadExt, net::UdpSocket, time::timeout};

use crate::bench::{Bench, Namespaces, Node, Running, printed, send_from, until};

const PAGE: &str = include_str!("../../../docs/security.md");
const HOST: [u8; 4] = [192, 0, 2, 1];
const STRANGER: [u8; 4] = [192, 0, 2, 2];
const LOCALHOST: [u8; 4] = [127, 0, 0, 1];
const SILENCE: Duration = Duration::from_secs(1);
/// In a new namespace, the system chooses no lower port.
const EPHEMERAL_MIN: u16 = 32_768;

/// A DNS query for `wiki.opus`, type A.
const QUERY: &[u8] = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x04wiki\x04opus\0\0\x01\0\x01";

/// The quoted terms in the first column of the table below `heading`.
fn listed(heading: &str) -> Vec<&'static str> {
    let lines = PAGE.split_once(heading).unwrap().1.lines();
    let rows = lines
        .skip_while(|line| !line.starts_with('|'))
        .take_while(|line| line.starts_with('|'));
    rows.flat_map(|row| row.split('|').nth(1).unwrap().split('`').skip(1).step_by(2))
        .collect()
}

fn is_listed(heading: &str, found: &str) -> bool {
    listed(heading)
        .iter()
        .any(|term| match term.strip_suffix('*') {
            Some(prefix) => found.starts_with(prefix),
            None => found == term.trim_end_matches('/'),
        })
}

fn is_fixed(listener: &str) -> bool {
    listed("## Sockets").contains(&listener)
}

/// All listeners in this network namespace as the page writes them, each with its port.
async fn listeners(bench: &Bench) -> Vec<(String, u16)> {
    let table = printed(&bench.tool("ss", "-Hlntu").output().await.unwrap());
    let parse = |line: &str| {
        let words: Vec<_> = line.split_whitespace().collect();
        let (ip, port) = words[4].rsplit_once(':').unwrap();
        let scope = if ip.starts_with("127.") || ip == "[::1]" {
            "loopback"
        } else {
            "any"
        };
        (
            format!("{} {scope}:{port}", words[0]),
            port.parse().unwrap(),
        )
    };
    table.lines().map(parse).collect()
}

async fn response(from: [u8; 4], to: SocketAddr) -> String {
    let mut received = Vec::new();
    if let Ok(mut stream) = send_from(from, to, "GET / HTTP/1.0\r\nHost: localhost\r\n\r\n").await {
        drop(timeout(SILENCE, stream.read_to_end(&mut received)).await);
    }
    String::from_utf8_lossy(&received).into_owned()
}

async fn assert_useless_to_a_stranger(listener: &str, port: u16) {
    let to = SocketAddr::from((HOST, port));
    if listener.starts_with("tcp") {
        let response = response(STRANGER, to).await;
        assert!(
            !response.contains("200 OK") && !response.contains("wiki"),
            "{listener}: {response}"
        );
    } else {
        let socket = UdpSocket::bind(SocketAddr::from((STRANGER, 0)))
            .await
            .unwrap();
        socket.send_to(QUERY, to).await.unwrap();
        let mut reply = [0; 1_500];
        let has_replied = timeout(SILENCE, socket.recv(&mut reply)).await.is_ok();
        assert!(!has_replied || is_fixed(listener), "{listener} replies");
        assert!(
            !String::from_utf8_lossy(&reply).contains("wiki"),
            "{listener}"
        );
    }
}

fn assert_files_are_listed_and_private(dir: &Path) {
    assert_eq!(dir.metadata().unwrap().permissions().mode() & 0o077, 0);
    for file in fs::read_dir(dir).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        let name = name.trim_end_matches(".previous").trim_end_matches(".new");
        assert!(
            is_listed("## Files", name),
            "the page lacks the file {name}"
        );
    }
}

async fn assert_listeners_are_listed_and_closed(bench: &Bench) {
    let listeners = listeners(bench).await;
    assert!(
        listeners
            .iter()
            .any(|(listener, _)| listener == "tcp any:4801"),
        "{listeners:?}"
    );
    for (listener, port) in &listeners {
        assert!(
            is_listed("## Sockets", listener),
            "the page lacks {listener}"
        );
        assert!(
            listener.contains("loopback") || *port >= EPHEMERAL_MIN || is_fixed(listener),
            "the page lacks the fixed port of {listener}"
        );
    }
    let attempts = listeners
        .iter()
        .map(|(listener, port)| assert_useless_to_a_stranger(listener, *port));
    futures::future::join_all(attempts).await;
}

/// Starts a node by `start` with its default listeners, and deploys a site with `flags`.
async fn check(start: &str, flags: &str) {
    if !Namespaces::NETWORK.enter().await {
        return;
    }
    let bench = Bench::new();
    for line in [
        "link add lan up type veth peer name far",
        "link set far up",
        "address add 192.0.2.1/24 dev lan",
        "address add 192.0.2.2/32 dev lo",
    ] {
        assert!(bench.tool("ip", line).status().await.unwrap().success());
    }
    bench.json("id new --psk --out psk").await;
    bench.replace("www/index.html", "the wiki");

    let command = bench.command(&format!(
        "{start} --socket n/s --data-dir n/d --set names.listen=127.0.0.1:53"
    ));
    let mut node = Node::new(command, bench.path("n")).started().await;
    for line in [
        &format!("deploy www --name wiki --copies 0 {flags}"),
        "gateway add wiki http://localhost --public",
        "forward wiki 9000:80 --keep",
    ] {
        bench
            .text(&format!("--socket n/s {line} --key owner.key"))
            .await;
    }
    for port in [80, 9_000] {
        until("the owner reads the site", async || {
            response(LOCALHOST, (LOCALHOST, port).into())
                .await
                .ends_with("the wiki")
        })
        .await;
    }

    let _bridge = Running::start(&bench, "--socket n/s bridge cam --in udp://127.0.0.1:9001");
    until("DNS and the bridge listen", async || {
        let ports: Vec<_> = listeners(&bench)
            .await
            .into_iter()
            .map(|(_, port)| port)
            .collect();
        ports.contains(&53) && ports.contains(&9_001)
    })
    .await;

    assert_listeners_are_listed_and_closed(&bench).await;

    assert_files_are_listed_and_private(&bench.path("n/d"));
    node.stop().await;
    assert_files_are_listed_and_private(&bench.path("n/d"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces; only waits"]
async fn closed_network_exposes_nothing() {
    check("create", "").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces; only waits"]
async fn network_with_a_shared_key_exposes_nothing() {
    check("run --psk-file psk", "").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces; only waits"]
async fn private_service_exposes_nothing() {
    check("run", "--private").await;
}
