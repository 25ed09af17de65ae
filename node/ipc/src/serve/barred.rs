//! Processes that run as the node's user but may not use its main socket.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// The process ids of components, which have their own restricted sockets. Clones share the set.
#[derive(Clone, Debug, Default)]
pub struct Barred(Arc<Mutex<BTreeSet<i32>>>);

impl Barred {
    /// Starts a process and bars it. Lookups block meanwhile, so the process cannot connect first.
    ///
    /// Returns the error of `start`.
    pub fn start<T, E>(&self, start: impl FnOnce() -> Result<(Option<i32>, T), E>) -> Result<T, E> {
        let mut pids = self.pids();
        let (pid, started) = start()?;
        pids.extend(pid);
        Ok(started)
    }

    /// Removes an exited process, whose id may be reused.
    pub fn end(&self, pid: i32) {
        self.pids().remove(&pid);
    }

    pub(super) fn holds(&self, pid: Option<i32>) -> bool {
        pid.is_some_and(|pid| self.pids().contains(&pid))
    }

    fn pids(&self) -> MutexGuard<'_, BTreeSet<i32>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
