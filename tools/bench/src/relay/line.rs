//! The interface common to all systems: a publisher, a chain of servers and a subscriber.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::Mutex;

/// The program at the first server.
#[async_trait]
pub(super) trait Publisher: Send {
    /// Sends payloads in order. Returns once more can be sent, which may be before delivery.
    async fn publish(&mut self, payloads: &[Bytes]) -> anyhow::Result<()>;
}

/// The program at the last server.
#[async_trait]
pub(super) trait Subscriber: Send {
    /// Waits for the next payloads, in order, and appends them: at least one.
    async fn next(&mut self, payloads: &mut Vec<Bytes>) -> anyhow::Result<()>;
}

/// A running chain of servers with a program at each end. Dropping it stops them.
pub(super) struct Line {
    pub(super) publisher: Arc<Mutex<dyn Publisher>>,
    pub(super) subscriber: Arc<Mutex<dyn Subscriber>>,
    /// CPU meters of the servers between the first and the last.
    pub(super) meters: Vec<Meter>,
    /// Keeps the servers running.
    _servers: Box<dyn Send + Sync>,
}

impl Line {
    pub(super) fn new(
        publisher: impl Publisher + 'static,
        subscriber: impl Subscriber + 'static,
        meters: Vec<Meter>,
        servers: impl Send + Sync + 'static,
    ) -> Self {
        Self {
            publisher: Arc::new(Mutex::new(publisher)),
            subscriber: Arc::new(Mutex::new(subscriber)),
            meters,
            _servers: Box::new(servers),
        }
    }

    /// Links between servers.
    pub(super) fn hops(&self) -> usize {
        self.meters.len() + 1
    }

    /// CPU time that the servers in the middle have taken, together.
    pub(super) fn cpu(&self) -> anyhow::Result<Duration> {
        self.meters.iter().map(Meter::read).sum()
    }
}

/// A source of CPU time for one server.
#[derive(Clone, Debug)]
pub(super) enum Meter {
    /// A process.
    Process(u32),
    /// Some threads of a process, by their directories below `/proc`.
    Threads(Vec<PathBuf>),
}

impl Meter {
    /// Returns the total CPU time of the threads that still run.
    fn read(&self) -> anyhow::Result<Duration> {
        match self {
            Self::Process(pid) => {
                let tasks = fs::read_dir(format!("/proc/{pid}/task")).context("a server ended")?;
                tasks.map(|task| on_cpu(&task?.path())).sum()
            }
            Self::Threads(tasks) => tasks.iter().map(|task| on_cpu(task)).sum(),
        }
    }
}

/// The first number of `schedstat`: nanoseconds on a processor.
fn on_cpu(task: &Path) -> anyhow::Result<Duration> {
    let text = fs::read_to_string(task.join("schedstat"));
    let text = text.context("cannot read the thread's CPU time")?;
    let first = text.split(' ').next().unwrap_or_default();
    Ok(Duration::from_nanos(first.parse()?))
}
