//! Feature `tunnel`: the bytes of a connection after the reply to `tunnel.open`.
//!
//! Both directions carry blocks: a big-endian `u32` length, then that many bytes. Length 0 ends one
//! direction cleanly, and a socket that closes without it was cut. For TCP, block boundaries mean
//! nothing. For UDP, each block is one datagram.

mod reader;
mod writer;

use std::{
    any::Any,
    fmt, io,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf, ReadHalf, WriteHalf};

pub use self::{reader::BlockReader, writer::BlockWriter};
pub use crate::sys::descriptor;

/// Maximum size of a datagram, bytes.
pub const DATAGRAM_MAX: usize = 65_535;

/// Size of a block's length, bytes.
const HEADER: usize = size_of::<u32>();

/// The connection under a [`Tunnel`].
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin + Any {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + Any> Transport for T {}

/// The receiving half of a [`Tunnel`].
pub type TunnelReader = BlockReader<ReadHalf<Box<dyn Transport>>>;

/// The sending half of a [`Tunnel`].
pub type TunnelWriter = BlockWriter<WriteHalf<Box<dyn Transport>>>;

/// Either end of a tunnel, as a byte stream.
///
/// `shutdown` ends the sending direction cleanly. Dropping the tunnel before that cuts it, and the
/// other end's read fails with [`io::ErrorKind::ConnectionReset`].
pub struct Tunnel {
    reader: TunnelReader,
    writer: TunnelWriter,
}

impl Tunnel {
    /// Creates a tunnel over `io`, from which the bytes `buffered` have already been read.
    pub fn new(io: impl Transport, buffered: BytesMut) -> Self {
        Self::over(Box::new(io), buffered)
    }

    /// Returns the Unix socket and the bytes already read from it, for callers that move blocks
    /// themselves. Returns the tunnel if it has another transport, or is within or past its last
    /// block.
    pub fn into_raw(self) -> Result<(tokio::net::UnixStream, bytes::Bytes), Self> {
        if !self.reader.is_between_blocks() || !self.writer.is_idle() {
            return Err(self);
        }
        let (read, buffered) = self.reader.into_parts();
        let io = read.unsplit(self.writer.into_inner());
        if !(&*io as &dyn Any).is::<tokio::net::UnixStream>() {
            return Err(Self::over(io, buffered));
        }
        let socket = (io as Box<dyn Any>).downcast();
        let socket = socket.unwrap_or_else(|_| unreachable!("the type was checked"));
        Ok((*socket, buffered.freeze()))
    }

    fn over(io: Box<dyn Transport>, buffered: BytesMut) -> Self {
        let (read, write) = tokio::io::split(io);
        Self {
            reader: BlockReader::with_buffered(read, buffered),
            writer: BlockWriter::new(write),
        }
    }

    /// Returns the two directions, which also read and write datagrams.
    pub fn split(self) -> (TunnelReader, TunnelWriter) {
        (self.reader, self.writer)
    }
}

impl fmt::Debug for Tunnel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tunnel").finish_non_exhaustive()
    }
}

impl AsyncRead for Tunnel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.reader).poll_read(cx, buf)
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.writer).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_shutdown(cx)
    }
}
