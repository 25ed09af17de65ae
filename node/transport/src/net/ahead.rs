//! Read-ahead buffering, which reduces system calls during bursts.
//!
//! Noise reads 8 KiB at a time, and TLS 4 KiB. Once a read fills the caller's buffer, this wrapper
//! reads 64 KiB at a time. The first small read after a burst frees the buffer.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures::{AsyncRead, AsyncWrite};

/// Read size during a burst: one Noise message.
const AHEAD: usize = 64 << 10;
/// A read shorter than this ends the burst.
const BURST: usize = 4 << 10;

/// A connection with a read-ahead buffer.
#[derive(Debug)]
pub(super) struct ReadAhead<T> {
    inner: T,
    /// Allocated only during a burst.
    buffer: Box<[u8]>,
    /// Range of the unread bytes in `buffer`.
    from: usize,
    to: usize,
}

impl<T> ReadAhead<T> {
    pub(super) fn new(inner: T) -> Self {
        Self {
            inner,
            buffer: Box::default(),
            from: 0,
            to: 0,
        }
    }

    /// Copies buffered bytes to `buf`.
    fn take(&mut self, buf: &mut [u8]) -> usize {
        let count = buf.len().min(self.to - self.from);
        buf[..count].copy_from_slice(&self.buffer[self.from..self.from + count]);
        self.from += count;
        count
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for ReadAhead<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        if this.from < this.to {
            return Poll::Ready(Ok(this.take(buf)));
        }
        if this.buffer.is_empty() {
            let count = ready!(Pin::new(&mut this.inner).poll_read(cx, buf))?;
            if count == buf.len() && count >= BURST {
                this.buffer = vec![0; AHEAD].into();
                (this.from, this.to) = (0, 0);
            }
            return Poll::Ready(Ok(count));
        }
        let count = ready!(Pin::new(&mut this.inner).poll_read(cx, &mut this.buffer))?;
        (this.from, this.to) = (0, count);
        let taken = this.take(buf);
        if count < BURST && this.from == this.to {
            this.buffer = Box::default();
        }
        Poll::Ready(Ok(taken))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for ReadAhead<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_close(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::{AsyncReadExt, executor::block_on, io::Cursor};
    use proptest::prelude::*;

    use super::*;

    /// A socket that counts its reads and returns at most `read_max` bytes from each.
    struct Socket {
        bytes: Cursor<Vec<u8>>,
        read_max: usize,
        reads: usize,
    }

    impl AsyncRead for Socket {
        fn poll_read(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            buf: &mut [u8],
        ) -> Poll<io::Result<usize>> {
            self.reads += 1;
            let read_max = self.read_max.min(buf.len());
            Pin::new(&mut self.bytes).poll_read(cx, &mut buf[..read_max])
        }
    }

    /// Reads `bytes` in 8 KiB parts. Returns the data, the number of socket reads and the final
    /// buffer size.
    fn read(bytes: &[u8], read_max: usize) -> (Vec<u8>, usize, usize) {
        let mut ahead = ReadAhead::new(Socket {
            bytes: Cursor::new(bytes.to_vec()),
            read_max,
            reads: 0,
        });
        let (mut all, mut part) = (Vec::new(), [0; 8 << 10]);
        loop {
            match block_on(ahead.read(&mut part)).unwrap() {
                0 => return (all, ahead.inner.reads, ahead.buffer.len()),
                count => all.extend_from_slice(&part[..count]),
            }
        }
    }

    proptest! {
        #[test]
        #[ignore = "slow"]
        fn delivers_all_bytes_in_order(
            bytes in prop::collection::vec(any::<u8>(), 0..300_000),
            read_max in 1..100_000_usize,
        ) {
            // Single-byte reads would be slow without adding coverage.
            let read_max = read_max.max(bytes.len() / 1_000).max(1);
            prop_assert_eq!(read(&bytes, read_max).0, bytes);
        }
    }

    #[test]
    fn a_burst_takes_few_reads_and_leaves_no_buffer() {
        let (all, reads, left) = read(&vec![7; 1 << 20], usize::MAX);
        assert_eq!((all.len(), left), (1 << 20, 0));
        assert!(reads <= 20, "{reads}");
    }

    #[test]
    fn small_messages_need_no_buffer() {
        let (_, reads, left) = read(&[7; 10_000], 100);
        assert_eq!((reads, left), (101, 0));
    }
}
