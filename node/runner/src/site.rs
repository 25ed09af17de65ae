//! Serves a site at its replica's port. It is only data, so it needs no process.

use std::{io, net::TcpListener, pin::pin, time::Duration};

use opus_apps::ContentKind;
use opus_runtime::hosting::{Held, SiteHost};
use tokio::{sync::watch, time::sleep};

use super::{
    desired::Grant,
    tenant::{Tenant, WorkSample},
};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The processor time that a request counts in the market. The node cannot measure it for one site.
const REQUEST_CPU_US: u64 = 50;

/// Serves until the grant ends, the port must move, or a component is ready to take over.
pub(super) async fn serve(
    tenant: &Tenant,
    mut held: Held,
    grants: &mut watch::Receiver<Option<Grant>>,
    port: &TcpListener,
    is_loopback: bool,
) -> io::Result<()> {
    let address = port.local_addr()?;
    port.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(port.try_clone()?)?;
    let mut host = SiteHost::new(
        tenant.runner.0.handle.clone(),
        tenant.app.overlay,
        held.clone(),
    )?;
    let mut listening = pin!(host.listen(listener));
    tenant.set_address(Some(address));

    let mut states = tenant.state.subscribe();
    loop {
        let grant = grants.borrow_and_update().clone();
        let grant = grant.filter(|grant| grant.loopback == is_loopback);
        match grant.as_ref().and_then(Grant::held) {
            Some(next) if next.kind == ContentKind::Site => held.clone_from(next),
            // The site stays while its successor is compiled, and if that fails.
            Some(_) if tenant.kind() != Some(ContentKind::Wasm) => {}
            Some(_) | None => break,
        }

        let totals = host.update(&held);
        let cpu = Duration::from_micros(totals.requests.saturating_mul(REQUEST_CPU_US));
        tenant.work.send_replace(Some(WorkSample {
            at: tenant.runner.now(),
            totals,
            cpu: Some(cpu),
        }));
        tokio::select! {
            never = &mut listening => match never {},
            () = sleep(REPORT_INTERVAL) => {}
            Ok(()) = grants.changed() => {}
            Ok(()) = states.changed() => {}
        }
    }

    host.stop().await;
    tenant.work.send_replace(None);
    Ok(())
}
