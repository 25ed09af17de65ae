//! One client's connection: its lane, and writes within the upload limit.

use std::{
    io::{self, IoSlice},
    net::IpAddr,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use futures::{FutureExt, future::BoxFuture};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

use super::uplink::{Lane, UploadLimit};

/// Maximum buffers in one write. A response has two.
const SLICES_MAX: usize = 8;

/// The client of a connection.
#[derive(Debug)]
pub(crate) struct Caller {
    /// Its address.
    pub(crate) ip: IpAddr,
    progress: Mutex<Progress>,
    /// The number after the newest segment that a playlist has shown to the client.
    next_segment: AtomicU64,
}

#[derive(Debug)]
struct Progress {
    lane: Lane,
    /// Whether the client has requested a segment since its last multivariant playlist.
    is_watching: bool,
}

impl Caller {
    pub(super) fn new(ip: IpAddr) -> Self {
        let progress = Progress {
            lane: Lane::Control,
            is_watching: false,
        };
        Self {
            ip,
            progress: Mutex::new(progress),
            next_segment: AtomicU64::new(0),
        }
    }

    /// Selects the lane of the current response. The default is [`Lane::Control`].
    pub(super) fn set_lane(&self, lane: Lane) {
        self.progress().lane = lane;
    }

    /// Records a playlist that ends before `next`. Returns whether it is new to this connection.
    pub(super) fn advance(&self, next: u64) -> bool {
        self.next_segment.fetch_max(next, Relaxed) < next
    }

    /// Records whether the client loads segments, and returns the previous value.
    pub(super) fn set_watching(&self, is_watching: bool) -> bool {
        std::mem::replace(&mut self.progress().is_watching, is_watching)
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().expect("no holder of this lock panics")
    }
}

/// A TCP stream that writes in the lane of its [`Caller`], within an [`UploadLimit`].
pub(super) struct Socket {
    stream: TcpStream,
    caller: Arc<Caller>,
    uplink: Arc<UploadLimit>,
    /// The wait for a grant, in bytes.
    turn: Option<BoxFuture<'static, usize>>,
}

impl Socket {
    pub(super) fn new(stream: TcpStream, caller: Arc<Caller>, uplink: Arc<UploadLimit>) -> Self {
        Self {
            stream,
            caller,
            uplink,
            turn: None,
        }
    }

    /// Returns the first byte without consuming it, or 0 if the client has closed.
    pub(super) async fn peek(&mut self) -> io::Result<u8> {
        let mut byte = [0];
        self.stream.peek(&mut byte).await?;
        Ok(byte[0])
    }

    fn poll_grant(&mut self, cx: &mut Context<'_>, bytes: usize) -> Poll<io::Result<usize>> {
        if self.turn.is_none() {
            // A stalled client must not take turns.
            ready!(self.stream.poll_write_ready(cx))?;
            if self.uplink.try_take(bytes) {
                return Poll::Ready(Ok(bytes));
            }
        }
        let turn = self.turn.get_or_insert_with(|| {
            let lane = self.caller.progress().lane;
            Arc::clone(&self.uplink).take(lane, bytes).boxed()
        });
        let granted = ready!(turn.poll_unpin(cx));
        self.turn = None;
        Poll::Ready(Ok(granted))
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buffer)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let buffers = &buffers[..buffers.len().min(SLICES_MAX)];
        let bytes = buffers.iter().map(|it| it.len()).sum();
        let granted = ready!(self.poll_grant(cx, bytes))?;
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let mut left = granted;
        for (slice, buffer) in slices.iter_mut().zip(buffers) {
            *slice = IoSlice::new(&buffer[..buffer.len().min(left)]);
            left -= slice.len();
        }
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..buffers.len()]);
        if let Poll::Ready(Ok(written)) = result {
            self.uplink.settle(granted, written);
        } else {
            self.uplink.settle(granted, 0);
        }
        result
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
