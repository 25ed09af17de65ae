//! An entry leads to one port of a service, and publishes no narrow audience by itself.

use std::{io::ErrorKind, net::SocketAddr};

use opus_ipc::message::{Proto, ServedPort};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::{serve, web::ADD};
use crate::bench::{Bench, assert_has, ends, free_address, new_client, until};

/// A TLS hello for `site.test`, without anything else that a gateway could omit.
fn hello() -> Vec<u8> {
    let name = b"\0\0\0\x0e\0\x0c\0\0\x09site.test";
    let algorithms = b"\0\x0d\0\x04\0\x02\x04\x03";
    let start = b"\x16\x03\x01\0\x49\x01\0\0\x45\x03\x03";
    let suites = b"\0\0\x02\xc0\x2b\x01\0\0\x1a";
    [&start[..], &[7; 32], suites, name, algorithms].concat()
}

/// Starts a server that answers anything with `page`, and knows it as the service's `port`.
async fn page_at(port: u16, page: &'static str) -> Vec<ServedPort> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                let response = format!("HTTP/1.0 200 OK\r\n\r\n{page}");
                if client.read(&mut [0; 4_096]).await.is_ok() {
                    drop(client.write_all(response.as_bytes()).await);
                }
            });
        }
    });
    vec![ServedPort::new(Proto::Tcp, own, port)]
}

/// The reply to a client with a new address. A refusal is a reset, which can come at any step.
async fn reply(at: SocketAddr, request: &[u8]) -> String {
    let mut reply = String::new();
    let exchange = async {
        let mut client = new_client(at).await?;
        client.write_all(request).await?;
        client.read_to_string(&mut reply).await
    };
    if let Err(error) = ends("a reply", exchange).await {
        assert_ne!(error.kind(), ErrorKind::ConnectionRefused);
    }
    reply
}

async fn page(at: SocketAddr) -> String {
    reply(at, b"GET / HTTP/1.0\r\nHost: site.test\r\n\r\n").await
}

#[tokio::test(flavor = "multi_thread")]
async fn added_entries_never_lead_to_a_second_port() {
    let bench = Bench::new();
    let [_a, b] = bench.nodes(["a", "b"], "").await;
    bench.deploy("b", "web", "service", "").await;
    let _shop = serve(&b, page_at(5_000, "shop").await).await;
    let [http, tls, tcp, chosen] = [(); 4].map(|()| free_address());
    for url in [
        format!("http://site.test:{}", http.port()),
        format!("tls://site.test:{}", tls.port()),
        tcp.to_string(),
    ] {
        bench.text(&format!("{ADD} web {url}")).await;
    }

    let _admin = serve(&b, page_at(9_000, "admin").await).await;
    bench.text(&format!("{ADD} web {chosen} --port 9000")).await;
    assert_has(&page(chosen).await, "admin");
    // Without the option, an entry keeps its port.
    bench.text(&format!("{ADD} web {tcp}")).await;
    for _ in 0..10 {
        assert_has(&page(http).await, "shop");
        assert_has(&page(tcp).await, "shop");
        assert_has(&reply(tls, &hello()).await, "shop");
    }

    let guess = format!("{ADD} web {}", free_address());
    bench.fails(&guess, 1, "ports 5000 and 9000").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn entry_without_a_port_gets_one_for_good() {
    let (bench, gate) = (Bench::new(), free_address());
    let mut node = bench.local("a", &format!("--set gateway=web={gate}")).await;
    bench.deploy("a", "web", "service", "").await;
    let shop = serve(&node, page_at(5_000, "shop").await).await;
    assert_has(&page(gate).await, "shop");

    drop(shop);
    node.kill().await;
    node.start().await;
    let _admin = serve(&node, page_at(9_000, "admin").await).await;
    assert_eq!(page(gate).await, "");

    let _shop = serve(&node, page_at(5_000, "shop").await).await;
    assert_has(&page(gate).await, "shop");
}

#[tokio::test(flavor = "multi_thread")]
async fn entry_stops_when_its_audience_becomes_narrow() {
    let bench = Bench::new();
    let _node = bench.local("a", "").await;
    bench.replace("www/index.html", "the wiki");
    let deploy = "--socket a/s deploy www --name web --copies 0 --key owner.key";
    bench.text(deploy).await;
    let [http, tcp, public] = [(); 3].map(|()| free_address());
    let url = format!("http://site.test:{}", http.port());
    for entry in [&url, &tcp.to_string(), &format!("{public} --public")] {
        let add = format!("{ADD} web {entry} --key owner.key");
        bench.text(&add).await;
    }
    for at in [http, tcp, public] {
        assert_has(&page(at).await, "the wiki");
    }

    bench.text(&format!("{deploy} --private")).await;
    until("only the public entry serves", async || {
        let list = bench.text("--socket a/s gateway").await;
        list.matches("narrow audience").count() == 2
    })
    .await;
    assert_has(&page(http).await, "503");
    assert_eq!(page(tcp).await, "");
    assert_has(&page(public).await, "the wiki");

    let new = format!("{ADD} web {}", free_address());
    bench.fails(&new, 2, "--login").await;
    bench.fails(&format!("{ADD} web {url}"), 4, "--login").await;
    bench.text(&format!("{ADD} web {url} --public")).await;
    assert_has(&page(http).await, "the wiki");
}
