//! Counts the clients of a node against `limits.clients`, and logs when a limit is reached.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use opus_keys::sys;
use opus_places::{Claimant, HeldPlace, Places};
use opus_transport::task::lock;
use opus_tunnel::Budget;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Notify,
    time::{Instant, sleep, timeout},
};

use super::socket;
use crate::runtime::{Handle, Level};

/// Minimum time between two log lines about one limit.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which a waiting client checks whether a limit has been raised.
const RECHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Time after reaching the limit in which idle connections close.
const CROWDED_TIME: Duration = Duration::from_secs(2);
/// Visitors that wait for a place. Overflow: those of the greediest address are reset.
const WAITING_MAX: usize = 256;
/// File descriptors of one client: its own socket and, for a local replica, the program's.
const FILES_PER_CLIENT: u64 = 2;
/// File descriptors left to the rest of the node, or half of all if that is less.
const FILES_RESERVED: u64 = 1_024;
/// Highest limit on open files that the process requests: Linux's default for `fs.nr_open`.
const FILES_MAX: u64 = 1 << 20;

/// The clients of gateways, of `tunnel.open`, and of the tunnels from other nodes.
#[derive(Debug)]
pub struct Clients {
    places: Places,
    /// Visitors that have connected, and wait for a place.
    waiting: Places,
    /// When a client last found no free place.
    full_at: Mutex<Option<Instant>>,
    /// `limits.clients`. Overflow: local clients wait, and remote ones go to another replica.
    limit: AtomicUsize,
    /// `limits.idle_s`.
    idle_s: AtomicU64,
    left: Notify,
    warning: LimitWarning,
    accept_warning: LimitWarning,
    pub(super) budget: Budget,
}

/// The place of one client. It becomes free when dropped.
#[derive(Debug)]
pub struct ClientPermit {
    place: HeldPlace,
    /// Dropped after the place, so that the woken client finds it free.
    _wake: WakeOnDrop,
}

#[derive(Debug)]
struct WakeOnDrop(Arc<Clients>);

/// Logs that a limit is reached, at most once a minute.
#[derive(Debug, Default)]
pub struct LimitWarning(Mutex<Option<Instant>>);

impl Default for Clients {
    /// No limit but the process's, as for a node embedded in another program.
    fn default() -> Self {
        Self {
            places: Places::default(),
            waiting: Places::default(),
            full_at: Mutex::default(),
            limit: usize::MAX.into(),
            idle_s: 0.into(),
            left: Notify::new(),
            warning: LimitWarning::default(),
            accept_warning: LimitWarning::default(),
            budget: Budget::default(),
        }
    }
}

impl Clients {
    /// Applies `limits.clients` and `limits.idle_s`. Clients above a lowered limit stay.
    pub fn configure(&self, limit: usize, idle_timeout: Option<Duration>) {
        self.limit.store(limit, Relaxed);
        let idle_s = idle_timeout.map_or(0, |timeout| timeout.as_secs());
        self.idle_s.store(idle_s, Relaxed);
    }

    /// Admits a client, or logs the limit that prevents it.
    pub(super) fn try_admit(
        self: &Arc<Self>,
        handle: &Handle,
        claimant: Claimant,
    ) -> Option<ClientPermit> {
        let admission = *handle.traffic().admission().borrow();
        self.budget.set_limit(admission.window_growth);
        let limits = [
            (self.limit.load(Relaxed), "raise limits.clients"),
            (admission.clients_max, "raise limits.memory"),
            (
                clients_for(sys::file_limit()),
                "raise the hard limit on open files (ulimit -Hn, or LimitNOFILE)",
            ),
        ];
        let (limit, remedy) = limits.into_iter().min_by_key(|(limit, _)| *limit)?;

        let count = self.places.count();
        if count >= limit {
            *lock(&self.full_at) = Some(Instant::now());
            self.warning.log(handle, || {
                format!("{count} clients have reached the limit, so new ones must wait; {remedy}")
            });
        }

        Some(ClientPermit {
            place: self.places.take(claimant, limit)?,
            _wake: WakeOnDrop(Arc::clone(self)),
        })
    }

    /// Whether a client has just found no free place, so that idle ones should leave.
    pub fn is_crowded(&self) -> bool {
        lock(&self.full_at).is_some_and(|at| at.elapsed() < CROWDED_TIME)
    }

    /// Lets a visitor wait outside the listener's backlog, where it would hold up all others.
    pub fn join_queue(&self, claimant: Claimant) -> Option<HeldPlace> {
        self.waiting.take(claimant, WAITING_MAX)
    }

    /// Waits until a client can be admitted.
    pub(super) async fn admit(
        self: &Arc<Self>,
        handle: &Handle,
        claimant: Claimant,
    ) -> ClientPermit {
        loop {
            if let Some(permit) = self.try_admit(handle, claimant) {
                return permit;
            }
            timeout(RECHECK_INTERVAL, self.left.notified()).await.ok();
        }
    }

    /// `limits.idle_s`.
    pub fn idle_timeout(&self) -> Option<Duration> {
        let idle_s = self.idle_s.load(Relaxed);
        (idle_s > 0).then(|| Duration::from_secs(idle_s))
    }

    /// Accepts a client. Logs a lack of descriptors, and waits for its end.
    pub(super) async fn accept(
        &self,
        handle: &Handle,
        listener: &TcpListener,
    ) -> io::Result<(TcpStream, SocketAddr)> {
        loop {
            let error = match socket::accept(listener).await {
                Err(error) if error.kind() != io::ErrorKind::InvalidInput => error,
                done => return done,
            };
            let at = listener.local_addr()?;
            self.accept_warning.log(handle, || {
                format!("failed to accept clients at {at}: {error}; check the limit on files")
            });
            sleep(RECHECK_INTERVAL).await;
        }
    }
}

impl ClientPermit {
    /// Serves the client. Errors: those of `work`, or a client with fewer places has displaced it.
    pub fn during<T>(
        &self,
        work: impl Future<Output = io::Result<T>>,
    ) -> impl Future<Output = io::Result<T>> {
        // Each layer of futures would otherwise hold its own copy of `work`.
        self.place.during(Box::pin(work))
    }
}

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.left.notify_one();
    }
}

impl LimitWarning {
    pub fn log(&self, handle: &Handle, message: impl FnOnce() -> String) {
        if self.is_due() {
            handle.event_log().record(Level::Warn, "limits", message());
        }
    }

    fn is_due(&self) -> bool {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = last.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

/// Raises the process's soft limit on open files to its hard limit.
pub fn raise_file_limit() {
    sys::raise_file_limit(FILES_MAX);
}

/// The number of clients that a limit on open files allows.
fn clients_for(files: Option<u64>) -> usize {
    let files = files.unwrap_or(u64::MAX);
    let clients = (files - FILES_RESERVED.min(files / 2)) / FILES_PER_CLIENT;
    usize::try_from(clients).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn warns_once_a_minute() {
        let warning = LimitWarning::default();
        let mut due = Vec::new();
        for second in 0..130 {
            due.extend(warning.is_due().then_some(second));
            sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(due, [0, 60, 120]);
    }
}
