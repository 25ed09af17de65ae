//! Unmodified clients during a failover, and the speed of a download. Both print their figures.

use std::{
    io::{BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener},
    thread,
};

use tokio::{process::Command, time::Instant};

use super::{
    server::{WebServer, assert_echoes, echo_of},
    verb::{start_forward, with_permit},
};
use crate::bench::{
    Bench, Chromium, Namespaces, Running, assert_reset, ends, eventually, noise, require_programs,
};

const GIGABYTE: usize = 1 << 30;

/// Runs `curl`, which must succeed, and returns its output.
async fn curl(arguments: &[&str]) -> String {
    let mut command = Command::new("curl");
    command
        .args(["-q", "-fsS", "--noproxy", "*"])
        .args(arguments);
    let output = ends("curl", command.kill_on_drop(true).output()).await;
    let output = output.unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, curl, chromium"]
async fn curl_and_browser_survive_the_death_of_a_replica() {
    require_programs(&["curl", "chromium"]);
    if !Namespaces::NETWORK_AND_PROCESSES.enter().await {
        return;
    }
    let bench = Bench::new();
    let [mut a, b, _c] = bench.nodes(["a", "b", "c"], "").await;
    let (one, two) = (WebServer::start("a").await, WebServer::start("b").await);
    let line = format!("share 80:{} --name web", one.port);
    let (_first, ready) = Running::ready(&bench, "a", &line).await;
    let permit = with_permit(&bench, &ready["app"], &b).await;
    let _second = Running::ready(&bench, "b", &format!("share 80:{} {permit}", two.port)).await;
    let (_forward, at) = start_forward(&bench, "c", "web 0:80").await;
    let url = format!("http://{at}/name");

    let mut page = Chromium::open(&bench, &format!("http://{at}/")).await;
    assert_eq!(page.eval("document.title").await, "shared");
    let fetch = "fetch('/name').then((response) => response.text())";
    for name in ["a", "b"] {
        // Each address keeps its replica.
        let mut addresses = (1..=u8::MAX).cycle().map(|host| format!("127.2.0.{host}"));
        let is_reached = async || {
            let from = addresses.next()?;
            (curl(&["--interface", &from, &url]).await == name).then_some(())
        };
        eventually("curl reaches the replica", is_reached).await;
    }
    let (cut, mut kept) = (echo_of(at, 'a').await, echo_of(at, 'b').await);

    // This node is also the service's root.
    a.kill().await;
    let killed = Instant::now();
    assert_eq!(curl(&[&url]).await, "b");
    println!("the next request was answered after {:?}", killed.elapsed());
    for _ in 0..10 {
        assert_eq!(page.eval(fetch).await, "b");
        assert_eq!(curl(&[&url]).await, "b");
    }
    assert_reset(cut).await;
    assert_echoes(&mut kept).await;
}

/// Serves a gigabyte to each of `clients` clients, and returns its port.
fn serve_gigabytes(clients: usize) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        let chunk = noise(1 << 20);
        let requests = listener.incoming().flatten().filter(|stream| {
            let (mut reader, mut request) = (BufReader::new(stream), String::new());
            while reader.read_line(&mut request).is_ok_and(|bytes| bytes > 2) {}
            !request.is_empty()
        });
        for mut stream in requests.take(clients) {
            write!(
                stream,
                "HTTP/1.1 200 OK\r\nContent-Length: {GIGABYTE}\r\n\r\n"
            )
            .unwrap();
            for _ in 0..GIGABYTE / chunk.len() {
                stream.write_all(&chunk).unwrap();
            }
        }
    });
    port
}

/// Downloads the gigabyte, and returns the speed in MB/s.
async fn download(at: SocketAddr) -> f64 {
    let url = format!("http://{at}/");
    let figures = "%{size_download} %{speed_download}";
    let output = curl(&["-o", "/dev/null", "-w", figures, &url]).await;
    let (size, speed) = output.split_once(' ').unwrap();
    assert_eq!(size.parse(), Ok(GIGABYTE));
    speed.parse::<f64>().unwrap() / 1e6
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: measures a release build on an idle machine; needs curl"]
async fn prints_download_speed_relative_to_a_direct_connection() {
    let bench = Bench::new();
    let _nodes = bench.nodes(["a", "b"], "").await;
    let port = serve_gigabytes(3);
    let line = format!("share 80:{port} --name big --check none");
    let _share = Running::ready(&bench, "a", &line).await;
    let direct = download(([127, 0, 0, 1], port).into()).await;
    println!("direct: {direct:.0} MB/s");
    for (node, path) in [("a", "one node"), ("b", "two nodes")] {
        let (_forward, at) = start_forward(&bench, node, "big 0:80").await;
        let speed = download(at).await;
        println!("{path}: {speed:.0} MB/s, {:.2} of direct", speed / direct);
    }
}
