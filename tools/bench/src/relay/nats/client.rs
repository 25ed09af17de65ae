//! A minimal, low-overhead NATS client.

use anyhow::{Context, bail};
use async_trait::async_trait;
use bytes::{Buf, Bytes, BytesMut};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::relay::line::{Publisher, Subscriber};

const SUBJECT: &str = "line";
/// Read buffer size, enough for a large burst.
const READ_BYTES: usize = 256 << 10;
/// Longest line of the protocol that is read here; INFO is the longest.
const LINE_BYTES_MAX: usize = 64 << 10;

struct Client {
    stream: TcpStream,
    read: BytesMut,
}

/// A frame from the server.
#[derive(Debug, PartialEq, Eq)]
enum ServerFrame {
    Message(Bytes),
    Ping,
    Pong,
    /// INFO, +OK.
    Other,
}

pub(super) async fn publisher(port: u16) -> anyhow::Result<impl Publisher> {
    let client = Client::connect(port).await?;
    let out = BytesMut::new();
    Ok(Source { client, out })
}

pub(super) async fn subscriber(port: u16) -> anyhow::Result<impl Subscriber> {
    let mut client = Client::connect(port).await?;
    let subscribe = format!("SUB {SUBJECT} 1\r\n");
    client.stream.write_all(subscribe.as_bytes()).await?;
    client.settle().await?;
    Ok(client)
}

struct Source {
    client: Client,
    out: BytesMut,
}

#[async_trait]
impl Publisher for Source {
    async fn publish(&mut self, payloads: &[Bytes]) -> anyhow::Result<()> {
        for payload in payloads {
            let head = format!("PUB {SUBJECT} {}\r\n", payload.len());
            self.out.extend_from_slice(head.as_bytes());
            self.out.extend_from_slice(payload);
            self.out.extend_from_slice(b"\r\n");
        }
        self.client.stream.write_all(&self.out).await?;
        self.out.clear();
        Ok(())
    }
}

#[async_trait]
impl Subscriber for Client {
    async fn next(&mut self, payloads: &mut Vec<Bytes>) -> anyhow::Result<()> {
        loop {
            while let Some(frame) = parse(&mut self.read)? {
                match frame {
                    ServerFrame::Message(payload) => payloads.push(payload),
                    ServerFrame::Ping => self.stream.write_all(b"PONG\r\n").await?,
                    ServerFrame::Pong | ServerFrame::Other => {}
                }
            }
            if !payloads.is_empty() {
                return Ok(());
            }
            self.read().await?;
        }
    }
}

impl Client {
    async fn connect(port: u16) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        let read = BytesMut::new();
        let mut client = Self { stream, read };
        let hello = b"CONNECT {\"verbose\":false,\"pedantic\":false}\r\n";
        client.stream.write_all(hello).await?;
        client.settle().await?;
        Ok(client)
    }

    /// Waits until the server has processed all previous commands.
    async fn settle(&mut self) -> anyhow::Result<()> {
        self.stream.write_all(b"PING\r\n").await?;
        loop {
            match parse(&mut self.read)? {
                Some(ServerFrame::Pong) => return Ok(()),
                Some(_) => {}
                None => self.read().await?,
            }
        }
    }

    async fn read(&mut self) -> anyhow::Result<()> {
        self.read.reserve(READ_BYTES);
        match self.stream.read_buf(&mut self.read).await? {
            0 => bail!("nats-server closed the connection"),
            _ => Ok(()),
        }
    }
}

/// Parses the next frame from `read`. Returns `None` if it is incomplete.
fn parse(read: &mut BytesMut) -> anyhow::Result<Option<ServerFrame>> {
    let Some(end) = read.windows(2).position(|two| two == b"\r\n") else {
        if read.len() > LINE_BYTES_MAX {
            bail!("nats-server does not speak its protocol");
        }
        return Ok(None);
    };
    let line = std::str::from_utf8(&read[..end])?;
    let frame = match line.split(' ').next().unwrap_or_default() {
        "MSG" => {
            let size = line.rsplit(' ').next().unwrap_or_default();
            let size: usize = size.parse().context("a message without a size")?;
            if read.len() < end + 2 + size + 2 {
                return Ok(None);
            }
            read.advance(end + 2);
            let payload = read.split_to(size).freeze();
            read.advance(2);
            return Ok(Some(ServerFrame::Message(payload)));
        }
        "PING" => ServerFrame::Ping,
        "PONG" => ServerFrame::Pong,
        "-ERR" => bail!("nats-server refused: {line}"),
        _ => ServerFrame::Other,
    };
    read.advance(end + 2);
    Ok(Some(frame))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_frames_split_at_any_byte() {
        let frame =
            b"INFO {\"a b\":1}\r\nPONG\r\nMSG line 1 4\r\n\r\n\r\n\r\nMSG line 1 0\r\n\r\nPING\r\n";
        for cut in 0..frame.len() {
            let mut read = BytesMut::from(&frame[..cut]);
            let mut all = Vec::new();
            while let Some(one) = parse(&mut read).unwrap() {
                all.push(one);
            }
            read.extend_from_slice(&frame[cut..]);
            while let Some(one) = parse(&mut read).unwrap() {
                all.push(one);
            }
            let message = |text| ServerFrame::Message(Bytes::from_static(text));
            let expected = [
                ServerFrame::Other,
                ServerFrame::Pong,
                message(b"\r\n\r\n"),
                message(b""),
                ServerFrame::Ping,
            ];
            assert_eq!(all, expected, "cut at {cut}");
            assert!(read.is_empty());
        }
    }

    #[test]
    fn rejects_errors_and_malformed_input() {
        assert!(parse(&mut BytesMut::from(&b"-ERR 'no'\r\n"[..])).is_err());
        assert!(parse(&mut BytesMut::from(&b"MSG line 1 x\r\n"[..])).is_err());
        assert!(parse(&mut BytesMut::zeroed(LINE_BYTES_MAX + 1)).is_err());
    }
}
