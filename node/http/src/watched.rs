//! A connection's stream and bodies, which record their progress for the watchdog.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use bytes::{Buf as _, Bytes, BytesMut};
use hyper::body::{Body, Frame, SizeHint};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::watchdog::Activity;

/// Bytes that a corked stream collects, which is what rustls takes at once.
const CORK_BYTES: usize = 64 << 10;
/// HTTP/2 takes a frame of any size at once, after which its progress is invisible.
const FRAME_BYTES_MAX: usize = 64 << 10;
/// Bytes that are read and discarded after the last response.
const DISCARD_BYTES_MAX: usize = 64 << 10;

/// The state that a connection shares with its stream and its requests.
#[derive(Debug, Default)]
pub(crate) struct Traces {
    requests: AtomicUsize,
    /// Those whose response waits for the client instead of its source.
    unread: AtomicUsize,
    has_taken_frame: AtomicBool,
    has_begun_request: AtomicBool,
    has_read: AtomicBool,
    has_written: AtomicBool,
    is_blocked: AtomicBool,
    awaits_head: AtomicBool,
    is_half_closed: AtomicBool,
    /// Asks the stream whether the client has left. hyper does not read while a response is due.
    must_probe: AtomicBool,
    pub(crate) has_corked_bytes: AtomicBool,
    pub(crate) must_uncork: AtomicBool,
}

impl Traces {
    pub(crate) fn of_new_connection() -> Arc<Self> {
        Arc::new(Self {
            awaits_head: true.into(),
            ..Self::default()
        })
    }

    pub(crate) fn take_activity(&self, is_http2: bool) -> Activity {
        let requests = self.requests.load(Relaxed);
        let is_busy = requests > 0;
        // A client of HTTP/2 blocks by its windows, while the socket stays writable.
        let has_taken_frame = self.has_taken_frame.swap(false, Relaxed);
        let is_blocked = self.is_blocked.load(Relaxed);
        let has_no_window = is_http2
            && is_busy
            && !is_blocked
            && !has_taken_frame
            && self.unread.load(Relaxed) == requests;

        self.must_probe.store(is_busy && !is_http2, Relaxed);
        Activity {
            has_begun_request: self.has_begun_request.swap(false, Relaxed),
            has_read: self.has_read.swap(false, Relaxed),
            has_written: self.has_written.swap(false, Relaxed) && !has_no_window,
            is_busy,
            is_blocked: is_blocked || has_no_window,
            // HTTP/2 also has bytes that begin no request.
            awaits_head: !is_http2 && self.awaits_head.load(Relaxed),
            is_half_closed: self.is_half_closed.load(Relaxed),
        }
    }

    fn on_write(&self, result: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.is_blocked.store(result.is_pending(), Relaxed);
        if result.is_ready() {
            self.has_written.store(true, Relaxed);
        }
        result
    }
}

pub(crate) struct WatchedStream<T> {
    inner: T,
    traces: Arc<Traces>,
    /// Bytes that were read before hyper asked for them.
    early: Bytes,
    /// For HTTP/2, which flushes after each frame: the bytes that wait until it has no more.
    corked: Option<BytesMut>,
    /// The handshake of HTTP/2 flushes only once, so its bytes cannot wait.
    has_greeted: bool,
    /// Closing with unread input resets the connection, which can destroy the response.
    discard_bytes: usize,
    is_shut: bool,
}

impl<T: AsyncRead + AsyncWrite + Unpin> WatchedStream<T> {
    pub(crate) fn new(inner: T, traces: &Arc<Traces>, early: Bytes) -> Self {
        Self {
            inner,
            traces: Arc::clone(traces),
            early,
            corked: None,
            has_greeted: false,
            discard_bytes: 0,
            is_shut: false,
        }
    }

    pub(crate) fn cork(&mut self) {
        self.corked = Some(BytesMut::new());
    }

    pub(crate) const fn linger(&mut self) {
        self.discard_bytes = DISCARD_BYTES_MAX;
    }

