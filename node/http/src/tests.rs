//! Clients that are slow, silent or gone, in virtual time.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, Response, body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex},
    time::{Instant, sleep},
};

use crate::{Dialect, Pressure, Responder, Terms, serve};

const TERMS: Terms = Terms {
    dialect: Dialect::Both,
    head_bytes: 8 << 10,
    head: Duration::from_secs(5),
    idle: Duration::from_secs(20),
    stall: Duration::from_secs(30),
    quiet: None,
    tick: Duration::from_secs(1),
};

/// Answers `/SECONDS/BYTES`.
impl Responder for Pressure {
    type Body = Full<Bytes>;

    async fn respond(&self, request: Request<Incoming>) -> Response<Self::Body> {
        let (seconds, bytes) = request.uri().path()[1..].split_once('/').unwrap();
        sleep(Duration::from_secs(seconds.parse().unwrap())).await;
        Response::new(vec![b'x'; bytes.parse().unwrap()].into())
    }

    fn on_tick(&self) -> Pressure {
        *self
    }
}

/// Seconds until the server ends the connection. The client sends `text`, and then `acts`.
async fn lifetime_s(
    pressure: Pressure,
    text: &str,
    acts: impl AsyncFnOnce(&mut DuplexStream),
) -> u64 {
    let (mut client, server) = duplex(1_024);
    let started = Instant::now();
    client.write_all(text.as_bytes()).await.unwrap();

    let lifetime = async {
        drop(serve(server, TERMS, Arc::new(pressure)).await);
        started.elapsed().as_secs()
    };
    tokio::join!(lifetime, acts(&mut client)).0
}

async fn drip(client: &mut DuplexStream) {
    while client.write_all(b"G").await.is_ok() {
        sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn dripping_head_expires_from_its_first_byte() {
    assert_eq!(lifetime_s(Pressure::Calm, "", drip).await, 5);

    let later = async |client: &mut DuplexStream| {
        sleep(Duration::from_millis(10_500)).await;
        drip(client).await;
    };
    assert_eq!(
        lifetime_s(Pressure::Calm, "GET /0/1 HTTP/1.1\r\n\r\n", later).await,
        15
    );
}

#[tokio::test(start_paused = true)]
async fn response_expires_after_its_last_progress() {
    let reads_once = async |client: &mut DuplexStream| {
        sleep(Duration::from_millis(19_500)).await;
        client.read_exact(&mut [0; 500]).await.unwrap();
    };
    assert_eq!(
        lifetime_s(Pressure::Calm, "GET /0/9000 HTTP/1.1\r\n\r\n", reads_once).await,
        50
    );
}

#[tokio::test(start_paused = true)]
async fn slow_answer_is_awaited_only_while_the_client_stays() {
    let slow = "GET /900/1 HTTP/1.0\r\n\r\n";
    let leaves = async |client: &mut DuplexStream| client.shutdown().await.unwrap();

    assert_eq!(lifetime_s(Pressure::Calm, slow, async |_| ()).await, 900);
    assert_eq!(lifetime_s(Pressure::Calm, slow, leaves).await, 11);
}

#[tokio::test(start_paused = true)]
async fn crowd_ends_idle_connections_but_no_request() {
    for (pressure, text, expected_s) in [
        (Pressure::Calm, "GET /0/1 HTTP/1.1\r\n\r\n", 21),
        (Pressure::Crowded, "GET /0/1 HTTP/1.1\r\n\r\n", 2),
        (Pressure::Crowded, "GET /0", 1),
        (Pressure::Crowded, "PRI * HTTP/2.0", 2),
        (Pressure::Crowded, "GET /9/1 HTTP/1.1\r\n\r\n", 9),
        (Pressure::Cut, "GET /9/1 HTTP/1.1\r\n\r\n", 1),
    ] {
        assert_eq!(
            lifetime_s(pressure, text, async |_| ()).await,
            expected_s,
            "{pressure:?} {text}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn http2_answers_at_once_next_to_a_waiting_request() {
    let (client, server) = duplex(1_024);
    tokio::spawn(serve(server, TERMS, Arc::new(Pressure::Calm)));
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(client))
        .await
        .unwrap();
    tokio::spawn(connection);
    let mut send = |method: &str, path: &str| {
        let request = Request::builder()
            .method(method)
            .uri(format!("http://a.test{path}"));
        sender.send_request(request.body(String::new()).unwrap())
    };

    let started = Instant::now();
    let _waiting = send("GET", "/900/1");
    for (method, expected) in [("GET", 300_000), ("HEAD", 0)] {
        let response = send(method, "/0/300000").await.unwrap();
        assert_eq!(response.headers()["content-length"], "300000");
        assert_eq!(response.collect().await.unwrap().to_bytes().len(), expected);
    }
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn http2_reader_may_be_slow_but_may_not_stop() {
    for (pause_s, completes) in [(3, true), (40, false)] {
        let (near, far) = duplex(1 << 20);
        tokio::spawn(serve(far, TERMS, Arc::new(Pressure::Calm)));
        let (mut client, connection) = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(32 << 10)
            .handshake(TokioIo::new(near))
            .await
            .unwrap();
        tokio::spawn(connection);
        let request = Request::get("http://a/0/1000000")
            .body(Full::<Bytes>::default())
            .unwrap();
        let mut response = client.send_request(request).await.unwrap();

        let mut bytes = 0;
        while let Some(Ok(frame)) = response.frame().await {
            bytes += frame.into_data().unwrap().len();
            sleep(Duration::from_secs(pause_s)).await;
        }
        assert_eq!(bytes == 1_000_000, completes, "{bytes}");
    }
}
