//! Gateways: local ports that forward to a service, for clients that use neither DNS nor
//! `route.resolve`.
//!
//! At a port of one service, each connection goes through a [`tunnel`] to the first TCP port of a
//! replica. There are no retries after a replica has accepted: if it fails, the client is reset.
//! The submodules serve the ports that services share by host name (docs/operating/gateways.md).

mod connection;
mod host;
mod sampling;
mod site;
mod upstream;
mod visitor;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use opus_apps::AppRef;
use opus_config::Gate;
use opus_places::Claimant;
use opus_runtime::{
    Subscription,
    tunnel::{self, ClientPermit, Target, Tunnels, Unreached},
};
use opus_site::Refusal;
use opus_swarm::meter::{Transport, Zone};
use opus_transport::traffic::{Admission, Counted, Payload, SendReason, metered_socket};
use socket2::SockRef;
use tokio::{
    net::{TcpListener, TcpStream},
    time::{Instant, sleep},
};

pub(crate) use self::host::{VirtualHost, VirtualHosts};

/// How long a client waits for the spec.
const SPEC_WAIT: Duration = Duration::from_secs(5);
/// Delay before the port is opened again, and between two checks for a spec.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Where the clients of a port go.
#[derive(Clone)]
pub(crate) enum Entrance {
    Service(Gate),
    Shared(VirtualHosts),
}

/// Forwards clients until dropped. Outside loopback, the port is closed while the month has no
/// budget for clients.
pub(crate) async fn run(listener: TcpListener, entrance: Entrance, tunnels: Tunnels) {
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
    while admission.has_changed().is_ok() {
        let terms @ (is_open, buffer) = terms_of(&admission.borrow());
        let bound = first.take();
        let serve = async {
            let Some(listener) = listen(bound, address, is_open) else {
                return;
            };
            if let Some(bytes) = buffer {
                drop(SockRef::from(&listener).set_recv_buffer_size(bytes));
            }
            accept(&listener, &entrance, &tunnels).await;
        };
        tokio::select! {
            () = serve => sleep(RETRY_DELAY).await,
            _ = async { admission.wait_for(|it| terms_of(it) != terms).await.is_ok() } => {}
        }
    }
}

/// The listener that is bound already, or a new one. `None` while the gateway is closed.
fn listen(bound: Option<TcpListener>, address: SocketAddr, is_open: bool) -> Option<TcpListener> {
    if bound.is_some() || !is_open {
        return bound.filter(|_| is_open);
    }
    let failed = |error: &io::Error| tracing::debug!(%address, %error, "failed to reopen gateway");
    tunnel::listen(address).inspect_err(failed).ok()
}

async fn accept(listener: &TcpListener, entrance: &Entrance, tunnels: &Tunnels) {
    let is_local = listener.local_addr().is_ok_and(|at| at.ip().is_loopback());
    while let Ok((client, address)) = tunnels.accept(listener).await {
        let Some(turn) = line_up(tunnels, Claimant::visitor(address.ip()), is_local).await else {
            continue;
        };

        let (entrance, tunnels) = (entrance.clone(), tunnels.clone());
        opus_transport::task::spawn(async move {
            let Ok(permit) = turn.await else { return };
            let served = match &entrance {
                Entrance::Service(gate) => {
                    let served = serve(client, address, &gate.app, &tunnels).boxed();
                    until_removed(&tunnels, || Some(gate.clone()), served).boxed()
                }
                Entrance::Shared(hosts) => {
                    connection::serve(client, address, hosts.clone(), &tunnels).boxed()
                }
            };
            let traffic = tunnels.handle().traffic();
            let is_remote = traffic.route_to(address.ip(), Transport::Tcp).zone != Zone::Loopback;
            let mut admission = traffic.admission();
            tokio::select! {
                result = permit.during(served) => if let Err(error) = result {
                    tracing::debug!(%error, "failed to serve a gateway client");
                },
                // `limits.month` is used up.
                true = admission.wait_for(|it| !it.is_open).map(|it| it.is_ok()), if is_remote => {}
            }
            drop(permit);
        });
    }
}

/// Returns a client's wait for its place, or `None` if too many from its address wait already.
async fn line_up(
    tunnels: &Tunnels,
    claimant: Claimant,
    is_local_port: bool,
) -> Option<BoxFuture<'static, io::Result<ClientPermit>>> {
    // A port for this machine alone uses the listener's backlog, which is longer than the queue.
    let permit = if is_local_port && claimant.is_localhost() {
        Some(tunnels.admit(claimant).await)
    } else {
        tunnels.try_admit(claimant)
    };
    if let Some(permit) = permit {
        return Some(async { Ok(permit) }.boxed());
    }

    let queued = tunnels.clients().join_queue(claimant)?;
    let tunnels = tunnels.clone();
    Some(async move { queued.during(tunnels.admit(claimant).map(Ok)).await }.boxed())
}

/// Runs `served` until the operator removes the entry that the connection is `using`.
async fn until_removed(
    tunnels: &Tunnels,
    using: impl Fn() -> Option<Gate>,
    mut served: BoxFuture<'_, io::Result<()>>,
) -> io::Result<()> {
    let mut entries = tunnels.gateways().subscribe();
    loop {
        tokio::select! {
            result = &mut served => return result,
            Ok(()) = entries.changed() => {}
        }

        let entries = entries.borrow_and_update();
        let mut gates = entries.iter().map(|entry| &entry.gate);
        if using()
            .is_some_and(|used| !gates.any(|gate| gate.url == used.url && gate.app == used.app))
        {
            return Err(io::Error::other("the entry was removed"));
        }
    }
}

async fn serve(
    client: TcpStream,
    address: SocketAddr,
    app: &AppRef,
    tunnels: &Tunnels,
) -> io::Result<()> {
    let traffic = tunnels.handle().traffic();
    let (client, is_remote) = metered_socket(client, traffic)?;
    let service = follow(app, tunnels).await?;
    let target = Target::first_of(service.overlay);
    let replica = tunnels.connect(&service, target, Some(address)).await;
    if let Err(why @ Unreached::Denied) = &replica {
        tunnels.warn_of_name(|| format!("the gateway for {app} is refused: {why}"));
    }
    let replica = replica.map_err(io::Error::other)?;
    let payload = is_remote.then(|| Payload::own(service.overlay, SendReason::Gateway, None));
    let client = Counted::new(client, traffic, payload);
    tunnels.carry_client(client, replica).await
}

/// Subscribes to the service, waiting for its spec to reach this node if necessary.
///
/// Errors: the name is ambiguous, unknown, retired or no service, or a permit is missing. The cause
/// is logged.
async fn follow(app: &AppRef, tunnels: &Tunnels) -> io::Result<Arc<Subscription>> {
    let (handle, deadline) = (tunnels.handle(), Instant::now() + SPEC_WAIT);
    let cause = loop {
        let name = app.clone();
        let followed = handle.ask(move |core| core.subscribe(&name)).await;
        match followed.map_err(io::Error::other)? {
            Ok(service) => match tunnels.authorize_gateway(&service).await {
                Ok(()) => return Ok(service),
                Err(refusal) => break refusal.to_string(),
            },
            Err(refusal @ Refusal::Ambiguous(_)) => {
                break format!("{refusal}; choose one with: opus-node name {app} {app}.OWNER");
            }
            Err(refusal) if Instant::now() >= deadline => break refusal.to_string(),
            Err(_) => sleep(RETRY_DELAY).await,
        }
    };
    tunnels.warn_of_name(|| format!("the gateway for {app} refuses its clients: {cause}"));
    Err(io::Error::other(cause))
}
