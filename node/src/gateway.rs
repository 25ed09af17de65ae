//! Gateways: local ports that forward to a service, for clients that use neither DNS nor
//! `route.resolve`.
//!
//! Each connection goes to a replica drawn by weight. If that replica is slow to accept, the next
//! one is tried in parallel. Remote replicas are reached through a [`tunnel`](crate::tunnel), local
//! ones directly. Bytes and half-closes are forwarded as they arrive. There are no retries after a
//! replica has accepted: its close also closes the client.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use opus_apps::AppRef;
use socket2::SockRef;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::{sleep, timeout},
};
use tokio_util::compat::FuturesAsyncReadCompatExt;

use crate::{
    config::Gate,
    runtime::{Handle, Subscription},
    traffic::{Admission, Counted, Payload, SendReason, metered_socket},
    tunnel::{Reached, Tunnels, descriptor_permits, proxy},
};

/// Maximum concurrent clients of all gateways. Each takes up to two file descriptors, and together
/// they get at most half of the process's limit. Overflow: clients wait to be accepted.
const CLIENTS_MAX: u64 = 4_096;
/// Replicas drawn for each client.
const TRIES: usize = 4;
/// Delay before the next replica is tried in parallel. Most replicas accept sooner.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
/// Timeout for reaching any replica. Connecting to a node behind NAT takes several round trips.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client waits for the spec, and for the first replica.
const FIRST_WAIT: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`, and between two checks for a spec or a replica.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Listens for clients. Errors: the address cannot be bound.
pub(crate) async fn bind(gate: &Gate) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(gate.listen).await?;
    tracing::info!("clients of {} at {}", gate.app, listener.local_addr()?);
    Ok(listener)
}

/// Creates the permits for the clients of all gateways of a node.
pub(crate) fn client_permits() -> Arc<Semaphore> {
    descriptor_permits(4, CLIENTS_MAX)
}

/// Forwards clients until dropped. Outside loopback, the port is closed while the month has no
/// budget for clients.
pub(crate) async fn run(
    listener: TcpListener,
    app: AppRef,
    tunnels: Tunnels,
    clients: Arc<Semaphore>,
) {
    let mut admission = tunnels.handle().traffic().admission();
    let Ok(address) = listener.local_addr() else {
        return;
    };
    // The kernel accepts connections and their first bytes by itself, with the listener's buffer.
    let terms_of = |it: &Admission| {
        let terms = (it.is_open, it.receive_buffer);
        if address.ip().is_loopback() {
            (true, None)
        } else {
            terms
        }
    };
    let mut first = Some(listener);
    while !clients.is_closed() {
        let terms @ (is_open, buffer) = terms_of(&admission.borrow());
        let bound = first.take();
        let serve = async {
            let Some(listener) = listen(bound, address, is_open).await else {
                return;
            };
            if let Some(bytes) = buffer {
                drop(SockRef::from(&listener).set_recv_buffer_size(bytes));
            }
            accept(&listener, &app, &tunnels, &clients).await;
        };
        tokio::select! {
            () = serve => sleep(RETRY_DELAY).await,
            _ = async { admission.wait_for(|it| terms_of(it) != terms).await.is_ok() } => {}
        }
    }
}

/// The listener that is bound already, or a new one. `None` while the gateway is closed.
async fn listen(
    bound: Option<TcpListener>,
    address: SocketAddr,
    is_open: bool,
) -> Option<TcpListener> {
    if bound.is_some() || !is_open {
        return bound.filter(|_| is_open);
    }
    let failed = |error: &io::Error| tracing::debug!(%address, %error, "failed to reopen gateway");
    TcpListener::bind(address).await.inspect_err(failed).ok()
}

async fn accept(listener: &TcpListener, app: &AppRef, tunnels: &Tunnels, clients: &Arc<Semaphore>) {
    let (admission, permits) = (tunnels.handle().traffic().admission(), client_permits());
    while let Ok(permit) = Arc::clone(clients).acquire_owned().await {
        let Ok((client, _)) = listener.accept().await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        // Each gateway holds a permit while it waits, so the count may be slightly too high.
        let others = || {
            permits
                .available_permits()
                .saturating_sub(clients.available_permits() + 1)
        };
        while others() >= admission.borrow().clients_max {
            sleep(RETRY_DELAY).await;
        }
        let (app, tunnels) = (app.clone(), tunnels.clone());
        crate::task::spawn(async move {
            if let Err(error) = serve(client, &app, &tunnels).await {
                tracing::debug!(%app, %error, "failed to serve a gateway client");
            }
            drop(permit);
        });
    }
}

async fn serve(client: TcpStream, app: &AppRef, tunnels: &Tunnels) -> io::Result<()> {
    client.set_nodelay(true)?;
    let traffic = tunnels.handle().traffic();
    let (client, is_remote) = metered_socket(client, traffic)?;
    let passed = async {
        let service = follow(app, tunnels.handle()).await?;
        let replica = connect(&service, tunnels).await?;
        let payload = is_remote.then(|| Payload::own(service.overlay, SendReason::Gateway, None));
        let client = Counted::new(client, traffic, payload).compat();
        match replica {
            Reached::Local(program) => proxy(client, program).await,
            Reached::Remote(tunnel, _permit) => proxy(client, tunnel).await,
        }
    };
    let mut admission = traffic.admission();
    let is_closed = async { admission.wait_for(|it| !it.is_open).await.is_ok() };
    tokio::select! {
        passed = passed => passed,
        true = is_closed, if is_remote => Err(io::Error::other("limits.month is used up")),
    }
}

/// Subscribes to the service, waiting for its spec to reach this node if necessary.
async fn follow(app: &AppRef, handle: &Handle) -> io::Result<Arc<Subscription>> {
    let subscribe = async {
        loop {
            let name = app.clone();
            let followed = handle.ask(move |core| core.subscribe(&name)).await;
            match followed.map_err(io::Error::other)? {
                Ok(service) => return Ok(service),
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    };
    timeout(FIRST_WAIT, subscribe).await?
}

/// Connects to the first drawn replica that accepts. Attempts start [`HEDGE_DELAY`] apart.
async fn connect(service: &Subscription, tunnels: &Tunnels) -> io::Result<Reached> {
    if service.watch().borrow().replicas.is_empty() {
        service.wait(FIRST_WAIT).await;
    }
    let tries = async {
        let mut drawn = service.ask(TRIES, None).into_iter();
        let mut tries = FuturesUnordered::new();
        loop {
            if let Some(next) = drawn.next() {
                let node = next.replica.contact;
                tries.push(async move { tunnels.reach(&node, service.overlay).await });
            }
            let reached = if drawn.len() > 0 {
                timeout(HEDGE_DELAY, tries.next()).await
            } else {
                Ok(tries.next().await)
            };
            match reached {
                Ok(Some(Ok(replica))) => return Ok(replica),
                Ok(Some(Err(error))) => {
                    tracing::debug!(app = %service.app, %error, "failed to reach a replica");
                }
                Ok(None) => {
                    // Slots may be moving, so new replicas can appear soon.
                    sleep(RETRY_DELAY).await;
                    let found = service.watch().borrow().clone();
                    drawn = service.draw(&found, TRIES, None).into_iter();
                }
                Err(_) => {}
            }
        }
    };
    timeout(CONNECT_TIMEOUT, tries).await?
}
