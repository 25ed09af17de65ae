//! Counts the clients of a node against `limits.clients`, and logs when a limit is reached.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use opus_keys::sys;
use opus_places::Admission;
use opus_tunnel::Budget;
use tokio::{
    net::{TcpListener, TcpStream},
    time::{Instant, sleep},
};

use super::socket;
use crate::runtime::{Handle, Level};

/// Minimum time between two log lines about one limit.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Pause after a failed `accept`.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);
/// Time after reaching the limit in which idle connections close.
const CROWDED_TIME: Duration = Duration::from_secs(2);
/// File descriptors of one client: its own socket and, for a local replica, the program's.
const FILES_PER_CLIENT: u64 = 2;
/// File descriptors left to the rest of the node, or half of all if that is less.
const FILES_RESERVED: u64 = 1_024;
/// Highest limit on open files that the process requests: Linux's default for `fs.nr_open`.
const FILES_MAX: u64 = 1 << 20;

/// The clients of gateways, of `tunnel.open`, and of the tunnels from other nodes.
#[derive(Debug)]
pub struct Clients {
    pub admission: Admission,
    /// `limits.clients`. Overflow: local clients wait, and remote ones go to another replica.
    limit: AtomicUsize,
    /// `limits.idle_s`.
    idle_s: AtomicU64,
    warning: LimitWarning,
    accept_warning: LimitWarning,
    pub(super) budget: Budget,
}

/// Logs that a limit is reached, at most once a minute.
#[derive(Debug, Default)]
pub struct LimitWarning(Mutex<Option<Instant>>);

impl Default for Clients {
    /// No limit but the process's, as for a node embedded in another program.
    fn default() -> Self {
        Self {
            admission: Admission::default(),
            limit: usize::MAX.into(),
            idle_s: 0.into(),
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

    /// The lowest of all limits. Logs it if it is reached.
    pub fn limit(&self, handle: &Handle) -> usize {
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
        let (limit, remedy) = limits
            .into_iter()
            .min_by_key(|(limit, _)| *limit)
            .unwrap_or_default();

        let count = self.admission.places().count();
        if count >= limit {
            self.warning.log(handle, || {
                format!("{count} clients have reached the limit, so new ones must wait; {remedy}")
            });
        }

        limit
    }

    /// Whether a client has just found no free place, so that idle ones should leave.
    pub fn is_crowded(&self) -> bool {
        self.admission.was_full_within(CROWDED_TIME)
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
            self.warn_of_accept(handle, listener.local_addr()?, &error);
            sleep(ACCEPT_PAUSE).await;
        }
    }

    pub fn warn_of_accept(&self, handle: &Handle, at: SocketAddr, error: &io::Error) {
        self.accept_warning.log(handle, || {
            format!("failed to accept clients at {at}: {error}; check the limit on files")
        });
    }
}

impl LimitWarning {
    pub fn log(&self, handle: &Handle, message: impl FnOnce() -> String) {
        if self.is_due() {
            handle.event_log().record(Level::Warn, "limits", message());
        }
    }

    pub(super) fn is_due(&self) -> bool {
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
