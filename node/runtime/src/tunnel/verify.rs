//! Verifies replicas that are known only from a directory record, before clients are sent to them.

use futures::{StreamExt, stream::poll_fn};
use tokio::time::{Duration, timeout};

use super::{Target, Tunnels, Unreached};
use crate::runtime::{Core, EndpointCandidate};

/// Timeout for a replica to accept the test connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum concurrent attempts. Overflow: the others wait.
const ATTEMPTS_MAX: usize = 16;

/// Verifies each replica that the node discovers, until dropped.
pub async fn verify(tunnels: Tunnels) {
    let Ok(Some(mut sought)) = tunnels.handle().ask(Core::take_endpoint_candidates).await else {
        return;
    };
    let sought = poll_fn(move |cx| sought.poll_recv(cx));
    let attempt = |sought| attempt(sought, &tunnels);
    sought.for_each_concurrent(ATTEMPTS_MAX, attempt).await;
}

async fn attempt(candidate: EndpointCandidate, tunnels: &Tunnels) {
    let (replica, service) = (candidate.replica(), candidate.service.overlay);
    let reach = async {
        let mut target = Target::first_of(service);
        match tunnels.reach(&replica, target, None).await.map(drop) {
            Err(Unreached::NoPort) => target.is_udp = true,
            other => return other,
        }
        tunnels.reach(&replica, target, None).await.map(drop)
    };
    if timeout(CONNECT_TIMEOUT, reach).await == Ok(Ok(())) {
        let report = move |core: &mut Core| core.on_endpoint_reached(service, candidate.endpoint);
        tunnels.handle().order(report);
    }
}
