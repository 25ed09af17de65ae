//! The replica's end of a tunnel.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use futures::StreamExt;
use opus_core::{NodeId, OverlayId};
use rustix::process::{Resource, getrlimit};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{AcquireError, Semaphore},
    task::AbortHandle,
    time::timeout,
};
use tokio_util::compat::FuturesAsyncReadCompatExt;

use super::{
    muxer,
    protocol::{ACCEPTED, CLIENTS_MAX, REFUSED},
    proxy,
};
use crate::{
    runtime::{Core, Handle},
    traffic::{Counted, Payload, SendReason},
};

/// Maximum clients of all peers. Each takes one file descriptor, and together they get at most an
/// eighth of the process's limit. Overflow: further clients wait.
const SERVED_MAX: u64 = 1_024;
/// Timeout for a client to get a permit. Its gateway has tried another replica by then.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for reading the service id, and for connecting to the program.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// The tunnel from one peer.
struct InboundTunnel {
    task: AbortHandle,
    quota: TunnelQuota,
}

/// The quota of one peer. It also covers clients from the peer's previous tunnels.
#[derive(Clone)]
struct TunnelQuota {
    /// Permits for served clients: half of the total. Overflow: further clients wait.
    served: Arc<Semaphore>,
    /// Permits for served and waiting clients together. Overflow: refused.
    admitted: Arc<Semaphore>,
    capacity: usize,
}

impl TunnelQuota {
    fn of(all: usize) -> Self {
        let capacity = all.min(CLIENTS_MAX);
        Self {
            served: Arc::new(Semaphore::new(capacity.div_ceil(2))),
            admitted: Arc::new(Semaphore::new(capacity)),
            capacity,
        }
    }

    fn is_free(&self) -> bool {
        self.admitted.available_permits() == self.capacity
    }
}

impl Drop for InboundTunnel {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Serves the tunnels of peers until dropped.
pub(crate) async fn serve(handle: Handle) {
    let Ok(Some(mut inbound)) = handle.ask(Core::tunnels).await else {
        return;
    };
    let all = descriptor_permits(8, SERVED_MAX);
    let capacity = all.available_permits();
    let mut inbound_tunnels: BTreeMap<NodeId, InboundTunnel> = BTreeMap::new();
    while let Some((peer, socket)) = inbound.next().await {
        let known = inbound_tunnels
            .get(&peer)
            .map(|tunnel| tunnel.quota.clone());
        let quota = known.unwrap_or_else(|| TunnelQuota::of(capacity));
        let (handle, all, own) = (handle.clone(), Arc::clone(&all), quota.clone());
        let admission = handle.traffic().admission();
        let client = move |stream: yamux::Stream| {
            if capacity - all.available_permits() >= admission.borrow().clients_max {
                // It is dropped, and its gateway tries another replica.
                return;
            }
            let Ok(admitted) = Arc::clone(&own.admitted).try_acquire_owned() else {
                // Dropping the stream resets it.
                return;
            };
            let (handle, all) = (handle.clone(), Arc::clone(&all));
            let served = Arc::clone(&own.served);
            crate::task::spawn(async move {
                let permits = async {
                    Ok::<_, AcquireError>((served.acquire().await?, all.acquire().await?))
                };
                if let Ok(Ok(_permits)) = timeout(QUEUE_TIMEOUT, permits).await
                    && let Err(error) = serve_one(stream, peer, &handle).await
                {
                    tracing::debug!(?peer, %error, "failed to serve a tunnel client");
                }
                drop(admitted);
            });
        };
        let task = crate::task::spawn(muxer::accept(socket, client)).abort_handle();
        inbound_tunnels.retain(|_, tunnel| !tunnel.task.is_finished() || !tunnel.quota.is_free());
        // A peer has one tunnel, so a new one replaces its broken predecessor.
        inbound_tunnels.insert(peer, InboundTunnel { task, quota });
    }
}

async fn serve_one(stream: yamux::Stream, peer: NodeId, handle: &Handle) -> io::Result<()> {
    let mut client = stream.compat();
    let service = OverlayId(timeout(HANDSHAKE_TIMEOUT, client.read_u64()).await??);
    match timeout(HANDSHAKE_TIMEOUT, reach(service, handle)).await? {
        Ok(program) => {
            client.write_all(&[ACCEPTED]).await?;
            let payload = Payload::own(service, SendReason::Attached, Some(peer));
            let client = Counted::new(client.into_inner(), handle.traffic(), Some(payload));
            proxy(client.compat(), program).await
        }
        Err(error) => {
            client.write_all(&[REFUSED]).await?;
            client.shutdown().await?;
            Err(error)
        }
    }
}

/// Connects to the local replica of a service. Errors: there is none, or it does not respond.
pub(super) async fn reach(service: OverlayId, handle: &Handle) -> io::Result<TcpStream> {
    let addresses = handle.ask(move |core| core.replica_addresses(service));
    let mut failed = io::Error::from(io::ErrorKind::NotFound);
    for address in addresses.await.map_err(io::Error::other)? {
        match TcpStream::connect(address).await {
            Ok(program) => {
                program.set_nodelay(true)?;
                return Ok(program);
            }
            Err(error) => failed = error,
        }
    }
    Err(failed)
}

/// Creates one permit for every `files` file descriptors that the process may open, up to `max`.
pub(crate) fn descriptor_permits(files: u64, max: u64) -> Arc<Semaphore> {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let permits = (limit / files).clamp(1, max);
    Arc::new(Semaphore::new(usize::try_from(permits).unwrap_or(1)))
}
