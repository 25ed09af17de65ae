//! Byte streams that pass the meter, and streams that note their payload.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures::{AsyncRead, AsyncWrite};
use opus_swarm::meter::{Direction, Gate, Priority, Route};

use super::{Payload, Traffic};

/// A stream whose reads and writes wait for the meter's budget, and are counted.
#[derive(Debug)]
pub struct Metered<S> {
    inner: S,
    up: Gate,
    down: Gate,
    /// Bytes granted to the next read; 0: not asked yet. Kept while nothing arrives, so that
    /// polling an idle stream takes no lock.
    readable: usize,
    /// Priority of reads.
    pub(super) reads: Priority,
    /// Priority of writes.
    pub(super) writes: Priority,
}

/// A stream whose written bytes are noted as the payload of an application.
#[derive(Debug)]
pub struct Counted<S> {
    inner: S,
    /// Where to note it, and how. `None`: the bytes stay on this machine.
    note: Option<(Traffic, Payload)>,
}

impl<S> Metered<S> {
    /// The wrapped stream.
    pub const fn get_ref(&self) -> &S {
        &self.inner
    }

    pub(super) const fn route(&self) -> Route {
        self.up.route()
    }

    pub(super) fn new(inner: S, traffic: &Traffic, route: Route, priority: Priority) -> Self {
        Self {
            inner,
            up: traffic.meter().gate(route, Direction::Up),
            down: traffic.meter().gate(route, Direction::Down),
            readable: 0,
            reads: priority,
            writes: priority,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Metered<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        if this.readable == 0 {
            this.readable = ready!(this.down.poll_grant(cx, this.reads));
        }
        let allowed = this.readable.min(buf.len());
        let read = Pin::new(&mut this.inner).poll_read(cx, &mut buf[..allowed]);
        match read {
            Poll::Ready(Ok(0) | Err(_)) => {}
            Poll::Ready(Ok(bytes)) => {
                this.down.count(bytes);
                this.readable = 0;
            }
            Poll::Pending => this.down.pause(),
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Metered<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        let allowed = ready!(this.up.poll_grant(cx, this.writes)).min(buf.len());
        let written = ready!(Pin::new(&mut this.inner).poll_write(cx, &buf[..allowed]))?;
        this.up.count(written);
        if written == allowed {
            // Sockets have Nagle's algorithm off, so these bytes leave without waiting for more.
            this.up.pause();
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_close(cx)
    }
}

impl<S> Counted<S> {
    /// The wrapped stream.
    pub const fn get_ref(&self) -> &S {
        &self.inner
    }

    /// Notes each write as `payload`, with the bytes of the write. `None` notes nothing.
    pub fn new(inner: S, traffic: &Traffic, payload: Option<Payload>) -> Self {
        let note = payload.map(|payload| (traffic.clone(), payload));
        Self { inner, note }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Counted<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Counted<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.inner).poll_write(cx, buf))?;
        if let Some((traffic, payload)) = &self.note {
            let bytes = written as u64;
            traffic.note(Payload { bytes, ..*payload });
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_close(cx)
    }
}
