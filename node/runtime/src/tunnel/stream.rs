//! An end as an ordinary byte stream, for gateways that read the protocol.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    end::{Chunk, End, Space},
    socket::MeteredClient,
};

/// The connection to a replica or to a client.
#[expect(missing_debug_implementations, reason = "both fields are opaque")]
pub struct EndStream {
    pub(super) end: Box<dyn End>,
    pub(super) on_traffic: Box<dyn Fn(usize) + Send>,
}

impl EndStream {
    /// Calls `on_traffic` after each read and write, with the number of bytes sent.
    pub fn of_client(client: MeteredClient, on_traffic: Box<dyn Fn(usize) + Send>) -> Self {
        let end = Box::new(client);
        Self { end, on_traffic }
    }
}

impl AsyncRead for EndStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let space = Space::Memory(to.initialize_unfilled());
        let count = ready!(self.end.poll_read(cx, space))?;
        to.advance(count);
        (self.on_traffic)(0);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for EndStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(self.end.poll_write(cx, Chunk::Memory(from)))?;
        (self.on_traffic)(count);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.end.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.end.poll_finish(cx)
    }
}
