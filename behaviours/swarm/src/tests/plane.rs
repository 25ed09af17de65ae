//! A test plane that queues outgoing frames and records incoming ones.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::{Bytes, BytesMut};
use opus_core::NodeId;
use tokio::sync::watch;

use crate::frames::{Plane, Wake, put_frame};

#[derive(Debug)]
pub(super) struct TestPlane {
    state: Mutex<State>,
    pub(super) changed: watch::Sender<u64>,
    /// Refuses all frames.
    pub(super) strict: AtomicBool,
    /// Sends reorderable frames only on stripes, as if the main substream were blocked.
    pub(super) stripes_only: AtomicBool,
}

#[derive(Debug, Default)]
pub(super) struct State {
    wakes: BTreeMap<NodeId, Wake>,
    queues: BTreeMap<NodeId, VecDeque<Bytes>>,
    /// Frames that may be reordered.
    loose: BTreeMap<NodeId, VecDeque<Bytes>>,
    /// Maximum number of stripes in one fill.
    pub(super) stripes: usize,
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
            stripes_only: AtomicBool::new(false),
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
        if !self.stripes_only.load(Relaxed) {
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

    fn fill_stripes(&self, peer: NodeId, outs: &mut [BytesMut], _budget: usize) -> bool {
        assert!(
            outs.iter().all(BytesMut::is_empty),
            "stripe buffers must be empty"
        );
        let mut state = self.state();
        state.stripes = state.stripes.max(outs.len());
        let queue = state.loose.entry(peer).or_default();
        for out in outs {
            if let Some(frame) = queue.pop_front() {
                put_frame(out, &frame);
            }
        }
        !queue.is_empty()
    }
}
