//! A TLS session on a socket, which writes to the socket only when it is flushed or full.
//!
//! The adapter of `futures-rustls` makes a record and a system call for every write, and the muxer
//! writes each frame's header separately. Here a header joins the record of its body, and a burst
//! of records leaves in one vectored write.

use std::{
    future::poll_fn,
    io::{self, ErrorKind, IoSlice, Read, Write},
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures::{AsyncRead, AsyncWrite};
use rustls::Connection;

/// Maximum plaintext of a record.
const RECORD_BYTES: usize = 16 << 10;
/// Up to this many bytes wait for the next write or a flush, instead of forming a record of their
/// own. Each of the muxer's frames exceeds a record by its header of 12 bytes.
const HELD_MAX: usize = 192;
/// Bytes that are encrypted before they must leave: about what one substream can queue.
const UNSENT_MAX: usize = 160 << 10;

/// An encrypted byte stream.
#[derive(Debug)]
pub(in crate::net) struct TlsStream<T> {
    socket: T,
    session: Box<Connection>,
    /// Plaintext for the next record; at most [`HELD_MAX`] bytes.
    held: Vec<u8>,
    /// Plaintext bytes that were encrypted since the session's output was last empty.
    unsent: usize,
}

impl<T: AsyncRead + AsyncWrite + Unpin> TlsStream<T> {
    /// Completes the handshake of `session`. The caller limits the time.
    pub(super) async fn handshake(socket: T, mut session: Connection) -> io::Result<Self> {
        // `unsent` bounds the output instead.
        session.set_buffer_limit(None);
        let mut stream = Self {
            socket,
            session: Box::new(session),
            held: Vec::new(),
            unsent: 0,
        };
        loop {
            poll_fn(|cx| Pin::new(&mut stream).poll_flush(cx)).await?;
            if !stream.session.is_handshaking() {
                return Ok(stream);
            }
            if poll_fn(|cx| stream.poll_receive(cx)).await? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
    }

    pub(super) fn session(&self) -> &Connection {
        &self.session
    }

    /// Reads from the socket once, and decrypts the complete records. Returns 0 at its end.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut socket = Blocking(&mut self.socket, cx);
        let count = ready!(pending_if_blocked(self.session.read_tls(&mut socket)))?;
        let processed = self.session.process_new_packets();
        processed.map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        Poll::Ready(Ok(count))
    }

    /// Encrypts the held bytes, followed by `bytes`.
    fn encrypt(&mut self, bytes: &[u8]) -> io::Result<()> {
        let parts = [IoSlice::new(&self.held), IoSlice::new(bytes)];
        let length = self.held.len() + bytes.len();
        if length > 0 && self.session.writer().write_vectored(&parts)? < length {
            return Err(ErrorKind::WriteZero.into());
        }
        self.unsent += length;
        self.held.clear();
        Ok(())
    }

    /// Writes all records to the socket.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.session.wants_write() {
            let mut socket = Blocking(&mut self.socket, cx);
            if ready!(pending_if_blocked(self.session.write_tls(&mut socket)))? == 0 {
                return Poll::Ready(Err(ErrorKind::WriteZero.into()));
            }
        }
        self.unsent = 0;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for TlsStream<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            match self.session.reader().read(buf) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                // The muxer detects truncated streams, as it does over Noise.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                    return Poll::Ready(Ok(0));
                }
                result => return Poll::Ready(result),
            }
            ready!(self.poll_receive(cx))?;
        }
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TlsStream<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.unsent >= UNSENT_MAX {
            ready!(self.poll_send(cx))?;
        }
        let buf = &buf[..buf.len().min(RECORD_BYTES)];
        let total = self.held.len() + buf.len();
        if total <= HELD_MAX {
            self.held.extend_from_slice(buf);
        } else {
            let (record, rest) = buf.split_at(buf.len() - total.saturating_sub(RECORD_BYTES));
            self.encrypt(record)?;
            self.held.extend_from_slice(rest);
        }
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.encrypt(&[])?;
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.encrypt(&[])?;
        self.session.send_close_notify();
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.socket).poll_close(cx)
    }
}

/// Presents a socket to rustls, which expects `WouldBlock` instead of `Pending`.
struct Blocking<'a, 'b, T>(&'a mut T, &'a mut Context<'b>);

impl<T: AsyncRead + Unpin> Read for Blocking<'_, '_, T> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        blocked_if_pending(Pin::new(&mut *self.0).poll_read(self.1, buf))
    }
}

impl<T: AsyncWrite + Unpin> Write for Blocking<'_, '_, T> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        blocked_if_pending(Pin::new(&mut *self.0).poll_write(self.1, buf))
    }

    fn write_vectored(&mut self, bufs: &[IoSlice<'_>]) -> io::Result<usize> {
        blocked_if_pending(Pin::new(&mut *self.0).poll_write_vectored(self.1, bufs))
    }

    fn flush(&mut self) -> io::Result<()> {
        blocked_if_pending(Pin::new(&mut *self.0).poll_flush(self.1))
    }
}

fn blocked_if_pending<T>(poll: Poll<io::Result<T>>) -> io::Result<T> {
    match poll {
        Poll::Ready(result) => result,
        Poll::Pending => Err(ErrorKind::WouldBlock.into()),
    }
}

fn pending_if_blocked<T>(result: io::Result<T>) -> Poll<io::Result<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Poll::Pending,
        result => Poll::Ready(result),
    }
}
