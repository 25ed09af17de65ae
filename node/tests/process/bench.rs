//! The harness, with the `opus-node` of this build.

use std::{
    fs, io,
    net::{SocketAddr, TcpListener},
    ops::{Deref, DerefMut},
    os::unix::fs::PermissionsExt,
    path::Path,
};

pub(crate) use opus_harness::*;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpStream, ToSocketAddrs},
};

/// The program under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_opus-node");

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

impl DerefMut for Bench {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

/// A TCP address on loopback that was free a moment ago.
pub(crate) fn free_address() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap()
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
    let socket = tokio::net::TcpSocket::new_v4()?;
    socket.bind(([127, 1, high, low], 0).into())?;
    socket.connect(to).await
}
