//! Files in the data plane: their start, their progress, and the disk jobs of their spools.

use std::time::Duration;

use opus_relay::{DiskJob, DiskResult, FileStatus, FlowId};

use super::Data;

/// The current file of a flow.
#[derive(Debug)]
pub struct FlowFile {
    /// The flow.
    pub flow: FlowId,
    /// The state at this node.
    pub status: FileStatus,
    /// The last frame that all joined sinks have. `None` unless a local program is the source.
    pub stable: Option<u64>,
}

impl Data {
    /// Declares the next frames of a local flow as a file of `bytes`. It stays open until
    /// `receivers` nodes have begun it, for up to `wait`.
    pub fn begin_file(&self, flow: FlowId, bytes: u64, receivers: usize, wait: Duration) {
        self.mutate(|forward, now| {
            forward.begin_file(now, flow, bytes);
            forward.await_receivers(now, flow, receivers, wait);
        });
    }

    /// The files that this node sends or receives.
    pub fn files(&self) -> Vec<FlowFile> {
        let inner = self.lock();
        let files = inner.forward.files().into_iter();
        let files = files.map(|(flow, status)| FlowFile {
            flow,
            status,
            stable: inner.senders.stable(flow),
        });
        files.collect()
    }

    /// Sets the bytes that all spools together may occupy. Without room, there are no disk jobs.
    pub fn set_disk_room(&self, bytes: u64) {
        self.mutate(|forward, _| forward.set_disk_room(bytes));
    }

    /// Waits for the next disk jobs, and returns up to `max` in their order. Cancel safe.
    pub async fn next_disk_jobs(&self, max: usize) -> Vec<DiskJob> {
        loop {
            let disk_ready = self.disk_ready.notified();
            let jobs = self.take_disk_jobs(max);
            if !jobs.is_empty() {
                return jobs;
            }
            disk_ready.await;
        }
    }

    /// Passes the results of disk jobs to the core.
    pub fn on_disk(&self, results: Vec<DiskResult>) {
        let mut inner = self.lock();
        let now = self.clock.now();
        for result in results {
            if matches!(result, DiskResult::Read { bytes: None, .. }) {
                // A waiting flush may fail. It checks once this lock is free.
                self.progress.notify_waiters();
            }
            inner.forward.on_disk(now, result);
            self.drain_outputs(&mut inner);
        }
    }

    fn take_disk_jobs(&self, max: usize) -> Vec<DiskJob> {
        let mut inner = self.lock();
        let count = inner.disk_jobs.len().min(max);
        inner.disk_jobs.drain(..count).collect()
    }
}
