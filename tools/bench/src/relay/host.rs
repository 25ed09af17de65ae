//! Runs each in-process server in its own runtime, like a separate process.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
};

use super::line::Meter;

/// The threads of one server. They end when its future does.
#[derive(Debug)]
pub(super) struct Host {
    runtime: tokio::runtime::Handle,
    threads: Arc<Mutex<Vec<PathBuf>>>,
}

impl Host {
    /// Runs the future that `server` returns, which need not be `Send`. `name` labels its threads
    /// for profilers.
    pub(super) fn start<F: Future<Output = ()>>(
        name: &str,
        server: impl FnOnce() -> F + Send + 'static,
    ) -> anyhow::Result<Self> {
        let threads: Arc<Mutex<Vec<PathBuf>>> = Arc::default();
        let (workers, first) = (Arc::clone(&threads), Arc::clone(&threads));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .thread_name(name)
            .on_thread_start(move || note_thread(&workers))
            .build()?;
        let on = runtime.handle().clone();
        std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || {
                note_thread(&first);
                runtime.block_on(server());
                runtime.shutdown_background();
            })?;
        let runtime = on;
        Ok(Self { runtime, threads })
    }

    pub(super) fn runtime(&self) -> &tokio::runtime::Handle {
        &self.runtime
    }

    /// Returns a meter for the threads started so far.
    pub(super) fn meter(&self) -> Meter {
        let threads = self.threads.lock().unwrap_or_else(PoisonError::into_inner);
        Meter::Threads(threads.clone())
    }
}

/// Records the `/proc` directory of the calling thread.
fn note_thread(threads: &Mutex<Vec<PathBuf>>) {
    if let Ok(thread) = std::fs::read_link("/proc/thread-self") {
        let mut threads = threads.lock().unwrap_or_else(PoisonError::into_inner);
        threads.push(PathBuf::from("/proc").join(thread));
    }
}
