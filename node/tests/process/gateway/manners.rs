//! Visitors and servers that are greedy, or that end their connections in unusual ways.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

use crate::{
    bench::{Bench, Namespaces, Running, assert_has, ends, scaled, send_from, serves, visit},
    services::replica,
};

const CHUNKED: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\npart\r\n";
const GREEDY: [u8; 4] = [127, 0, 0, 9];
const CLIENTS_MAX: usize = 20;

/// Answers as the path says, without reading a body.
async fn answer(client: TcpStream, requests: Arc<AtomicUsize>) -> io::Result<()> {
    let mut client = BufReader::new(client);
    let mut head = String::new();
    while client.read_line(&mut head).await? > 2 {}
    let path = head.split(' ').nth(1).ok_or(io::ErrorKind::UnexpectedEof)?;
    requests.fetch_add(1, Relaxed);

    let page = |headers: &str| format!("HTTP/1.1 200 OK\r\n{headers}Content-Length: 4\r\n\r\npage");
    let reply = match path {
        "/cut" | "/stream" => CHUNKED.to_owned(),
        "/cookies" => page(&"Set-Cookie: a=b\r\n".repeat(110)),
        "/length" => page("Content-Length: 5\r\n"),
        "/upload" => "HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n".to_owned(),
        _ => page(""),
    };
    client.write_all(reply.as_bytes()).await?;
    if path == "/stream" {
        std::future::pending::<()>().await;
    }
    Ok(())
}

/// Starts a server behind the node `host`, and the gateways of node `a` at ports 80 and 82.
/// Also returns the count of requests, and what must stay alive.
async fn start(host: &str) -> (Bench, Arc<AtomicUsize>, impl Sized) {
    let bench = Bench::new();
    let flags = format!("--set limits.clients={CLIENTS_MAX}");
    let [a, b] = bench.nodes(["a", "b"], &flags).await;
    let requests = Arc::<AtomicUsize>::default();
    let (listener, counter) = (
        TcpListener::bind("127.0.0.1:81").await.unwrap(),
        Arc::clone(&requests),
    );
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(answer(client, Arc::clone(&counter)));
        }
    });

    bench.deploy(host, "web", "service", "").await;
    let replica = replica(if host == "a" { &a } else { &b }, "web", 81).await;
    for url in ["http://site.test", "127.0.0.1:82"] {
        bench
            .text(&format!("--socket a/s gateway add web {url}"))
            .await;
    }
    serves(80, "page").await;
    (bench, requests, (a, b, replica))
}

async fn request(port: u16, line: &str) -> TcpStream {
    let request = format!("{line}\r\nHost: site.test\r\n\r\n");
    send_from(GREEDY, ([127, 0, 0, 1], port).into(), &request)
        .await
        .unwrap()
}

async fn rest_of(mut stream: TcpStream) -> io::Result<String> {
    let mut text = String::new();
    ends("the response", stream.read_to_string(&mut text)).await?;
    Ok(text)
}

async fn check_unusual_ends(host: &str) {
    if !Namespaces::NETWORK.enter().await {
        return;
    }
    let (bench, requests, _alive) = start(host).await;

    let mut half_closed = request(80, "GET / HTTP/1.0").await;
    half_closed.shutdown().await.unwrap();
    assert_has(&rest_of(half_closed).await.unwrap(), "page");
    rest_of(request(80, "GET /cut HTTP/1.0").await)
        .await
        .unwrap_err();

    for (line, status) in [
        ("GET /cookies HTTP/1.0", " 200 "),
        ("GET /length HTTP/1.0", " 502 "),
    ] {
        requests.store(0, Relaxed);
        assert_has(&rest_of(request(80, line).await).await.unwrap(), status);
        assert_eq!(requests.load(Relaxed), 1, "{line}");
    }

    for _ in 0..30 {
        let mut upload = request(80, "PUT /upload HTTP/1.1\r\nContent-Length: 2000000").await;
        ends("the upload", upload.write_all(&vec![0; 2_000_000]))
            .await
            .unwrap();
        let mut status = String::new();
        ends("the refusal", BufReader::new(upload).read_line(&mut status))
            .await
            .unwrap();
        assert_has(&status, " 413 ");
    }

    for (port, url) in [(80, "http://site.test"), (82, "127.0.0.1:82")] {
        let mut stream = request(port, "GET /stream HTTP/1.0").await;
        stream.read_u8().await.unwrap();
        bench
            .text(&format!("--socket a/s gateway remove {url}"))
            .await;
        timeout(scaled(Duration::from_secs(10)), rest_of(stream))
            .await
            .unwrap()
            .unwrap_err();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces; measures time"]
async fn unusual_ends_pass_to_a_local_server() {
    check_unusual_ends("a").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces; measures time"]
async fn unusual_ends_pass_through_a_tunnel() {
    check_unusual_ends("b").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces; measures time"]
async fn greedy_client_at_one_port_leaves_room_at_all() {
    if !Namespaces::NETWORK.enter().await {
        return;
    }
    let (bench, _, _alive) = start("b").await;
    let _near = Running::ready(&bench, "a", "forward web 83:81").await;
    let _far = Running::ready(&bench, "b", "forward web 84:81").await;

    let ports = [80, 82, 83, 84];
    for port in ports {
        let mut streams = Vec::new();
        for _ in 0..2 * CLIENTS_MAX {
            let request = "GET /stream HTTP/1.1\r\nHost: site.test\r\n\r\n";
            streams.push(send_from(GREEDY, ([127, 0, 0, 1], port).into(), request).await);
        }
        sleep(Duration::from_millis(500)).await;

        for other in ports {
            let page = timeout(Duration::from_secs(10), visit(other, "/")).await;
            assert_eq!(
                page,
                Ok(Some("page".to_owned())),
                "at {other}, beside {port}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces; measures time"]
async fn greedy_client_leaves_room_at_dns_and_at_a_replica() {
    if !Namespaces::NETWORK.enter().await {
        return;
    }
    opus_runtime::tunnel::raise_file_limit();
    let bench = Bench::new();
    let node = bench.local("a", "--set names.listen=127.0.0.1:53").await;
    bench.replace("www/index.html", "page");
    bench
        .text("--socket a/s deploy www --name site --copies 0")
        .await;
    let line = node.logs("listening on port ").await;
    let digits = line
        .split("on port ")
        .nth(1)
        .unwrap()
        .split(|letter: char| !letter.is_numeric());
    let replica_port = digits.take(1).collect::<String>().parse().unwrap();

    bench
        .text("--socket a/s gateway add site 127.0.0.1:82")
        .await;
    let page = "GET / HTTP/1.0\r\n\r\n";
    let query = "\0\x16\0\x01\0\0\0\x01\0\0\0\0\0\0\x04opus\0\0\x06\0\x01";
    for (port, whole) in [(53, query), (replica_port, page), (82, page)] {
        let address = ([127, 0, 0, 1], port).into();
        let mut unfinished = Vec::new();
        for _ in 0..700 {
            unfinished.push(send_from(GREEDY, address, &whole[..5]).await);
        }

        let mut other = send_from([127, 0, 0, 2], address, whole).await.unwrap();
        let reply = timeout(Duration::from_secs(5), other.read_u8()).await;
        assert!(matches!(reply, Ok(Ok(_))), "{port}: {reply:?}");
    }
}
