//! Test harness: a small web server, and its clients.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    task::{JoinHandle, JoinSet},
};

use crate::bench::{ends, eventually, free_address, new_client};

/// A web server on loopback. Dropping it closes all its sockets.
///
/// `/` is a page, `/name` the server's name and `/health` its health. `/echo` sends the first
/// letter of the name without a header, and then echoes.
#[derive(Debug)]
pub(crate) struct WebServer {
    pub(crate) port: u16,
    is_healthy: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl WebServer {
    pub(crate) async fn start(name: &'static str) -> Self {
        let listener = TcpListener::bind(free_address()).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let is_healthy = Arc::new(AtomicBool::new(true));
        let health = Arc::clone(&is_healthy);
        let task = tokio::spawn(async move {
            let mut clients = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                clients.spawn(answer(stream, name, health.load(Ordering::Relaxed)));
            }
        });
        Self {
            port,
            is_healthy,
            task,
        }
    }

    pub(crate) fn set_healthy(&self, is_healthy: bool) {
        self.is_healthy.store(is_healthy, Ordering::Relaxed);
    }
}

impl Drop for WebServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn answer(stream: TcpStream, name: &str, is_healthy: bool) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut request = String::new();
    while stream.read_line(&mut request).await? > 2 {}
    let (status, body) = match request.split(' ').nth(1).unwrap_or_default() {
        "/" => (
            200,
            "<!doctype html><html class=scripted><title>shared</title>",
        ),
        "/name" => (200, name),
        "/health" => (if is_healthy { 200 } else { 503 }, ""),
        "/echo" => {
            stream.write_all(&name.as_bytes()[..1]).await?;
            let (mut read, mut write) = tokio::io::split(stream);
            return tokio::io::copy(&mut read, &mut write).await.map(drop);
        }
        _ => (404, ""),
    };
    let response = format!(
        "HTTP/1.1 {status} -\r\nContent-Type: text/html\r\nCache-Control: no-store\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes()).await
}

/// Connects to `/echo`, and returns the connection and the first letter of its server's name.
pub(crate) async fn echo(at: SocketAddr) -> io::Result<(TcpStream, char)> {
    let mut stream = new_client(at).await?;
    stream.write_all(b"GET /echo HTTP/1.1\r\n\r\n").await?;
    let letter = ends("the greeting", stream.read_u8()).await?;
    Ok((stream, letter.into()))
}

/// Connects to `/echo` until the server with the first letter `letter` answers.
pub(crate) async fn echo_of(at: SocketAddr, letter: char) -> TcpStream {
    eventually(&format!("a connection to {letter}"), async || {
        let (stream, answered) = echo(at).await.ok()?;
        (answered == letter).then_some(stream)
    })
    .await
}

pub(crate) async fn assert_echoes(stream: &mut TcpStream) {
    stream.write_u8(42).await.unwrap();
    assert_eq!(ends("the echo", stream.read_u8()).await.unwrap(), 42);
}
