//! Verifies replicas that are known only from a directory record, before clients are sent to them.

use futures::{StreamExt, stream::poll_fn};
use tokio::time::{Duration, timeout};

use super::Tunnels;
use crate::runtime::{Core, EndpointCandidate};

/// Timeout for a replica to accept the test connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum concurrent attempts. Overflow: the others wait.
const ATTEMPTS_MAX: usize = 16;

/// Verifies each replica that the node discovers, until dropped.
pub(crate) async fn verify(tunnels: Tunnels) {
    let Ok(Some(mut sought)) = tunnels.handle().ask(Core::take_endpoint_candidates).await else {
        return;
    };
    let sought = poll_fn(move |cx| sought.poll_recv(cx));
    let attempt = |sought| attempt(sought, &tunnels);
    sought.for_each_concurrent(ATTEMPTS_MAX, attempt).await;
}

async fn attempt(EndpointCandidate { service, endpoint }: EndpointCandidate, tunnels: &Tunnels) {
    let service = service.overlay;
    let reached = timeout(CONNECT_TIMEOUT, tunnels.reach(&endpoint.contact, service)).await;
    if matches!(reached, Ok(Ok(_))) {
        let report = move |core: &mut Core| core.on_endpoint_reached(service, endpoint);
        tunnels.handle().order(report);
    }
}
