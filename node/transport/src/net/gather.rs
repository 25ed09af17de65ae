//! Coalesces the writes of a burst.
//!
//! The muxer flushes after each of its frames, and every flush costs a system call and a packet.
//! This wrapper defers a flush that follows a write. The connection's task flushes again before it
//! sleeps, so all frames of one poll leave together, without a delay.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use futures::{AsyncRead, AsyncWrite};

/// A connection that defers flushes until the burst ends.
#[derive(Debug)]
pub(super) struct Gathered<T> {
    inner: T,
    /// Whether there was a write since the last flush.
    has_written: bool,
}

impl<T> Gathered<T> {
    pub(super) fn new(inner: T) -> Self {
        Self {
            inner,
            has_written: false,
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Gathered<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Gathered<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = std::task::ready!(Pin::new(&mut self.inner).poll_write(cx, buf))?;
        self.has_written = true;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.has_written) {
            // Wake the connection's task, which flushes again.
            cx.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_close(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    };

    use futures::task::{ArcWake, waker};

    use super::*;

    /// Counts flushes.
    struct Socket(usize);

    impl AsyncWrite for Socket {
        fn poll_write(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buf: &[u8],
        ) -> Poll<io::Result<usize>> {
            Poll::Ready(Ok(buf.len()))
        }

        fn poll_flush(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            self.0 += 1;
            Poll::Ready(Ok(()))
        }

        fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[derive(Default)]
    struct Calls(AtomicUsize);

    impl ArcWake for Calls {
        fn wake_by_ref(calls: &Arc<Self>) {
            calls.0.fetch_add(1, Relaxed);
        }
    }

    /// Writes a frame with its header and flushes, as the muxer does.
    fn send(to: &mut Gathered<Socket>, cx: &mut Context<'_>, body: usize) {
        assert!(Pin::new(&mut *to).poll_write(cx, &[0; 12]).is_ready());
        assert!(Pin::new(&mut *to).poll_write(cx, &vec![0; body]).is_ready());
        assert!(Pin::new(to).poll_flush(cx).is_ready());
    }

    #[test]
    fn defers_flushes_until_the_writes_pause() {
        let calls = Arc::new(Calls::default());
        let task = waker(Arc::clone(&calls));
        let mut cx = Context::from_waker(&task);
        let mut to = Gathered::new(Socket(0));
        send(&mut to, &mut cx, 16 << 10);
        send(&mut to, &mut cx, 100);
        assert_eq!((to.inner.0, calls.0.load(Relaxed)), (0, 2));
        assert!(Pin::new(&mut to).poll_flush(&mut cx).is_ready());
        assert_eq!((to.inner.0, calls.0.load(Relaxed)), (1, 2));
    }
}
