//! A server and its clients, which check every byte.
//!
//! A TCP client first sends the size of a download. The server sends that many bytes of a pattern,
//! and then echoes. It also echoes datagrams.

use std::{
    io,
    net::{self, Ipv4Addr},
    sync::{Arc, LazyLock},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use opus_harness::{noise, poll_for, scaled};
use opus_ipc::tunnel::Transport;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream, UdpSocket},
    sync::Semaphore,
    time::{Instant, timeout},
};

use crate::{Bed, bed::PATIENCE};

/// The server's port, for TCP and UDP.
pub(crate) const SERVER_PORT: u16 = 7_000;

/// The size of a download that outlasts any case.
pub(crate) const ENDLESS: usize = usize::MAX;

/// Largest read or write, bytes.
const PIECE: usize = 65_536;

/// Repeats without end. Its length is prime, so a lost or repeated buffer shifts it.
static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| noise(1_000_003));

/// A server that runs until the case ends.
pub(crate) struct EchoServer {
    /// One permit for each connection that ended with an error.
    resets: Arc<Semaphore>,
}

/// A client's connection.
pub(crate) struct CheckedStream {
    stream: Box<dyn Transport>,
    /// Bytes that were received and checked.
    pub(crate) received: usize,
}

impl Bed {
    pub(crate) fn echo_server(&self, host: &str) -> anyhow::Result<EchoServer> {
        let listener = self.listen(host, SERVER_PORT)?;
        let resets = Arc::new(Semaphore::new(0));
        tokio::spawn(accept(listener, Arc::clone(&resets)));
        tokio::spawn(echo_datagrams(self.udp_socket(host, SERVER_PORT)?));
        Ok(EchoServer { resets })
    }

    pub(crate) fn listen(&self, host: &str, port: u16) -> anyhow::Result<TcpListener> {
        let bind = || net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, port));
        let listener = self.net.host(host)?.enter(bind)??;
        listener.set_nonblocking(true)?;
        Ok(TcpListener::from_std(listener)?)
    }

    pub(crate) fn udp_socket(&self, host: &str, port: u16) -> anyhow::Result<UdpSocket> {
        let bind = || net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port));
        let socket = self.net.host(host)?.enter(bind)??;
        socket.set_nonblocking(true)?;
        Ok(UdpSocket::from_std(socket)?)
    }

    /// Connects to a port on the host's loopback interface.
    pub(crate) fn connect(&self, host: &str, port: u16) -> anyhow::Result<TcpStream> {
        let connect = || net::TcpStream::connect((Ipv4Addr::LOCALHOST, port));
        let stream = self.net.host(host)?.enter(connect)??;
        stream.set_nonblocking(true)?;
        stream.set_nodelay(true)?;
        Ok(TcpStream::from_std(stream)?)
    }

    /// Requests a download from the server behind a local port.
    pub(crate) async fn download(
        &self,
        host: &str,
        port: u16,
        bytes: usize,
    ) -> anyhow::Result<CheckedStream> {
        let mut stream = self.connect(host, port)?;
        stream.write_u64(bytes as u64).await?;
        Ok(CheckedStream::new(stream))
    }

    /// Starts an endless download by plain TCP, from the server on a public host.
    pub(crate) async fn plain_download(
        &self,
        host: &str,
        server: &str,
    ) -> anyhow::Result<CheckedStream> {
        let socket = self.net.host(host)?.enter(TcpSocket::new_v4)??;
        let mut stream = socket
            .connect((self.net.address(server, true)?, SERVER_PORT).into())
            .await?;
        stream.write_u64(ENDLESS as u64).await?;

        Ok(CheckedStream::new(stream))
    }

    /// Connects until the server behind a local port echoes.
    pub(crate) async fn echo_client(&self, host: &str, port: u16) -> anyhow::Result<CheckedStream> {
        let connected = poll_for(scaled(PATIENCE), async || {
            let mut stream = self.download(host, port, 0).await.ok()?;
            stream.echo(1).await.ok().map(|_| stream)
        });
        let stream = connected.await;
        stream.with_context(|| format!("{host}: no echo at port {port}"))
    }
}

impl EchoServer {
    /// Waits for the reset of one more connection.
    pub(crate) async fn reset(&self) -> anyhow::Result<()> {
        let reset = timeout(scaled(PATIENCE), self.resets.acquire()).await;
        reset.context("the server sees no reset")??.forget();
        Ok(())
    }

    pub(crate) fn forget_resets(&self) {
        self.resets.forget_permits(usize::MAX);
    }
}

impl CheckedStream {
    pub(crate) fn new(stream: impl Transport) -> Self {
        Self {
            stream: Box::new(stream),
            received: 0,
        }
    }

