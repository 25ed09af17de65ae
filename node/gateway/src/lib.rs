//! Gateways: local ports that forward to a service, for clients that use neither DNS nor
//! `route.resolve`.
//!
//! At a port of one service, each connection goes through a [`tunnel`] to the first TCP port of a
//! replica. There are no retries after a replica has accepted: if it fails, the client is reset.
//! The submodules serve the ports that services share by host name (docs/operating/gateways.md).

#![expect(
    missing_debug_implementations,
    reason = "only the daemon holds these types, and they contain connections and tasks"
)]

mod connection;
mod groups;
mod host;
mod mirror;
pub mod names;
mod proxy;
mod replicas;
mod upstream;
mod visitor;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use opus_apps::AppRef;
use opus_config::Gate;
use opus_http::{Port, Reception};
use opus_places::Claimant;
use opus_runtime::{
    Subscription,
    tunnel::{self, Target, Tunnels, Unreached},
};
use opus_site::Refusal;
use opus_swarm::meter::{Transport, Zone};
use opus_transport::traffic::{Admission, Counted, Payload, SendReason, metered_socket};
use socket2::SockRef;
use tokio::{
    net::{TcpListener, TcpStream},
    time::{Instant, sleep},
};

pub use self::{
    groups::{GatewayGroups, GatewayZone},
    host::{VirtualHost, VirtualHosts, covers_host},
    mirror::Mirrors,
    upstream::{ServiceView, Upstream},
};

/// How long a client waits for the spec.
const SPEC_WAIT: Duration = Duration::from_secs(5);
/// Delay before the port is opened again, and between two checks for a spec.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Where the clients of a port go.
#[derive(Clone)]
pub enum Entrance {
    Service(Gate),
    Shared(VirtualHosts),
}

/// Forwards clients until dropped. Outside loopback, the port is closed while the month has no
/// budget for clients.
pub async fn run(listener: TcpListener, entrance: Entrance, tunnels: Tunnels) {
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
            let port = GatewayPort {
                address,
                entrance: entrance.clone(),
                tunnels: tunnels.clone(),
            };
            opus_http::listen(&listener, Arc::new(port)).await;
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

struct GatewayPort {
    address: SocketAddr,
    entrance: Entrance,
    tunnels: Tunnels,
}

impl Port for GatewayPort {
    fn admission(&self) -> &opus_places::Admission {
        &self.tunnels.clients().admission
    }

    fn limit(&self) -> usize {
        self.tunnels.clients().limit(self.tunnels.handle())
    }

    fn arrival(&self, client: &TcpStream, from: SocketAddr) -> Reception {
        let claimant = Claimant::visitor(from.ip());
        if tunnel::prepare(client).is_err() {
            Reception::Refused
        } else if self.address.ip().is_loopback() && claimant.is_localhost() {
            Reception::Blocking(claimant)
        } else {
            Reception::Queued(claimant)
        }
    }

    async fn serve(self: Arc<Self>, client: TcpStream, from: SocketAddr) -> io::Result<()> {
        let tunnels = &self.tunnels;
        let served = match &self.entrance {
            Entrance::Service(gate) => until_removed(
                tunnels,
                gate,
                serve(client, from, &gate.app, tunnels).boxed(),
            )
            .boxed(),
            Entrance::Shared(hosts) => {
                connection::serve(client, from, hosts.clone(), tunnels).boxed()
            }
        };

        let traffic = tunnels.handle().traffic();
        let is_remote = traffic.route_to(from.ip(), Transport::Tcp).zone != Zone::Loopback;
        let mut admission = traffic.admission();
        // `limits.month` is used up.
        let closed = admission
            .wait_for(|terms| !terms.is_open)
            .map(|closed| closed.is_ok());
        tokio::select! {
            result = served => result,
            true = closed, if is_remote => Ok(()),
        }
    }

    fn on_failure(&self, error: &io::Error) {
        self.tunnels
            .clients()
            .warn_of_accept(self.tunnels.handle(), self.address, error);
    }
}

/// Runs `served` until the operator removes its entry.
async fn until_removed(
    tunnels: &Tunnels,
    gate: &Gate,
    mut served: BoxFuture<'_, io::Result<()>>,
) -> io::Result<()> {
    let mut entries = tunnels.gateways().subscribe();
    loop {
        tokio::select! {
            result = &mut served => return result,
            Ok(()) = entries.changed() => {}
        }

        if is_removed(tunnels, gate) {
            return Err(io::Error::other("the entry was removed"));
        }
    }
}

fn is_removed(tunnels: &Tunnels, gate: &Gate) -> bool {
    let entries = tunnels.gateways().borrow();
    !entries
        .iter()
        .any(|entry| entry.gate.url == gate.url && entry.gate.app == gate.app)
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
