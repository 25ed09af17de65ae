//! An end as an ordinary byte stream, for gateways that read the protocol.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    end::{Chunk, End, Space},
    socket::MeteredClient,
};

/// Follows the connection of a gateway's client.
pub trait ClientObserver: Send + Sync {
    /// Called after each read and write, with the number of bytes sent.
    fn on_traffic(&self, sent: usize);

    /// Whether the client would take the end of the connection for the end of a response.
    fn is_unframed(&self) -> bool;
}

/// The connection to a replica or to a client.
#[expect(missing_debug_implementations, reason = "the end is opaque")]
pub struct EndStream {
    end: Box<dyn End>,
    /// `None` for a replica.
    observer: Option<Arc<dyn ClientObserver>>,
    /// The failure of a write to a replica, until its last bytes are read.
    write_failure: Option<io::ErrorKind>,
    has_ended: bool,
}

impl EndStream {
    pub fn of_client(client: MeteredClient, observer: Arc<dyn ClientObserver>) -> Self {
        let mut stream = Self::of_replica(Box::new(client));
        stream.observer = Some(observer);
        stream
    }

    pub(super) fn of_replica(end: Box<dyn End>) -> Self {
        Self {
            end,
            observer: None,
            write_failure: None,
            has_ended: false,
        }
    }

    fn on_traffic(&self, sent: usize) {
        if let Some(observer) = &self.observer {
            observer.on_traffic(sent);
        }
    }
}

impl Drop for EndStream {
    /// A reset would discard the rest of a response, so it serves only where nothing else shows
    /// a cut.
    fn drop(&mut self) {
        if self
            .observer
            .as_ref()
            .is_some_and(|observer| !observer.is_unframed())
        {
            drop(
                self.end
                    .poll_finish(&mut Context::from_waker(Waker::noop())),
            );
        }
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
        self.has_ended = count == 0;
        if let Some(kind) = self.write_failure.filter(|_| self.has_ended) {
            return Poll::Ready(Err(kind.into()));
        }

        to.advance(count);
        self.on_traffic(0);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for EndStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        match ready!(self.end.poll_write(cx, Chunk::Memory(from))) {
            // A server that refuses an upload replies and closes. A read reports the failure after
            // that reply, and also wakes the task.
            Err(error) if self.observer.is_none() && !self.has_ended => {
                self.write_failure = Some(error.kind());
                Poll::Pending
            }
            written => Poll::Ready(written.inspect(|&count| self.on_traffic(count))),
        }
    }

    /// TLS passes each record as a slice. One copy costs less than a system call for each.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [only] = from {
            return self.poll_write(cx, only);
        }

        let slices: Vec<&[u8]> = from.iter().map(|slice| &**slice).collect();
        self.poll_write(cx, &slices.concat())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.end.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.end.poll_finish(cx)
    }
}
