//! The signal from the plane to a handler that frames are queued.

use std::{
    sync::{
        Arc,
        atomic::{
            AtomicBool,
            Ordering::{AcqRel, Acquire},
        },
    },
    task::Waker,
};

use futures::task::AtomicWaker;

/// Wakes the handler of one channel from any thread. Cheap if a wake is already pending.
#[derive(Clone, Debug, Default)]
pub struct Wake(Arc<WakeState>);

#[derive(Debug, Default)]
struct WakeState {
    pending: AtomicBool,
    waker: AtomicWaker,
    is_remote: bool,
}

impl Wake {
    pub(super) fn new(is_remote: bool) -> Self {
        Self(Arc::new(WakeState {
            is_remote,
            ..WakeState::default()
        }))
    }

    /// Whether the channel crosses this node's line.
    pub fn is_remote(&self) -> bool {
        self.0.is_remote
    }

    /// Schedules a call of [`super::Plane::fill`]. Repeated wakes are coalesced.
    pub fn wake(&self) {
        if !self.0.pending.swap(true, AcqRel) {
            self.0.waker.wake();
        }
    }

    /// Whether [`Wake::wake`] was called since the last [`Wake::take`].
    pub fn is_pending(&self) -> bool {
        self.0.pending.load(Acquire)
    }

    /// Returns and clears [`Wake::is_pending`]. For handlers, and for tests of planes.
    pub fn take(&self) -> bool {
        self.0.pending.swap(false, AcqRel)
    }

    /// Polls the handler without asking for a `fill`.
    pub(crate) fn nudge(&self) {
        self.0.waker.wake();
    }

    pub(crate) fn register(&self, waker: &Waker) {
        self.0.waker.register(waker);
    }
}