    fn poll_uncork(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(corked) = self.corked.as_mut().filter(|corked| !corked.is_empty()) {
            match ready!(
                self.traces
                    .on_write(Pin::new(&mut self.inner).poll_write(cx, corked))
            )? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => corked.advance(count),
            }
        }
        Poll::Ready(Ok(()))
    }

    fn probe(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let mut space = [0; 64];
        let mut space = ReadBuf::new(&mut space);
        match Pin::new(&mut self.inner).poll_read(cx, &mut space)? {
            Poll::Pending => {}
            Poll::Ready(()) if space.filled().is_empty() => {
                self.traces.is_half_closed.store(true, Relaxed);
            }
            Poll::Ready(()) => {
                self.early = Bytes::copy_from_slice(space.filled());
                cx.waker().wake_by_ref();
            }
        }
        Ok(())
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for WatchedStream<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.early.is_empty() {
            ready!(Pin::new(&mut self.inner).poll_read(cx, to))?;
        } else {
            let count = self.early.len().min(to.remaining());
            to.put_slice(&self.early.split_to(count));
        }

        self.traces.has_read.store(true, Relaxed);
        self.traces.awaits_head.store(true, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for WatchedStream<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(from)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this
            .corked
            .as_ref()
            .is_some_and(|corked| corked.len() == CORK_BYTES)
        {
            ready!(this.poll_uncork(cx))?;
        }
        let Some(corked) = &mut this.corked else {
            return this
                .traces
                .on_write(Pin::new(&mut this.inner).poll_write_vectored(cx, from));
        };

        let before = corked.len();
        corked.reserve(CORK_BYTES - before);
        for slice in from {
            corked.extend_from_slice(&slice[..slice.len().min(CORK_BYTES - corked.len())]);
        }
        this.traces.has_corked_bytes.store(true, Relaxed);
        Poll::Ready(Ok(corked.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        self.corked.is_some() || self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.traces.must_probe.load(Relaxed) && self.early.is_empty() {
            self.traces.must_probe.store(false, Relaxed);
            self.probe(cx)?;
        }
        if self.corked.is_some() {
            if self.has_greeted && !self.traces.must_uncork.load(Relaxed) {
                return Poll::Ready(Ok(()));
            }
            ready!(self.poll_uncork(cx))?;
            // An idle connection keeps no buffer.
            self.cork();
            self.has_greeted = true;
        }

        let flushed = Pin::new(&mut self.inner).poll_flush(cx);
        self.traces.is_blocked.store(flushed.is_pending(), Relaxed);
        self.traces
            .has_corked_bytes
            .store(flushed.is_pending(), Relaxed);
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_shut {
            ready!(self.poll_uncork(cx))?;
            ready!(Pin::new(&mut self.inner).poll_shutdown(cx))?;
            self.is_shut = true;
        }

        while self.discard_bytes > 0 {
            let mut space = [0; 4_096];
            let mut space = ReadBuf::new(&mut space);
            ready!(Pin::new(&mut self.inner).poll_read(cx, &mut space))?;
            self.discard_bytes = match space.filled().len() {
                0 => 0,
                count => self.discard_bytes.saturating_sub(count),
            };
        }
        Poll::Ready(Ok(()))
    }
}

/// Counts a request until it is dropped.
pub(crate) struct InProgress(Arc<Traces>);

impl InProgress {
    pub(crate) fn new(traces: &Arc<Traces>) -> Self {
        traces.requests.fetch_add(1, Relaxed);
        traces.has_begun_request.store(true, Relaxed);
        Self(Arc::clone(traces))
    }
}

impl Drop for InProgress {
    fn drop(&mut self) {
        self.0.requests.fetch_sub(1, Relaxed);
        self.0.awaits_head.store(false, Relaxed);
    }
}

pub(crate) struct WatchedBody<B> {
    /// `None` if it must not be sent.
    body: Option<B>,
    /// The rest of a large frame.
    rest: Bytes,
    is_unread: bool,
    request: InProgress,
}

impl<B> WatchedBody<B> {
    pub(crate) fn new(body: Option<B>, request: InProgress) -> Self {
        request.0.unread.fetch_add(1, Relaxed);
        Self {
            body,
            rest: Bytes::new(),
            is_unread: true,
            request,
        }
    }

    fn set_unread(&mut self, is_unread: bool) {
        let count = &self.request.0.unread;
        match (std::mem::replace(&mut self.is_unread, is_unread), is_unread) {
            (false, true) => count.fetch_add(1, Relaxed),
            (true, false) => count.fetch_sub(1, Relaxed),
            _ => return,
        };
    }
}

impl<B> Drop for WatchedBody<B> {
    fn drop(&mut self) {
        self.set_unread(false);
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for WatchedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let polled = if self.rest.is_empty() {
            self.body
                .as_mut()
                .map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx))
        } else {
            Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.rest)))))
        };
        self.set_unread(polled.is_ready());
        self.request.0.has_taken_frame.store(true, Relaxed);

        polled.map_ok(|mut frame| {
            if let Some(data) = frame.data_mut().filter(|data| data.len() > FRAME_BYTES_MAX) {
                self.rest = data.split_off(FRAME_BYTES_MAX);
            }
            frame
        })
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let exact = self.body.as_ref().and_then(|body| body.size_hint().exact());
        exact.map_or_default(|bytes| SizeHint::with_exact(bytes + self.rest.len() as u64))
    }
}
