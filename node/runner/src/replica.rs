//! Keeps a hosted application, or a program that listens on `$PORT`, attached as a replica.

use std::time::Duration;

use opus_runtime::components::NodeReplica;
use opus_site::routes::ReplicaReport;
use tokio::{sync::watch, time::sleep};

use super::{
    desired::Grant,
    tenant::{Tenant, WorkSample},
};

/// Interval between two reports, and between two attempts to attach.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a replica that leaves still accepts clients: the TTL of its DNS records.
const DRAIN_MIN: Duration = Duration::from_secs(3);
/// Maximum time for which requests in progress delay SIGTERM.
pub(super) const DRAIN_MAX: Duration = opus_fetch::Standby::DRAIN_MAX;
/// Processor time of a slot, cores.
const SLOT_CORES: f32 = 0.1;

/// Follows `grants` until they end. Each change reaches the process through `applied` only after
/// the replica has stopped taking the clients that it would harm.
pub(super) async fn keep_attached(
    tenant: &Tenant,
    mut grants: watch::Receiver<Option<Grant>>,
    applied: watch::Sender<Option<Grant>>,
) {
    let (runner, overlay) = (&tenant.runner, tenant.app.overlay);
    let mut states = tenant.state.subscribe();
    let mut attached = None;
    let mut refusal = String::new();
    let mut granted_at = runner.now();
    let mut sample = None;
    loop {
        let current = grants.borrow_and_update().clone();
        let is_leaving = current.is_none();
        let Some(grant) = current.or_else(|| applied.borrow().clone()) else {
            return;
        };
        let state = states.borrow_and_update().clone();
        let permit = grant.held().and_then(|held| held.permit.clone());
        let wanted = state.address.map(|at| (at.port(), permit));
        if attached.as_ref().map(|(terms, _)| terms) != wanted.as_ref() {
            // It stays until its successor is attached, so that a root remains one.
            let _previous = attached.take();
            if let Some((port, permit)) = wanted.filter(|_| !is_leaving) {
                let handle = runner.0.handle.clone();
                match NodeReplica::attach(handle, &tenant.app.app, port, permit.clone()).await {
                    Ok(replica) => attached = Some(((port, permit), replica)),
                    Err(error) if error.to_string() == refusal => {}
                    Err(error) => {
                        refusal = error.to_string();
                        tenant.report(&format!("cannot attach as a replica: {refusal}; retrying"));
                    }
                }
            }
        }
        let latest = tenant.work.borrow().clone();
        if let Some(((_, replica), address)) = attached.as_ref().zip(state.address) {
            // The store may have deleted a release that it has forgotten.
            let has_release = runner.0.handle.hosting().serving(overlay).is_some();
            let can_serve = grant.held().is_none()
                || has_release && address.ip().is_loopback() == grant.loopback;
            let is_ready = can_serve && !is_leaving && !state.is_paused;
            let both = sample.as_ref().zip(latest.as_ref());
            let work = both.and_then(|(old, new)| work_between(old, new, grant.slots));
            if !replica.update(address, is_ready, work).await {
                attached = None;
            }
        }
        sample = latest;
        if is_leaving {
            let is_busy = sample.as_ref().is_some_and(|it| it.totals.clients > 0);
            let is_over = runner.now() - granted_at > if is_busy { DRAIN_MAX } else { DRAIN_MIN };
            let is_banned = runner.0.settings.current().apps.banned.contains(&overlay);
            // Retirement ends the attachment. The notice of a lease has drained other programs.
            let is_drained = attached.is_none() || grant.held().is_none();
            if is_over || is_banned || is_drained || *runner.0.stop.borrow() {
                return drop(applied.send_replace(None));
            }
        } else {
            granted_at = runner.now();
            // The store forgets the release of an application that leaves, however briefly.
            if state.release.is_some() && runner.0.handle.hosting().serving(overlay).is_none() {
                tenant.recheck.notify_waiters();
            }
            applied.send_if_modified(|old| old.replace(grant.clone()) != Some(grant));
        }
        tokio::select! {
            () = sleep(INTERVAL) => {}
            Ok(()) = grants.changed() => {}
            Ok(()) = states.changed() => {}
        }
    }
}

/// The work of a process in `slots` between two of its samples.
fn work_between(old: &WorkSample, new: &WorkSample, slots: u32) -> Option<ReplicaReport> {
    let period = Some(new.at - old.at).filter(|period| *period >= INTERVAL / 2)?;
    let served = new.totals.requests.checked_sub(old.totals.requests)?;
    let errors = new.totals.errors.saturating_sub(old.totals.errors);
    let capacity = period.mul_f32(SLOT_CORES) * slots.max(1);
    let cpu = old.cpu.and_then(|old| new.cpu?.checked_sub(old));
    Some(ReplicaReport {
        period,
        served,
        in_time: served.saturating_sub(errors),
        load: cpu.map(|cpu| cpu.div_duration_f32(capacity).min(1.0)),
        at: new.at,
    })
}
