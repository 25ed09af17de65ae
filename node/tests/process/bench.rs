//! The harness, with the `opus-node` of this build.

use std::{
    fs, io, net::SocketAddr, ops::Deref, os::unix::fs::PermissionsExt, path::Path, sync::Mutex,
};

pub(crate) use opus_harness::*;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpSocket, TcpStream, ToSocketAddrs},
};

/// The program under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_opus-node");

/// Panics unless the program of another crate is next to [`PROGRAM`].
pub(crate) fn require_built(name: &str) {
    assert!(
        Path::new(PROGRAM).with_file_name(name).exists(),
        "this test needs {name}; run `cargo build --workspace`"
    );
}

#[derive(Debug)]
pub(crate) struct Bench(opus_harness::Bench);

impl Bench {
    pub(crate) fn new() -> Self {
        Self(opus_harness::Bench::new(PROGRAM))
    }
}

impl Deref for Bench {
    type Target = opus_harness::Bench;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

/// A TCP address on loopback for a server that starts later, or stops. The system gives its port
/// to no other test, because an idle socket stays bound to it.
pub(crate) fn free_address() -> SocketAddr {
    static RESERVED: Mutex<Vec<TcpSocket>> = Mutex::new(Vec::new());

    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    RESERVED.lock().unwrap().push(socket);
    address
}

pub(crate) fn chmod(path: impl AsRef<Path>, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// Sends one line on a new connection, and returns the first line of the reply, with its end.
pub(crate) async fn ask_line(at: impl ToSocketAddrs, line: &str) -> io::Result<String> {
    let mut stream = BufReader::new(TcpStream::connect(at).await?);
    stream.write_all(format!("{line}\n").as_bytes()).await?;
    let mut answer = String::new();
    stream.read_line(&mut answer).await?;
    Ok(answer)
}

#[track_caller]
pub(crate) fn assert_has(text: &str, words: &str) {
    assert!(text.contains(words), "{words:?} is missing in: {text}");
}

pub(crate) async fn assert_reset(mut stream: TcpStream) {
    let error = ends("the reset", stream.read_u8()).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
}

/// Connects from a loopback address of its own, because a known client would keep its replica.
pub(crate) async fn new_client(to: SocketAddr) -> io::Result<TcpStream> {
    use std::sync::atomic::{AtomicU16, Ordering};
    static NEXT: AtomicU16 = AtomicU16::new(1);
    let [high, low] = NEXT.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    let socket = TcpSocket::new_v4()?;
    socket.bind(([127, 1, high, low], 0).into())?;
    socket.connect(to).await
}

/// Connects from the address `from`, and sends `request`.
pub(crate) async fn send_from(
    from: [u8; 4],
    to: SocketAddr,
    request: &str,
) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((from, 0).into())?;
    let mut stream = socket.connect(to).await?;
    stream.write_all(request.as_bytes()).await?;
    Ok(stream)
}

/// The body of the page `path` of `site.test`, at a local gateway. `None` unless the status is 200.
pub(crate) async fn visit(port: u16, path: &str) -> Option<String> {
    let request = format!("GET {path} HTTP/1.0\r\nHost: site.test\r\n\r\n");
    let mut stream = send_from([127, 0, 0, 2], ([127, 0, 0, 1], port).into(), &request)
        .await
        .ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.ok()?;

    let (head, body) = response.split_once("\r\n\r\n")?;
    head.contains(" 200 OK").then(|| body.to_owned())
}

/// Waits until [`visit`] gets `page` for the path `/`.
pub(crate) async fn serves(port: u16, page: &str) {
    until(page, async || {
        visit(port, "/").await.as_deref() == Some(page)
    })
    .await;
}
