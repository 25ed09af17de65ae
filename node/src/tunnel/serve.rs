//! The end where the program is.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use futures::StreamExt;
use opus_core::{NodeId, OverlayId};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{AcquireError, Semaphore},
    task::AbortHandle,
    time::timeout,
};
use tokio_util::compat::FuturesAsyncReadCompatExt;

use super::{ACCEPTED, CLIENTS_MAX, REFUSED, muxer, pass_on, places_of_files};
use crate::{
    runtime::{Core, Handle},
    traffic::{Counted, Payload, Why},
};

/// Clients of all peers together, as far as the system lets the node have files: each takes one,
/// and an eighth of all are for them. Overflow: the next ones wait.
const SERVED_MAX: u64 = 1_024;
/// A client waits for a place for so long. Who brings it has tried another replica by then.
const WAITS: Duration = Duration::from_secs(5);
/// A client says within this time where it wants to go, and a program takes it within this time.
const PATIENCE: Duration = Duration::from_secs(2);

/// What a peer has here.
struct Way {
    task: AbortHandle,
    shares: Shares,
}

/// What one peer's clients may take up, also those who came before its last way broke.
#[derive(Clone)]
struct Shares {
    /// Half of all places. Overflow: the next ones wait.
    served: Arc<Semaphore>,
    /// As many again may wait. Overflow: refused.
    here: Arc<Semaphore>,
    most: usize,
}

impl Shares {
    fn of(all: usize) -> Self {
        let most = all.min(CLIENTS_MAX);
        Self {
            served: Arc::new(Semaphore::new(most.div_ceil(2))),
            here: Arc::new(Semaphore::new(most)),
            most,
        }
    }

    fn is_free(&self) -> bool {
        self.here.available_permits() == self.most
    }
}

impl Drop for Way {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Takes the clients that peers bring, until it is dropped.
pub(crate) async fn serve(handle: Handle) {
    let Ok(Some(mut inbound)) = handle.ask(Core::tunnels).await else {
        return;
    };
    let all = places_of_files(8, SERVED_MAX);
    let most = all.available_permits();
    let mut ways: BTreeMap<NodeId, Way> = BTreeMap::new();
    while let Some((peer, socket)) = inbound.next().await {
        let known = ways.get(&peer).map(|way| way.shares.clone());
        let shares = known.unwrap_or_else(|| Shares::of(most));
        let (handle, all, own) = (handle.clone(), Arc::clone(&all), shares.clone());
        let admission = handle.traffic().admission();
        let client = move |stream: yamux::Stream| {
            if most - all.available_permits() >= admission.borrow().clients_max {
                // It is dropped, and its gateway tries another replica.
                return;
            }
            let Ok(here) = Arc::clone(&own.here).try_acquire_owned() else {
                // It is dropped, and its end is told.
                return;
            };
            let (handle, all) = (handle.clone(), Arc::clone(&all));
            let served = Arc::clone(&own.served);
            tokio::spawn(async move {
                let place = async {
                    Ok::<_, AcquireError>((served.acquire().await?, all.acquire().await?))
                };
                if let Ok(Ok(_place)) = timeout(WAITS, place).await
                    && let Err(error) = serve_one(stream, peer, &handle).await
                {
                    tracing::debug!(?peer, %error, "a client of a peer was not served");
                }
                drop(here);
            });
        };
        let task = tokio::spawn(muxer::accept(socket, client)).abort_handle();
        ways.retain(|_, way| !way.task.is_finished() || !way.shares.is_free());
        // Each peer has one: a new one means that the last has broken.
        ways.insert(peer, Way { task, shares });
    }
}

async fn serve_one(stream: yamux::Stream, peer: NodeId, handle: &Handle) -> io::Result<()> {
    let mut client = stream.compat();
    let service = OverlayId(timeout(PATIENCE, client.read_u64()).await??);
    match timeout(PATIENCE, reach(service, handle)).await? {
        Ok(program) => {
            client.write_all(&[ACCEPTED]).await?;
            let payload = Payload::own(service, Why::Attached, Some(peer));
            let client = Counted::new(client.into_inner(), handle.traffic(), Some(payload));
            pass_on(client.compat(), program).await
        }
        Err(error) => {
            client.write_all(&[REFUSED]).await?;
            client.shutdown().await?;
            Err(error)
        }
    }
}

/// Connects to the replica of a service at this node. Errors: there is none, or it does not answer.
pub(super) async fn reach(service: OverlayId, handle: &Handle) -> io::Result<TcpStream> {
    let places = handle.ask(move |core| core.places_of_replica(service));
    let mut failed = io::Error::from(io::ErrorKind::NotFound);
    for place in places.await.map_err(io::Error::other)? {
        match TcpStream::connect(place).await {
            Ok(program) => {
                program.set_nodelay(true)?;
                return Ok(program);
            }
            Err(error) => failed = error,
        }
    }
    Err(failed)
}
