//! A test plane that queues outgoing frames and records incoming ones.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    pin::Pin,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures::{AsyncWrite, StreamExt, io::Cursor, stream};
use libp2p::Stream;
use opus_core::NodeId;
use tokio::sync::{broadcast, watch};

use crate::frames::{
    Arrivals, Plane, TimedBatch, TimedReader, TimedTransport, TimedWriter, Wake, put_frame,
};

#[derive(Debug)]
pub(super) struct TestPlane {
    state: Mutex<State>,
    pub(super) changed: watch::Sender<u64>,
    /// Refuses all frames.
    pub(super) strict: AtomicBool,
    /// Sends reorderable frames only on timed streams, as if the main substream were blocked.
    pub(super) timed_only: AtomicBool,
}

#[derive(Debug, Default)]
pub(super) struct State {
    wakes: BTreeMap<NodeId, Wake>,
    queues: BTreeMap<NodeId, VecDeque<Bytes>>,
    /// Frames that may be reordered.
    loose: BTreeMap<NodeId, VecDeque<Bytes>>,
    /// Stands in for the timed streams of Opus's own transport.
    pub(super) pipe: Option<TimedPipe>,
    /// Batches given to `fill_timed`.
    pub(super) batches: usize,
    pub(super) received: Vec<(NodeId, Bytes)>,
    /// Channel events in order: `true` for up, `false` for down.
    pub(super) channels: Vec<(NodeId, bool)>,
    /// Bytes given to `fill`.
    pub(super) filled: usize,
}

impl TestPlane {
    pub(super) fn new(changed: watch::Sender<u64>) -> Self {
        Self {
            state: Mutex::default(),
            changed,
            strict: AtomicBool::new(false),
            timed_only: AtomicBool::new(false),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Queues frames and wakes the channel, if there is one.
    pub(super) fn send(&self, peer: NodeId, frames: impl IntoIterator<Item = Bytes>) {
        let mut state = self.state();
        state.queues.entry(peer).or_default().extend(frames);
        if let Some(wake) = state.wakes.get(&peer) {
            wake.wake();
        }
    }

    /// Like `send`, for frames that may be reordered.
    pub(super) fn send_loose(&self, peer: NodeId, frames: impl IntoIterator<Item = Bytes>) {
        let mut state = self.state();
        state.loose.entry(peer).or_default().extend(frames);
        if let Some(wake) = state.wakes.get(&peer) {
            wake.wake();
        }
    }

    pub(super) fn is_up(&self, peer: NodeId) -> bool {
        self.state().wakes.contains_key(&peer)
    }

    fn notify(&self) {
        self.changed.send_modify(|version| *version += 1);
    }
}

impl Plane for TestPlane {
    fn up(&self, peer: NodeId, wake: Wake) {
        wake.wake();
        let mut state = self.state();
        assert!(state.wakes.insert(peer, wake).is_none(), "up twice");
        state.channels.push((peer, true));
        drop(state);
        self.notify();
    }

    fn down(&self, peer: NodeId) {
        let mut state = self.state();
        assert!(state.wakes.remove(&peer).is_some(), "down without up");
        state.channels.push((peer, false));
        drop(state);
        self.notify();
    }

    fn received(&self, peer: NodeId, frames: &mut Vec<Bytes>) -> bool {
        let accepted = !self.strict.load(Relaxed);
        if accepted {
            let frames = frames.drain(..).map(|frame| (peer, frame));
            self.state().received.extend(frames);
        }
        self.notify();
        accepted
    }

    fn fill(&self, peer: NodeId, out: &mut BytesMut, budget: usize) -> bool {
        let mut state = self.state();
        let before = out.len();
        if !self.timed_only.load(Relaxed) {
            let loose = std::mem::take(state.loose.entry(peer).or_default());
            state.queues.entry(peer).or_default().extend(loose);
        }
        let queue = state.queues.entry(peer).or_default();
        while out.len() < budget {
            let Some(frame) = queue.pop_front() else {
                break;
            };
            put_frame(out, &frame);
        }
        let more = !queue.is_empty();
        state.filled += out.len() - before;
        more
    }

    fn timed_transport(&self, _: &mut Stream) -> Option<Box<dyn TimedTransport>> {
        Some(Box::new(self.state().pipe.clone()?))
    }

    fn fill_timed(&self, peer: NodeId, out: &mut VecDeque<TimedBatch>, _budget: usize) -> bool {
        let state = &mut *self.state();
        let queue = state.loose.entry(peer).or_default();

        if let Some(frame) = queue.pop_front() {
            let mut bytes = BytesMut::new();
            put_frame(&mut bytes, &frame);
            state.batches += 1;
            out.push_back(TimedBatch {
                bytes: bytes.freeze(),
                lifetime: Duration::from_secs(1),
            });
        }

        !queue.is_empty()
    }
}

/// Carries timed streams in one direction. Each write is a whole stream.
#[derive(Clone, Debug)]
pub(super) struct TimedPipe(pub(super) broadcast::Sender<Vec<u8>>);

impl TimedTransport for TimedPipe {
    fn send_datagram(&mut self, bytes: &[u8]) -> bool {
        self.0.send(bytes.to_vec()).is_ok()
    }

    fn open(&self, _: Duration) -> TimedWriter {
        Box::new(self.clone())
    }

    fn arrivals(&self) -> Arrivals {
        stream::unfold(self.0.subscribe(), |mut pipe| async {
            let stream: TimedReader = Box::new(Cursor::new(pipe.recv().await.ok()?));
            Some((stream, pipe))
        })
        .boxed()
    }
}

impl AsyncWrite for TimedPipe {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        assert!(self.send_datagram(bytes));
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
