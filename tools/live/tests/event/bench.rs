//! Runs a test in isolation, and waits for conditions.
//!
//! Where the system allows it, each test runs again in namespaces of its own. There it has only
//! loopback, all ports are free, and every process ends with the test.

use std::sync::{PoisonError, RwLock};

use opus_harness::{Namespaces, poll_for, wait_timeout};
pub(crate) use opus_harness::{Process, is_isolated, require_programs, scaled};

/// Tests that measure hold this lock exclusively, and the others share it.
static PROCESSOR: RwLock<()> = RwLock::new(());

/// Runs a test that spends most of its time waiting, possibly next to others.
pub(crate) fn run(test: impl Future<Output = ()>) {
    let _shared = PROCESSOR.read().unwrap_or_else(PoisonError::into_inner);
    isolate(test);
}

/// Runs a test while no other test runs.
pub(crate) fn run_alone(test: impl Future<Output = ()>) {
    let _exclusive = PROCESSOR.write().unwrap_or_else(PoisonError::into_inner);
    isolate(test);
}

fn isolate(test: impl Future<Output = ()>) {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).enable_all().build().unwrap();
    if is_isolated() || runtime.block_on(Namespaces::ALL.repeat_test()).is_err() {
        runtime.block_on(test);
    }
}

/// Polls until `check` returns a value. Video plays in real time, so the limit is twice the usual.
pub(crate) async fn eventually<T>(what: &str, check: impl AsyncFnMut() -> Option<T>) -> T {
    let seen = poll_for(wait_timeout() * 2, check).await;
    seen.unwrap_or_else(|| panic!("timed out waiting for: {what}"))
}

/// Polls until `check` holds. Panics with `what` after the timeout.
pub(crate) async fn until(what: &str, mut check: impl AsyncFnMut() -> bool) {
    eventually(what, async || check().await.then_some(())).await;
}

/// A background task that ends when this value is dropped.
pub(crate) struct Task(tokio::task::JoinHandle<()>);

impl Task {
    pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(task))
    }

    /// Panics if the task has ended, which it does only by a failed assertion.
    pub(crate) fn assert_running(&self) {
        assert!(
            !self.0.is_finished(),
            "a background task failed; see its message above"
        );
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}
