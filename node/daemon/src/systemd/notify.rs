//! Notifications to systemd: readiness, the verdict, the watchdog, and the drain.

use std::time::Duration;

use futures::FutureExt;
use opus_api::service::NodeService;
use opus_ipc::message::{Status, Verdict};
use opus_runtime::Handle;
use tokio::{
    task::{JoinSet, spawn_blocking},
    time::{MissedTickBehavior, interval, timeout},
};

use crate::sys::service;

/// Time between two checks of the verdict.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);

/// Pings in each watchdog period, so that two may be late.
const FEEDS_PER_PERIOD: u32 = 3;

/// Time for closing the files after a drain.
const EXIT_TIME: Duration = Duration::from_secs(15);

/// Longest wait for a service manager that does not read its socket.
const SEND_LIMIT: Duration = Duration::from_secs(1);

/// Notifies the service manager until it is dropped. Does nothing without `NOTIFY_SOCKET`.
#[derive(Debug)]
pub struct Notifier {
    tasks: JoinSet<()>,
    status: Option<tokio::task::AbortHandle>,
}

impl Notifier {
    /// Reports readiness, and from then on the verdict. Call it once the socket answers.
    pub fn start(service: NodeService, handle: Handle) -> Self {
        let mut tasks = JoinSet::new();
        let is_enabled = std::env::var_os("NOTIFY_SOCKET").is_some();
        let status = is_enabled.then(|| tasks.spawn(report_status(service).boxed()));
        if let Some(period) = service::watchdog_period().filter(|_| is_enabled) {
            tasks.spawn(feed_watchdog(handle, period).boxed());
        }
        Self { tasks, status }
    }

    /// Reports that the node drains for at most `limit`.
    pub fn stopping(&mut self, limit: Duration) {
        let Some(status) = self.status.take() else {
            return;
        };
        status.abort();
        let usec = limit
            .saturating_add(EXIT_TIME)
            .as_micros()
            .min(u32::MAX.into());
        let message = format!("STOPPING=1\nSTATUS=draining\nEXTEND_TIMEOUT_USEC={usec}");
        self.tasks.spawn(
            async move {
                drop(timeout(SEND_LIMIT, send(message)).await);
            }
            .boxed(),
        );
    }
}

async fn report_status(service: NodeService) {
    let mut checks = interval(STATUS_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut reported: Option<String> = None;
    loop {
        checks.tick().await;
        let Ok(status) = service.status().await else {
            return;
        };
        let line = summary(&status);
        match reported.replace(line.clone()) {
            None => {
                send(format!("READY=1\nSTATUS={line}")).await;
            }
            Some(before) if before == line => {}
            Some(_) => send(format!("STATUS={line}")).await,
        }
    }
}

/// Each ping passes through the node's loop, so systemd restarts a node whose loop hangs.
async fn feed_watchdog(handle: Handle, period: Duration) {
    let mut feeds = interval((period / FEEDS_PER_PERIOD).max(Duration::from_millis(10)));
    feeds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        feeds.tick().await;
        if handle.ask(|_| ()).await.is_err() {
            return;
        }
        send("WATCHDOG=1".to_owned()).await;
    }
}

/// Sends on another thread: the call blocks while the manager's queue is full.
async fn send(message: String) {
    if let Ok(Err(error)) = spawn_blocking(move || service::notify(&message)).await {
        tracing::debug!(%error, "failed to notify the service manager");
    }
}

/// One line for `systemctl status`.
fn summary(status: &Status) -> String {
    let peers = match status.peers {
        1 => "1 peer".to_owned(),
        peers => format!("{peers} peers"),
    };
    let line = if status.verdict == Verdict::Ok {
        format!("ok: {peers}")
    } else {
        format!("degraded: {}", status.cause.as_deref().unwrap_or(&peers))
    };
    // A line end would begin another assignment of the protocol.
    line.replace(char::is_control, " ")
}