    /// Sends the next bytes of the pattern. Returns the time until all have returned.
    pub(crate) async fn echo(&mut self, bytes: usize) -> anyhow::Result<Duration> {
        let begun = Instant::now();
        let (mut reader, mut writer) = tokio::io::split(&mut self.stream);
        tokio::try_join!(
            write_pattern(&mut writer, self.received, bytes),
            read_pattern(&mut reader, &mut self.received, bytes),
        )?;
        Ok(begun.elapsed())
    }

    /// Sends the bytes that the next [`Self::receive`] expects.
    pub(crate) async fn send(&mut self, bytes: usize) -> anyhow::Result<()> {
        write_pattern(&mut self.stream, self.received, bytes).await
    }

    /// Returns the longest pause between two reads. Safe to cancel.
    pub(crate) async fn receive(&mut self, bytes: usize) -> anyhow::Result<Duration> {
        read_pattern(&mut self.stream, &mut self.received, bytes).await
    }

    /// Receives for a period, and returns the bytes per second.
    pub(crate) async fn rate(&mut self, period: Duration) -> anyhow::Result<f64> {
        let before = self.received;
        if let Ok(Err(error)) = timeout(period, self.receive(ENDLESS)).await {
            return Err(error);
        }
        Ok((self.received - before) as f64 / period.as_secs_f64())
    }

    /// Ends the connection, and expects a clean end without further bytes.
    pub(crate) async fn close(mut self) -> anyhow::Result<()> {
        self.stream.shutdown().await?;
        let read = timeout(scaled(PATIENCE), self.stream.read(&mut [0])).await;
        ensure!(matches!(read, Ok(Ok(0))), "no clean end, but {read:?}");
        Ok(())
    }

    /// Waits for a reset. A clean end would pass truncated data off as complete.
    pub(crate) async fn reset(mut self, limit: Duration) -> anyhow::Result<()> {
        match timeout(scaled(limit), self.stream.read(&mut [0])).await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionReset => Ok(()),
            other => bail!("the client sees no reset, but {other:?}"),
        }
    }
}

async fn accept(listener: TcpListener, resets: Arc<Semaphore>) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let resets = Arc::clone(&resets);
        tokio::spawn(async move {
            // A health check sends nothing.
            if let Ok(bytes) = stream.read_u64().await
                && answer(stream, bytes).await.is_err()
            {
                resets.add_permits(1);
            }
        });
    }
}

async fn answer(mut stream: TcpStream, bytes: u64) -> anyhow::Result<()> {
    stream.set_nodelay(true)?;
    write_pattern(&mut stream, 0, bytes.try_into()?).await?;
    let (mut reader, mut writer) = stream.split();
    tokio::io::copy(&mut reader, &mut writer).await?;
    Ok(())
}

async fn echo_datagrams(socket: UdpSocket) -> io::Result<()> {
    let mut datagram = vec![0; PIECE];
    loop {
        let (length, from) = socket.recv_from(&mut datagram).await?;
        socket.send_to(&datagram[..length], from).await?;
    }
}

async fn write_pattern(
    writer: &mut (impl AsyncWrite + Unpin),
    mut position: usize,
    bytes: usize,
) -> anyhow::Result<()> {
    let end = position.saturating_add(bytes);
    while position < end {
        let written = writer.write(piece(position, end)).await;
        position += written.with_context(|| format!("cannot send byte {position}"))?;
    }
    Ok(())
}

/// Returns the longest pause between two reads.
async fn read_pattern(
    reader: &mut (impl AsyncRead + Unpin),
    position: &mut usize,
    bytes: usize,
) -> anyhow::Result<Duration> {
    let end = position.saturating_add(bytes);
    let mut buffer = vec![0; PIECE.min(bytes)];
    let patience = scaled(PATIENCE);
    let mut pause = Duration::ZERO;
    while *position < end {
        let expected = piece(*position, end);
        let begun = Instant::now();
        let length = timeout(patience, reader.read(&mut buffer[..expected.len()]))
            .await
            .with_context(|| format!("stalled after {position} bytes"))?
            .with_context(|| format!("cut after {position} bytes"))?;
        ensure!(length > 0, "ended after {position} bytes");
        let is_intact = buffer[..length] == expected[..length];
        ensure!(is_intact, "corrupt after {position} bytes");
        *position += length;
        pause = pause.max(begun.elapsed());
    }
    Ok(pause)
}

/// The first bytes of the pattern between two positions.
fn piece(position: usize, end: usize) -> &'static [u8] {
    let rest = &PATTERN[position % PATTERN.len()..];
    &rest[..rest.len().min(end - position).min(PIECE)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn detects_lost_repeated_and_truncated_bytes() {
        for (rest, is_intact) in [
            (64..256, true),
            (128..320, false),
            (0..192, false),
            (64..255, false),
        ] {
            let bytes = [&PATTERN[..64], &PATTERN[rest]].concat();
            let result = read_pattern(&mut &bytes[..], &mut 0, 256).await;
            assert_eq!(result.is_ok(), is_intact, "{result:?}");
        }
    }
}
