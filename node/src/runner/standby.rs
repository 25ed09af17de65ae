//! Decides when the process of a hosted application starts and stops.
//!
//! The node keeps the listener, so clients wait in its backlog while no process runs. Processes
//! without a lease share a bounded number of places, and yield them to applications that wait.

use std::{io, net::TcpListener, time::Duration};

use opus_apps::ContentKind;
use tokio::{net::TcpStream, sync::watch, time::sleep};

use super::{MEMORY_PER_SLOT, desired::Grant, replica::DRAIN_MAX, tenant::Tenant};

/// Time without requests after which a process without a lease stops.
const IDLE_MAX: Duration = Duration::from_secs(15);
/// Interval between two decisions, which is that of the process's reports.
const INTERVAL: Duration = Duration::from_millis(250);
/// Two places let one component call another, even at a node without slots.
const PLACES_MIN: u64 = 2;

/// Waits for a prepared release and, without leased `slots`, for a client and a place.
pub(super) async fn until_needed(
    tenant: &Tenant,
    slots: u32,
    port: &TcpListener,
) -> io::Result<()> {
    let mut states = tenant.state.subscribe();
    drop(states.wait_for(|it| it.release.is_some()).await);
    if slots > 0 {
        return Ok(());
    }
    port.set_nonblocking(true)?;
    // Unlike tokio's listener, a stream can wait without accepting.
    let backlog = socket2::Socket::from(port.try_clone()?);
    TcpStream::from_std(backlog.into())?.readable().await?;
    let mut waiting = tenant.runner.0.unleased.subscribe();
    while !take_place(tenant) {
        waiting.changed().await.map_err(io::Error::other)?;
    }
    Ok(())
}

/// Returns whether a place was free.
fn take_place(tenant: &Tenant) -> bool {
    let config = tenant.runner.0.settings.current();
    let places = u64::from(config.market.slots).min(config.limits.memory_bytes / MEMORY_PER_SLOT);
    tenant.runner.0.unleased.send_if_modified(|apps| {
        (apps.len() as u64) < places.max(PLACES_MIN) && apps.insert(tenant.app.overlay)
    })
}

/// Frees the application's place, if it has one.
pub(super) fn free_place(tenant: &Tenant) {
    let unleased = &tenant.runner.0.unleased;
    unleased.send_if_modified(|apps| apps.remove(&tenant.app.overlay));
}

/// Waits until the running process, which serves `kind`, should stop. Returns the cause.
pub(super) async fn until_needless(
    tenant: &Tenant,
    kind: Option<ContentKind>,
    grants: watch::Receiver<Option<Grant>>,
) -> &'static str {
    let mut requests = 0;
    let mut used_at = tenant.runner.now();
    let mut leased_at = None;
    while tenant.kind() == kind {
        let now = tenant.runner.now();
        if grants.borrow().as_ref().is_some_and(|it| it.slots > 0) {
            free_place(tenant);
            leased_at = Some(now);
        } else if let Some(work) = &*tenant.work.borrow() {
            let is_busy = work.totals.clients > 0;
            if std::mem::replace(&mut requests, work.totals.requests) != requests || is_busy {
                used_at = now;
            }
            // A long download continues in a free place.
            leased_at.take_if(|at| now - *at > DRAIN_MAX && take_place(tenant));
            // Its persistent connections close, so their clients move to the leased replicas.
            if leased_at.is_some_and(|at| !is_busy || now - at > DRAIN_MAX) {
                return "its lease has ended";
            }
            if now - used_at > IDLE_MAX {
                return "it has no requests";
            }
            let has_had_turn = requests > 0 || now - used_at > INTERVAL * 2;
            if has_had_turn && !is_busy && tenant.runner.0.unleased.receiver_count() > 0 {
                return "another application needs its memory";
            }
        }
        sleep(INTERVAL).await;
    }
    "the new release is of another kind"
}
