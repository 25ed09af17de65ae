//! Two gateways of one name in a closed network, a server behind them, and a client for HTTP.

use std::{
    convert::Infallible,
    io::Write as _,
    process::{Command, Stdio},
};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, Empty, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    HeaderMap, Request, Response, StatusCode, Version,
    body::{Frame, Incoming},
    client::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use crate::bench::{Bench, Node, TCP, ends, free_address, until};

/// One gateway's node, with a home of its own.
pub(super) struct Gateway {
    pub(super) node: Node,
    pub(super) port: u16,
    pub(super) home: Bench,
}

/// A whole response.
pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) headers: HeaderMap,
    pub(super) text: String,
}

impl Gateway {
    /// `words` are `run`, `create` or `join CODE`.
    pub(super) async fn start(words: &str) -> Self {
        let home = Bench::new();
        let listen = TCP.replace("/0", &format!("/{}", free_address().port()));
        let line = format!("{words} --socket n/s --data-dir n/data --listen {listen}");
        Self {
            node: Node::new(home.command(&line), home.path("n"))
                .started()
                .await,
            port: free_address().port(),
            home,
        }
    }

    /// Two members of a closed network.
    pub(super) async fn pair() -> [Self; 2] {
        let east = Self::start("create --network team").await;
        let code = east.home.json("--socket n/s invite --label west").await;
        let west = Self::start(&format!("join {}", code["code"].as_str().unwrap())).await;
        until("the second node is a member", async || {
            west.node.status().await.membership.unwrap() == "member"
        })
        .await;
        [east, west]
    }

    /// Kills the node, and starts it with the settings that it has stored.
    pub(super) async fn restart(&mut self) {
        let address = self.node.address("tcp").await;
        self.node.kill().await;
        let listen = address.split("/p2p").next().unwrap();
        let line = format!("run --socket n/s --data-dir n/data --listen {listen}");
        self.node = Node::new(self.home.command(&line), self.home.path("n"));
        self.node.start().await;
    }

    pub(super) fn url(&self) -> String {
        format!("http://localhost:{}", self.port)
    }

    pub(super) async fn run(&self, line: &str) -> String {
        self.home.text(&format!("--socket n/s {line}")).await
    }

    /// Returns the path of a new link. `terms` follow `--label`.
    pub(super) async fn invite(&self, terms: &str) -> String {
        let url = self.url();
        let command = format!("--socket n/s gateway invite {url} --label {terms}");
        let document = self.home.json(&command).await;
        let link = document["link"].as_str().unwrap();
        link.strip_prefix(&url).unwrap().to_owned()
    }

    /// Uses a link, and returns the header with which a browser would go on.
    pub(super) async fn redeem(&self, link: &str) -> String {
        let reply = self.ask(&format!("POST {link}")).await;
        assert_eq!(reply.status, 303, "{}", reply.text);
        let cookie = reply.header("set-cookie").split(';').next().unwrap();
        format!("cookie: {cookie}")
    }

    /// `lines`: the method, the path and optionally `h2`; then the headers.
    pub(super) async fn send(&self, lines: &str) -> Response<Incoming> {
        self.try_send(lines).await.unwrap()
    }

    async fn try_send(&self, lines: &str) -> hyper::Result<Response<Incoming>> {
        let mut lines = lines.lines();
        let words: Vec<_> = lines.next().unwrap().split(' ').collect();
        let mut request = Request::builder().method(words[0]);
        for (name, value) in lines.map(|line| line.split_once(": ").unwrap()) {
            request = request.header(name, value.as_bytes());
        }

        let socket = TcpStream::connect(("127.0.0.1", self.port)).await.unwrap();
        let (socket, body) = (TokioIo::new(socket), Empty::<Bytes>::new());
        if words.get(2) == Some(&"h2") {
            let request = request.version(Version::HTTP_2).uri(self.url() + words[1]);
            let (mut client, connection) = http2::handshake(TokioExecutor::new(), socket)
                .await
                .unwrap();
            tokio::spawn(connection);
            return ends(words[1], client.send_request(request.body(body).unwrap())).await;
        }

        let authority = format!("localhost:{}", self.port);
        let request = request.uri(words[1]).header("host", authority);
        let (mut client, connection) = http1::handshake(socket).await.unwrap();
        tokio::spawn(connection.with_upgrades());
        ends(words[1], client.send_request(request.body(body).unwrap())).await
    }

    pub(super) async fn ask(&self, lines: &str) -> Reply {
        let (head, body) = self.send(lines).await.into_parts();
        let body = ends("the body", body.collect()).await.unwrap().to_bytes();
        Reply {
            status: head.status.as_u16(),
            headers: head.headers,
            text: String::from_utf8(body.to_vec()).unwrap(),
        }
    }

    /// Waits until a request with `cookie` gets `status`. The awaited change may cut one.
    pub(super) async fn answers(&self, cookie: &str, status: u16) {
        until(&format!("the status is {status}"), async || {
            let response = self.try_send(&format!("GET /\n{cookie}")).await;
            response.is_ok_and(|response| response.status() == status)
        })
        .await;
    }
}

impl Reply {
    pub(super) fn header(&self, name: &str) -> &str {
        self.headers[name].to_str().unwrap()
    }
}

/// Starts a server, and returns its port. It lists the headers of a request, never ends
/// `/stream`, and greets a websocket.
pub(super) async fn server() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = hyper::server::conn::http1::Builder::new();
            let service = service_fn(async |request| Ok::<_, Infallible>(respond(request)));
            tokio::spawn(
                server
                    .serve_connection(TokioIo::new(client), service)
                    .with_upgrades(),
            );
        }
    });
    port
}

fn respond(request: Request<Incoming>) -> Response<UnsyncBoxBody<Bytes, Infallible>> {
    let line = |(name, value): (_, &hyper::header::HeaderValue)| {
        format!("{name}: {}\n", String::from_utf8_lossy(value.as_bytes()))
    };
    let listed: String = request.headers().iter().map(line).collect();
    let response = Response::builder().header("cache-control", "public, max-age=0");
    if request.uri().path() == "/stream" {
        let frames = stream::iter([Ok(Frame::data(listed.into()))]).chain(stream::pending());
        return response
            .body(StreamBody::new(frames).boxed_unsync())
            .unwrap();
    }
    if !request.headers().contains_key("upgrade") {
        let response = response.header("content-type", "text/plain; charset=utf-8");
        return response.body(Full::from(listed).boxed_unsync()).unwrap();
    }

    let mut response = response
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header("connection", "upgrade")
        .header("upgrade", "websocket");
    if let Some(key) = request.headers().get("sec-websocket-key") {
        response = response.header("sec-websocket-accept", accept_value(key.as_bytes()));
    }
    tokio::spawn(async move {
        let mut socket = TokioIo::new(hyper::upgrade::on(request).await.unwrap());
        socket.write_all(b"\x81\x02hi").await.unwrap();
        drop(socket.read_to_end(&mut Vec::new()).await);
    });
    response.body(Empty::new().boxed_unsync()).unwrap()
}

/// RFC 6455, 4.2.2. Only the browser sends a key, and its test has openssl.
fn accept_value(key: &[u8]) -> String {
    let mut openssl = Command::new("openssl");
    openssl.args(["sha1", "-binary"]);
    let mut openssl = openssl
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    let input = [key, b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"].concat();
    openssl.stdin.take().unwrap().write_all(&input).unwrap();
    data_encoding::BASE64.encode(&openssl.wait_with_output().unwrap().stdout)
}
