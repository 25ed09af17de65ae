//! The open connections of the HTTP listener, bounded so that idle clients cannot block it.
//!
//! A full table closes an old connection instead of refusing the new one. A real client sends its
//! request at once, so it is served long before its connection becomes the oldest.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

/// Maximum open connections. Overflow: see [`Connections::spawn`].
const CONNECTIONS_MAX: usize = 64;

/// Time that an admitted client has for its request, even if the table is full.
const GRACE: Duration = Duration::from_millis(100);

/// Time between two attempts to find room in a full table.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The tasks of the open connections, oldest first. Dropping it ends them.
#[derive(Default)]
pub(super) struct Connections(Vec<Connection>);

struct Connection {
    task: JoinHandle<()>,
    opened: Instant,
    /// Whether the client may read nothing, and only receives a refusal.
    is_denied: bool,
    busy: Busy,
}

/// Marks a connection that waits for the node, not for its client.
#[derive(Clone, Default)]
pub(super) struct Busy(Arc<AtomicBool>);

impl Busy {
    /// Protects the connection while `work` runs, which must have a time limit.
    pub(super) async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        self.0.store(true, Ordering::Relaxed);
        let result = work.await;
        self.0.store(false, Ordering::Relaxed);
        result
    }
}

impl Connections {
    /// Runs the task of a new connection.
    ///
    /// A full table closes a denied connection first, then the oldest that waits for its client.
    /// If all are new or busy, this waits. A denied client never displaces an admitted one.
    pub(super) async fn spawn<F>(&mut self, is_denied: bool, task: impl FnOnce(Busy) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        while !self.make_room(is_denied) {
            if is_denied {
                return;
            }
            sleep(RETRY_INTERVAL).await;
        }
        let busy = Busy::default();
        self.0.push(Connection {
            task: opus_transport::task::spawn(task(busy.clone())),
            opened: Instant::now(),
            is_denied,
            busy,
        });
    }

    /// Returns whether another connection fits.
    fn make_room(&mut self, for_denied: bool) -> bool {
        self.0.retain(|it| !it.task.is_finished());
        if self.0.len() < CONNECTIONS_MAX {
            return true;
        }
        let is_idle = |it: &Connection| {
            !for_denied && it.opened.elapsed() >= GRACE && !it.busy.0.load(Ordering::Relaxed)
        };
        let denied = self.0.iter().position(|it| it.is_denied);
        let victim = denied.or_else(|| self.0.iter().position(is_idle));
        victim.map(|index| self.0.remove(index)).is_some()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    /// Opens a connection that never ends. It is open while the result has a second owner.
    async fn open(table: &mut Connections, is_denied: bool, is_busy: bool) -> Arc<()> {
        let token = Arc::new(());
        let held = Arc::clone(&token);
        let task = move |busy: Busy| async move {
            if is_busy {
                busy.during(pending::<()>()).await;
            }
            pending::<()>().await;
            drop(held);
        };
        table.spawn(is_denied, task).await;
        sleep(Duration::from_millis(1)).await;
        token
    }

    #[tokio::test(start_paused = true)]
    async fn full_table_closes_denied_then_oldest_idle_connection() {
        let (mut table, started) = (Connections::default(), Instant::now());
        let is_open = |token: &Arc<()>| Arc::strong_count(token) > 1;
        let busy = open(&mut table, false, true).await;
        let idle = open(&mut table, false, false).await;
        let denied = open(&mut table, true, false).await;
        for _ in 2..CONNECTIONS_MAX {
            open(&mut table, false, false).await;
        }
        assert!(!is_open(&denied) && is_open(&idle));
        assert!(!is_open(&open(&mut table, true, false).await));
        assert!(is_open(&open(&mut table, false, false).await));
        assert!(!is_open(&idle) && is_open(&busy));
        assert!(started.elapsed() >= GRACE);
        assert_eq!(table.0.len(), CONNECTIONS_MAX);
    }
}
