//! A gateway in front of shared servers: gRPC, unusual methods, slow answers and routing.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{
    HeaderMap, Request, Response,
    body::{Frame, Incoming},
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::sleep,
};

use super::web::{ADD, curl, enter_with, mirror};
use crate::{
    bench::{Bench, Namespaces, assert_has, ends, send_from},
    services::replica,
};

/// The server at port 81, behind node `b`. Also returns what must stay alive.
async fn start() -> (Bench, impl Sized) {
    let bench = Bench::new();
    let [a, b] = bench.nodes(["a", "b"], "").await;
    bench.deploy("b", "web", "service", "").await;
    let replica = replica(&b, "web", 81).await;
    bench.text(&format!("{ADD} web http://web.test")).await;
    (bench, (a, b, replica))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, curl"]
async fn requests_follow_prefixes_wildcards_and_aliases() {
    if !enter_with(&["curl"]).await {
        return;
    }
    mirror(81).await;
    let (bench, _alive) = start().await;
    bench.replace("www/apiary", "bees");
    bench
        .text("--socket a/s deploy www --name site --copies 0")
        .await;
    for entry in [
        "site http://a.test --redirect-from www.a.test",
        "web http://a.test/api",
        "web http://*.a.test --trusted-proxy 127.0.0.0/8",
    ] {
        bench.text(&format!("{ADD} {entry}")).await;
    }

    for (line, expected) in [
        ("a.test/apiary", "bees"),
        ("a.test/api/x?y", "GET /api/x?y HTTP/1.1"),
        ("www.a.test/x?y", "Location: http://a.test/x?y"),
        ("b.a.test", "X-Forwarded-Host: b.a.test"),
        (
            "b.a.test -H X-Forwarded-For:192.0.2.1",
            ": 192.0.2.1, 127.0.0.1",
        ),
        ("web.test -X PROPFIND -H Depth:1", "PROPFIND / HTTP/1.1"),
        (
            "web.test --http2-prior-knowledge -H Cookie:a=1 -H Cookie:b=2",
            "a=1; b=2",
        ),
    ] {
        assert_has(&curl(&bench, line).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn grpc_streams_both_ways_and_keeps_its_trailers() {
    if !Namespaces::NETWORK.enter().await {
        return;
    }
    let listener = TcpListener::bind("127.0.0.1:81").await.unwrap();
    let echo = async |request: Request<Incoming>| {
        assert_eq!(request.headers()["te"], "trailers");
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        let frames = request.into_data_stream().map(|data| data.map(Frame::data));
        Ok::<_, Infallible>(Response::new(StreamBody::new(
            frames.chain(stream::iter([Ok(Frame::trailers(trailers))])),
        )))
    };
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(client), service_fn(echo)));
        }
    });
    let _alive = start().await;

    let socket = TokioIo::new(TcpStream::connect("127.0.0.1:80").await.unwrap());
    let (mut client, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), socket)
            .await
            .unwrap();
    tokio::spawn(connection);
    let (mut messages, frames) = futures::channel::mpsc::channel::<Result<_, Infallible>>(1);
    let request = Request::post("http://web.test/Echo/Chat")
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    let reply = client.send_request(request.body(StreamBody::new(frames)).unwrap());
    let mut reply = ends("the headers", reply).await.unwrap();

    for message in ["first", "second"] {
        messages
            .try_send(Ok(Frame::data(Bytes::from(message))))
            .unwrap();
        let frame = ends(message, reply.frame()).await.unwrap().unwrap();
        assert_eq!(frame.into_data().unwrap(), message);
    }
    drop(messages);
    let rest = ends("the trailers", reply.collect()).await.unwrap();
    assert_eq!(rest.trailers().unwrap()["grpc-status"], "0");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces; only waits"]
async fn slow_answer_and_quiet_stream_outlast_every_timeout() {
    const REPLY: &str = "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nlate";

    if !Namespaces::NETWORK.enter().await {
        return;
    }
    let listener = TcpListener::bind("127.0.0.1:81").await.unwrap();
    let _alive = start().await;
    let mut exchanges = Vec::new();
    for early in [0, REPLY.len() - 2] {
        let request = "GET / HTTP/1.0\r\nHost: web.test\r\n\r\n";
        let visitor = send_from([127, 0, 0, 1], ([127, 0, 0, 1], 80).into(), request)
            .await
            .unwrap();
        let (mut server, _) = ends("the request", listener.accept()).await.unwrap();
        server.read_u8().await.unwrap();
        let (first, rest) = REPLY.as_bytes().split_at(early);
        server.write_all(first).await.unwrap();
        exchanges.push((visitor, server, rest));
    }

    sleep(Duration::from_secs(95)).await;
    for (mut visitor, mut server, rest) in exchanges {
        server.write_all(rest).await.unwrap();
        let mut reply = String::new();
        ends("the reply", visitor.read_to_string(&mut reply))
            .await
            .unwrap();
        assert_has(&reply, "late");
    }
}
