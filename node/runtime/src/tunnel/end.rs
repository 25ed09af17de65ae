//! One end of a proxied connection, whatever carries it.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::sys::{self, BorrowedFd, pipe::Pipe};

/// A byte stream in both directions that distinguishes a clean end from a cut.
///
/// "Dropping cuts": the other side sees a reset unless [`End::poll_finish`] has completed.
pub(super) trait End: Send {
    /// Reads some bytes. Returns 0 at a clean end, and an error at a cut.
    fn poll_read(&mut self, cx: &mut Context<'_>, to: Space<'_>) -> Poll<io::Result<usize>>;

    /// Writes some bytes. The caller must offer the rest next.
    fn poll_write(&mut self, cx: &mut Context<'_>, from: Chunk<'_>) -> Poll<io::Result<usize>>;

    fn poll_flush(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Ends the writing direction cleanly.
    fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Reports a cut that no pending read or write would notice. May cost a system call.
    fn check(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Whether it accepts the `Pipe` variants of [`Space`] and [`Chunk`].
    fn can_splice(&self) -> bool {
        false
    }
}

/// The destination of a read.
pub(super) enum Space<'a> {
    Memory(&'a mut [u8]),
    Pipe(&'a Pipe),
}

/// The source of a write. Never empty.
#[derive(Clone, Copy)]
pub(super) enum Chunk<'a> {
    Memory(&'a [u8]),
    /// A pipe, and the bytes that it holds.
    Pipe(&'a Pipe, usize),
}

impl<'a> Space<'a> {
    /// Errors: it is a pipe, which the caller has not offered to accept.
    pub(super) fn memory(self) -> io::Result<&'a mut [u8]> {
        match self {
            Self::Memory(bytes) => Ok(bytes),
            Self::Pipe(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Reads up to `max` bytes from a non-blocking socket.
    pub(super) fn receive(&mut self, socket: BorrowedFd<'_>, max: usize) -> io::Result<usize> {
        match self {
            Self::Memory(bytes) => {
                let count = bytes.len().min(max);
                sys::read(socket, &mut bytes[..count])
            }
            Self::Pipe(pipe) => pipe.fill(socket, max),
        }
    }
}

impl<'a> Chunk<'a> {
    /// Errors: as for [`Space::memory`].
    pub(super) fn memory(self) -> io::Result<&'a [u8]> {
        match self {
            Self::Memory(bytes) => Ok(bytes),
            Self::Pipe(..) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    pub(super) const fn len(self) -> usize {
        match self {
            Self::Memory(bytes) => bytes.len(),
            Self::Pipe(_, count) => count,
        }
    }
}

/// An end over a stream that itself reports a cut as an error, and cuts when dropped.
pub(super) struct Plain<T>(pub(super) T);

impl<T: AsyncRead + AsyncWrite + Send + Unpin> End for Plain<T> {
    fn poll_read(&mut self, cx: &mut Context<'_>, to: Space<'_>) -> Poll<io::Result<usize>> {
        let mut buffer = ReadBuf::new(to.memory()?);
        ready!(Pin::new(&mut self.0).poll_read(cx, &mut buffer))?;
        Poll::Ready(Ok(buffer.filled().len()))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, from: Chunk<'_>) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, from.memory()?)
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// The error for a connection that was cut.
pub(super) fn cut() -> io::Error {
    io::ErrorKind::ConnectionReset.into()
}

/// Repeats a non-blocking `call` whenever the socket is ready, until it no longer would block.
pub(super) fn when_ready<T>(
    mut poll_ready: impl FnMut() -> Poll<io::Result<()>>,
    mut call: impl FnMut() -> io::Result<T>,
) -> Poll<io::Result<T>> {
    loop {
        ready!(poll_ready())?;
        match call() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            result => return Poll::Ready(result),
        }
    }
}
