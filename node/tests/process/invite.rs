//! `invite` and `join`: a second person, with another home directory, joins by a code.

use std::{fs, os::unix::fs::PermissionsExt, process::Stdio};

use tokio::{io::AsyncWriteExt, process::Command};

use super::{
    bench::{Bench, Namespaces, Node, Process, TCP, assert_has, code, errors},
    settings::configure,
};

async fn invite(host: &Bench, flags: &str) -> (String, String) {
    let output = host.run(&format!("--socket a/s invite {flags}")).await;
    assert_eq!(code(&output), 0, "{}", errors(&output));
    let line = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(line.lines().count(), 1);
    assert!(
        line.starts_with("opus1") && (100..=200).contains(&line.trim().len()),
        "{line}"
    );
    (line, errors(&output))
}

/// Runs `join WORDS` with `input`, until the new node is connected to `member`.
async fn join(guest: &Bench, words: &str, input: &str, member: &Node) -> Node {
    let mut command = guest.command(&format!("join {words} --socket g/s --listen {TCP}"));
    command.stdin(Stdio::piped());
    let mut node = Node::new(command, guest.path("g"));
    node.spawn();
    let mut stdin = node.child.as_mut().unwrap().stdin.take().unwrap();
    stdin.write_all(input.as_bytes()).await.unwrap();
    member.knows(&node.answers().await.peer_id).await;
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn proposals_that_lend_more_need_consent() {
    let (host, guest) = (Bench::new(), Bench::new());
    let authority = "a".repeat(52);
    let flags = format!("--listen {TCP} --network lab --set market.authority={authority}");
    let member = host.node("a", &flags).await;
    let proposals = "--propose limits.up=200Mbit/s --propose limits.disk=5MB --propose site=x";
    let (line, _) = invite(&host, proposals).await;
    configure(&guest, "site = \"mine\"");
    let mut node = join(&guest, &line, "y\n", &member).await;
    let shown = guest.json("--socket g/s config show").await;
    assert_eq!(shown["network"], "lab");
    assert_eq!(shown["site"], "mine");
    assert_eq!(shown["market.authority"], authority);
    assert_eq!(shown["limits.up"], "10 Mbit/s");
    assert_eq!(shown["limits.disk"], "5 MB");
    node.kill().await;

    let wrapped = format!("{} {} --yes", &line[..60], line[60..].to_uppercase());
    let _node = join(&guest, &wrapped, "", &member).await;
    assert_eq!(guest.json("limit").await["up"]["limit"], 200_000_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn code_with_key_joins_a_private_network_for_good() {
    let (host, guest) = (Bench::new(), Bench::new());
    host.json("id new --psk --out psk").await;
    let key = fs::read_to_string(host.path("psk")).unwrap();
    fs::write(host.path("psk"), key.replace('\n', "\r\n> ")).unwrap();
    let member = host
        .node("a", &format!("--listen {TCP} --psk-file psk"))
        .await;
    assert!(invite(&host, "").await.1.contains("--with-key"));
    let (line, warning) = invite(&host, "--with-key").await;
    assert!(warning.contains("secret"), "{warning}");
    let mail = format!("\u{feff}Hello,\r\n\r\n```\r\n{line}\r\n```\r\n");
    join(&guest, "-", &mail, &member).await.kill().await;
    let key = fs::metadata(guest.path(".config/opus/joined.psk")).unwrap();
    assert_eq!(key.permissions().mode() & 0o777, 0o600);
    let later = guest.local("h", "").await;
    later.knows(&member.id().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces; only waits"]
async fn join_and_status_explain_a_code_from_another_home() {
    if !Namespaces::NETWORK.enter().await {
        return;
    }
    let own = Command::new("ip")
        .args(["addr", "add", "192.168.1.2", "dev", "lo"])
        .status();
    assert!(own.await.unwrap().success());
    // The guest has the first address too, and no route to the second.
    for (start, ip) in [("run", "192.168.1.2"), ("create", "10.0.0.2")] {
        let host = Bench::new();
        let command = host.command(&format!("{start} --socket a/s --listen {TCP}"));
        let _inviter = Node::new(command, host.path("a")).started().await;
        let code = host
            .text(&format!("--socket a/s invite --address /ip4/{ip}/tcp/4801"))
            .await;
        let guest = Bench::new();
        let mut command = guest.command(&format!("join {code} --no-mdns --no-upnp"));
        let mut join = Process::spawn(&mut command, &guest.path("join"));
        join.logs("public node").await;
        for text in [join.log(), guest.text("status").await] {
            assert_has(&text, "only in its own local network");
            assert_has(&text, "need one public node");
        }
        join.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_code_or_proposal_changes_nothing() {
    let (host, guest) = (Bench::new(), Bench::new());
    let _member = host.local("a", "").await;
    let (line, _) = invite(&host, "").await;
    for words in [&line[..90], &line[5..], &format!("{line} --profile cloud")] {
        guest
            .fails(&format!("join {words} --yes --listen {TCP}"), 2, "")
            .await;
    }
    assert_eq!(fs::read_dir(guest.path("")).unwrap().count(), 0);
    for flags in [
        "--propose apps.run=approved",
        "--propose data_dir=/x",
        "--with-key",
    ] {
        let refused = host.run(&format!("--socket a/s invite {flags}")).await;
        assert_eq!((code(&refused), refused.stdout.len()), (2, 0), "{flags}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn join_keeps_the_limits_and_reports_its_failures() {
    let (host, guest) = (Bench::new(), Bench::new());
    let member = host
        .node("a", &format!("--listen {TCP} --network lab"))
        .await;
    let (line, _) = invite(&host, "--propose limits.memory=1MB").await;
    let command = guest.command(&format!("run --socket g/s --listen {TCP}"));
    let mut earlier = Node::new(command, guest.path("g")).started().await;
    guest.json("--socket g/s limit --up 1Mbit/s").await;

    let command = format!("join {line} --socket g/s");
    guest.fails(&command, 1, "nothing has changed").await;
    assert!(!guest.path(".config").exists());
    earlier.kill().await;

    configure(&guest, "");
    let key = guest.path(".config/opus/joined.psk");
    fs::write(&key, "of an earlier network").unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = format!("/ip4/127.0.0.1/tcp/{}", taken.local_addr().unwrap().port());
    let failed = errors(&guest.run(&format!("join {line} --listen {listen}")).await);
    for text in [
        "ignoring the proposal limits.memory",
        "keeping your limits",
        "the key of the previous network",
        "the invitation stays in",
    ] {
        assert!(failed.contains(text), "{text}: {failed}");
    }
    assert!(!key.exists());

    let _node = join(&guest, &line, "", &member).await;
    let limits = guest.json("limit").await;
    assert_eq!(limits["up"]["limit"], 1_000_000);
    assert_eq!(limits["memory"]["limit"], 512 << 20);
}
