//! One end of an emulated TCP connection, without the delay of its link.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures::{AsyncRead, AsyncWrite};
use tokio::io::{AsyncRead as _, AsyncWrite as _, DuplexStream, ReadBuf};

use super::routers::Ends;
use crate::Wires;

/// A connected socket.
#[derive(Debug)]
pub(super) struct TownSocket {
    stream: DuplexStream,
    _binding: Binding,
}

/// Occupies a pair of addresses until it is dropped.
#[derive(Debug)]
pub(super) struct Binding {
    wires: Wires,
    ends: Ends,
}

impl Binding {
    pub(super) fn new(wires: &Wires, ends: Ends) -> Self {
        let wires = wires.clone();
        Self { wires, ends }
    }

    pub(super) fn into_socket(self, stream: DuplexStream) -> TownSocket {
        TownSocket {
            stream,
            _binding: self,
        }
    }
}

impl Drop for Binding {
    fn drop(&mut self) {
        self.wires.routers().release(self.ends);
    }
}

impl AsyncRead for TownSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut out = ReadBuf::new(out);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut out))?;
        Poll::Ready(Ok(out.filled().len()))
    }
}

impl AsyncWrite for TownSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // The peer's close must not overtake its bytes in flight, so only reads report it.
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes));
        Poll::Ready(Ok(written.unwrap_or(bytes.len())))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
