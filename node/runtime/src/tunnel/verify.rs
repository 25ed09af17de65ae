//! Verifies replicas that are known only from a directory record, before clients are sent to them.

use futures::{StreamExt, stream::poll_fn};
use tokio::time::{Duration, timeout};

use super::{Target, Tunnels, Unreached};
use crate::runtime::{Core, EndpointCandidate};

/// Timeout for the reply of a replica's node.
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
    // Only a node with a ready replica denies a port or a client, and its server notices nothing.
    let target = Target {
        service,
        port: Some(u16::MAX),
        is_udp: true,
    };
    let reach = async { tunnels.reach(&replica, target, None).await.map(drop) };
    if let Ok(Ok(()) | Err(Unreached::NoPort | Unreached::Denied)) =
        timeout(CONNECT_TIMEOUT, reach).await
    {
        let report = move |core: &mut Core| core.on_endpoint_reached(service, candidate.endpoint);
        tunnels.handle().order(report);
    }
}
