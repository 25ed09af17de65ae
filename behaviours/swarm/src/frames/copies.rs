//! Copies: timed frames that are sent again over a *spare*, a second connection to the same peer.
//!
//! Over TCP, a lost packet stalls every substream of its connection. Spreading the frames over many
//! connections helps little, because TCP notices a loss only when the next packet arrives. Over
//! QUIC, losses shrink the congestion window that all stripes share. Two connections with the same
//! frames rarely stall together.
//!
//! The receiver opens a substream on the spare, and the sender writes its copies into it until the
//! receiver closes it. Without a spare, the receiver opens and closes that substream on the active
//! connection. Both ends then know that a spare is wanted, and the end that dialled dials again.

use std::{
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures::{AsyncRead, FutureExt};
use futures_timer::Delay;
use libp2p::Stream;
use opus_core::NodeId;

use super::{
    counters::Counters,
    plane::Plane,
    reader::{self, Reader},
    substream::{Stop, read, write},
    wake::Wake,
};
use crate::{counters::add, opens::Opens};

/// Time for which copies flow after the last request. The plane reports stalls at least every 30 s.
const LEASE: Duration = Duration::from_secs(120);
/// Maximum bytes that wait for a blocked spare, plus one batch. Overflow: frames are not copied.
const QUEUED_MAX: usize = 16 << 10;

/// Copies that the active connection has queued for the spare.
#[derive(Debug)]
pub struct CopyQueue {
    frames: Mutex<BytesMut>,
    /// The handler of the spare.
    writer: Wake,
}

/// Progress of this end's request for copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Request {
    None,
    Wanted,
    Opening,
    /// The peer does not support copies.
    Unsupported,
}

/// The copies of one connection, in both directions.
#[derive(Debug)]
pub(super) struct Copies {
    request: Request,
    /// On a spare: the peer's copies, and the end of their lease.
    receiving: Option<(Stream, Reader, Delay)>,
    /// On a spare: the substream, queue and write buffer of this node's copies.
    sending: Option<(Stream, Arc<CopyQueue>, BytesMut)>,
    /// On the active connection: the queue of the spare, for as long as the peer reads it.
    pub(super) queue: Weak<CopyQueue>,
    /// Rate limit for this end's requests: half of the peer's limit.
    requests: Opens,
    /// Rate limit for the peer's requests.
    pub(super) opens: Opens,
}

impl Copies {
    pub(super) fn new() -> Self {
        Self {
            request: Request::None,
            receiving: None,
            sending: None,
            queue: Weak::new(),
            requests: Opens::new(1),
            opens: Opens::new(2),
        }
    }

    /// Requests copies, or renews their lease.
    pub(super) fn request(&mut self) {
        if let Some((_, _, lease)) = &mut self.receiving {
            lease.reset(LEASE);
        } else if self.request == Request::None && self.requests.take() {
            self.request = Request::Wanted;
        }
    }

    /// Whether a substream must be requested.
    pub(super) fn poll_open(&mut self) -> bool {
        let opens = self.request == Request::Wanted;
        if opens {
            self.request = Request::Opening;
        }
        opens
    }

    /// The peer has accepted the request. `stream` is `None` on the active connection.
    pub(super) fn on_outbound(&mut self, stream: Option<Stream>) {
        self.request = Request::None;
        self.receiving = stream.map(|stream| (stream, Reader::default(), Delay::new(LEASE)));
    }

    pub(super) fn on_outbound_failed(&mut self, unsupported: bool) {
        self.request = if unsupported {
            Request::Unsupported
        } else {
            Request::None
        };
    }

    /// Starts to send copies on `stream`. Returns their queue, which wakes `writer`.
    pub(super) fn on_inbound(&mut self, stream: Stream, writer: Wake) -> Weak<CopyQueue> {
        let frames = Mutex::default();
        let queue = Arc::new(CopyQueue { frames, writer });
        let weak = Arc::downgrade(&queue);
        self.sending = Some((stream, queue, BytesMut::new()));
        weak
    }

    /// Closes both substreams.
    pub(super) fn stop(&mut self) {
        (self.receiving, self.sending) = (None, None);
    }

    /// Queues the plane's copies of `batch` for the spare, if the peer has asked for them.
    pub(super) fn copy(&self, plane: &impl Plane, peer: NodeId, batch: &[u8]) {
        let Some(queue) = self.queue.upgrade() else {
            return;
        };
        let mut frames = queue.lock();
        if frames.len() < QUEUED_MAX {
            plane.copy(peer, batch, &mut frames);
        }
        if !frames.is_empty() {
            queue.writer.nudge();
        }
    }

    /// Writes the queued copies, until the substream blocks or ends.
    pub(super) fn poll_write(&mut self, cx: &mut Context<'_>, counters: &Counters) {
        let Some((stream, queue, out)) = &mut self.sending else {
            return;
        };
        // The receiver writes nothing, so any result means that it has closed its end.
        let mut is_open = Pin::new(&mut *stream).poll_read(cx, &mut [0]).is_pending();
        is_open = is_open && write(cx, stream, out, usize::MAX);
        if is_open && out.is_empty() {
            *out = std::mem::take(&mut *queue.lock());
            add(&counters.frames_out, reader::count(out));
            add(&counters.bytes_out, out.len() as u64);
            is_open = write(cx, stream, out, usize::MAX);
        }
        if !is_open {
            self.sending = None;
        }
    }

    /// Delivers the peer's copies. Ready only if the peer broke the protocol, because a lost copy
    /// does no harm.
    pub(super) fn poll_read<P: Plane>(
        &mut self,
        cx: &mut Context<'_>,
        frames: &mut Vec<Bytes>,
        to: (NodeId, &P, &Counters),
    ) -> Poll<Stop> {
        let Some((stream, reader, lease)) = &mut self.receiving else {
            return Poll::Pending;
        };
        let stop = match lease.poll_unpin(cx) {
            Poll::Ready(()) => Stop::Broken,
            Poll::Pending => std::task::ready!(read(cx, stream, reader, frames, to)),
        };
        self.receiving = None;
        match stop {
            Stop::Broken => Poll::Pending,
            Stop::Violated(_) => Poll::Ready(stop),
        }
    }
}

impl CopyQueue {
    fn lock(&self) -> MutexGuard<'_, BytesMut> {
        self.frames.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
