//! Coalesces writes into large Noise messages.
//!
//! The muxer splits writes into 16 KiB frames and flushes after each. Every flush costs one Noise
//! message and one system call. This wrapper defers the flush after a full frame, so a burst leaves
//! in messages of up to 64 KiB. Smaller frames, which include all idle traffic, are flushed
//! immediately.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use futures::{AsyncRead, AsyncWrite};
use libp2p::core::upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade, UpgradeInfo};

/// The muxer's maximum frame size, without the header.
const FULL: usize = 16 << 10;

/// A muxer over [`Gathered`] connections.
#[derive(Clone, Debug)]
pub(super) struct Gathering<M>(pub(super) M);

/// A connection that defers the flush after a full frame until the burst ends.
#[derive(Debug)]
pub(super) struct Gathered<T> {
    inner: T,
    /// Bytes since the last flush.
    written: usize,
}

impl<T> Gathered<T> {
    fn new(inner: T) -> Self {
        Self { inner, written: 0 }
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
        self.written += written;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let full = self.written >= FULL;
        self.written = 0;
        if full {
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

impl<M: UpgradeInfo> UpgradeInfo for Gathering<M> {
    type Info = M::Info;
    type InfoIter = M::InfoIter;

    fn protocol_info(&self) -> M::InfoIter {
        self.0.protocol_info()
    }
}

impl<T, M: InboundConnectionUpgrade<Gathered<T>>> InboundConnectionUpgrade<T> for Gathering<M> {
    type Output = M::Output;
    type Error = M::Error;
    type Future = M::Future;

    fn upgrade_inbound(self, socket: T, info: M::Info) -> M::Future {
        self.0.upgrade_inbound(Gathered::new(socket), info)
    }
}

impl<T, M: OutboundConnectionUpgrade<Gathered<T>>> OutboundConnectionUpgrade<T> for Gathering<M> {
    type Output = M::Output;
    type Error = M::Error;
    type Future = M::Future;

    fn upgrade_outbound(self, socket: T, info: M::Info) -> M::Future {
        self.0.upgrade_outbound(Gathered::new(socket), info)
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
    fn defers_flushes_until_a_partial_frame() {
        let calls = Arc::new(Calls::default());
        let task = waker(Arc::clone(&calls));
        let mut cx = Context::from_waker(&task);
        let mut to = Gathered::new(Socket(0));
        send(&mut to, &mut cx, FULL);
        send(&mut to, &mut cx, FULL);
        assert_eq!((to.inner.0, calls.0.load(Relaxed)), (0, 2));
        send(&mut to, &mut cx, 100);
        assert_eq!(to.inner.0, 1);
    }

    #[test]
    fn next_flush_completes_a_burst_of_full_frames() {
        let mut cx = Context::from_waker(futures::task::noop_waker_ref());
        let mut to = Gathered::new(Socket(0));
        send(&mut to, &mut cx, FULL);
        assert_eq!(to.inner.0, 0);
        assert!(Pin::new(&mut to).poll_flush(&mut cx).is_ready());
        assert_eq!(to.inner.0, 1);
    }
}
