//! Gateways: local ports that forward to a service, for clients that use neither DNS nor
//! `route.resolve`.
//!
//! At a port of one service, each connection goes through a [`tunnel`] to the entry's port at a
//! replica. There are no retries after a replica has accepted: if it fails, the client is reset.
//! The submodules serve the ports that services share by host name (docs/operating/gateways.md).

#![expect(
    missing_debug_implementations,
    reason = "only the daemon holds these types, and they contain connections and tasks"
)]

mod connection;
mod groups;
mod host;
pub mod login;
mod mirror;
pub mod names;
mod proxy;
mod replicas;
mod upstream;
mod visitor;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use opus_config::{Gate, GateAccess};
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
    upstream::{ServerView, ServiceView, Upstream},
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

/// Applies the rules to an entry with a port of its own. Call it every second.
///
/// Errors: it may not serve, or its service is unknown.
pub async fn review(gate: &Gate, tunnels: &Tunnels) -> Result<(), Refusal> {
    let entry = tunnels.admit_entry(gate).await?;
    if entry.port.is_none() {
        let service = tunnels.handle().ask(move |core| core.subscribe(&entry.app));
        let service = service.await.map_err(|_| Refusal::Draining)??;
        tunnels.bind_entry(gate, &service).await?;
    }
    Ok(())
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
            Entrance::Service(gate) => {
                until_ended(tunnels, gate, serve(client, from, gate, tunnels).boxed()).boxed()
            }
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

/// Runs `served` until its entry [has ended](has_ended).
async fn until_ended(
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

        if has_ended(tunnels, gate) {
            return Err(io::Error::other("the entry has ended"));
        }
    }
}

/// Whether the entry is removed or denied, or has got a login or another port.
fn has_ended(tunnels: &Tunnels, gate: &Gate) -> bool {
    let has_login = |gate: &Gate| gate.access() == GateAccess::Login;
    let is_same = |other: &Gate| {
        (&other.url, &other.app) == (&gate.url, &gate.app)
            && has_login(other) == has_login(gate)
            && gate.port().is_none_or(|port| other.port() == Some(port))
    };

    let entries = tunnels.gateways().borrow();
    !entries
        .iter()
        .any(|entry| is_same(&entry.gate) && !entry.is_denied)
}

async fn serve(
    client: TcpStream,
    address: SocketAddr,
    gate: &Gate,
    tunnels: &Tunnels,
) -> io::Result<()> {
    let app = &gate.app;
    let traffic = tunnels.handle().traffic();
    let (client, is_remote) = metered_socket(client, traffic)?;
    let service = follow(gate, tunnels).await?;
    let target = Target::tcp(
        service.overlay,
        tunnels.await_entry_port(gate, &service).await?,
    );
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
/// Errors: the name is ambiguous, unknown, retired or no service, or the entry is denied. The cause
/// is logged.
async fn follow(gate: &Gate, tunnels: &Tunnels) -> io::Result<Arc<Subscription>> {
    let app = &gate.app;
    let (handle, deadline) = (tunnels.handle(), Instant::now() + SPEC_WAIT);
    let cause = loop {
        let name = app.clone();
        let followed = handle.ask(move |core| core.subscribe(&name)).await;
        match followed.map_err(io::Error::other)? {
            Ok(service) => match admit(gate, &service, tunnels).await {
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

async fn admit(gate: &Gate, service: &Subscription, tunnels: &Tunnels) -> Result<(), Refusal> {
    tunnels.authorize_gateway(service).await?;
    match tunnels.admit_entry(gate).await {
        // Only the spec shows an audience, and Kademlia finds replicas without it.
        Err(Refusal::NotFound(_)) if gate.access() == GateAccess::Public => Ok(()),
        admitted => admitted.map(drop),
    }
}
