//! Starts the process of a hosted application on demand, and stops it when [`Standby`] decides.
//!
//! The node keeps the listener, so clients wait in its backlog while no process runs. Processes
//! without a lease share a bounded number of places, and yield them to applications that wait.

use std::{io, net::TcpListener};

use opus_apps::ContentKind;
use opus_fetch::{Standby, StandbyFacts, StandbyStop};
use tokio::{net::TcpStream, sync::watch, time::sleep};

use super::{MEMORY_PER_SLOT, desired::Grant, tenant::Tenant};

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
    let places = Standby::places(
        config.market.slots,
        config.limits.memory_bytes / MEMORY_PER_SLOT,
    );
    tenant
        .runner
        .0
        .unleased
        .send_if_modified(|apps| (apps.len() as u64) < places && apps.insert(tenant.app.overlay))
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
    let mut standby = Standby::new(tenant.runner.now());
    while tenant.kind() == kind {
        let now = tenant.runner.now();
        if grants.borrow().as_ref().is_some_and(|it| it.slots > 0) {
            free_place(tenant);
            standby.on_leased(now);
        } else if let Some(work) = &*tenant.work.borrow() {
            let facts = StandbyFacts {
                requests: work.totals.requests,
                is_busy: work.totals.clients > 0,
                is_place_wanted: tenant.runner.0.unleased.receiver_count() > 0,
            };
            match standby.poll(now, facts, || take_place(tenant)) {
                Some(StandbyStop::LeaseEnded) => return "its lease has ended",
                Some(StandbyStop::Idle) => return "it has no requests",
                Some(StandbyStop::Displaced) => return "another application needs its memory",
                None => {}
            }
        }
        sleep(Standby::INTERVAL).await;
    }
    "the new release is of another kind"
}
