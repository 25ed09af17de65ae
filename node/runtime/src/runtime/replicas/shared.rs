//! The part of a local replica that its clients' tasks share.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
};

use tokio_util::sync::CancellationToken;

/// The state of a replica that its clients' tasks see.
#[derive(Debug)]
pub struct SharedReplica {
    /// Its attachment.
    pub att: u32,
    /// Its program's connection to the node.
    pub(super) conn: u64,
    /// Cancelled when its program is gone, or the node has ended its attachment.
    pub died: CancellationToken,
    is_ready: AtomicBool,
    clients: AtomicUsize,
}

/// Counts one client of a replica until dropped.
#[derive(Debug)]
pub struct ReplicaClient(Arc<SharedReplica>);

impl SharedReplica {
    pub(super) fn new(att: u32, conn: u64) -> Self {
        Self {
            att,
            conn,
            died: CancellationToken::new(),
            is_ready: true.into(),
            clients: 0.into(),
        }
    }

    /// Whether it takes new clients.
    pub fn is_ready(&self) -> bool {
        self.is_ready.load(Relaxed)
    }

    pub(super) fn set_ready(&self, is_ready: bool) {
        self.is_ready.store(is_ready, Relaxed);
    }

    pub(super) fn clients(&self) -> usize {
        self.clients.load(Relaxed)
    }
}

impl ReplicaClient {
    pub(super) fn of(replica: &Arc<SharedReplica>) -> Self {
        replica.clients.fetch_add(1, Relaxed);
        Self(Arc::clone(replica))
    }

    /// The client's replica.
    pub fn replica(&self) -> &SharedReplica {
        &self.0
    }
}

impl Drop for ReplicaClient {
    fn drop(&mut self) {
        self.0.clients.fetch_sub(1, Relaxed);
    }
}
