//! Tunnels carry a client's connection to a replica, over the connection between their nodes.
//!
//! The traffic is therefore encrypted, and the remote node is authenticated. A replica is reachable
//! wherever its node is, including behind NAT, and may listen on loopback only. A replica at the
//! client's own node is connected directly.
//!
//! The clients of one node share a session with each other node, which [`opus_tunnel`] describes.
//! At each node, `proxy.rs` copies between two *ends*: sockets, channels of a tunnel, or
//! connections of `tunnel.open`. Half-closes and resets pass through.
//!
//! # Security
//!
//! Tunnels reach only the ports that a replica has registered. For programs that the node started,
//! they reach only the ports that the node opened for them. The links of `transfers.rs` reach only
//! a program that asks for them, and `reach/server.rs` only the ports that a rule allows.
//!
//! Every client passes `program::reach`, which gets the site manager's verdict on the client's node
//! before it connects to a private service.
//!
//! The program sees the node as its client. The node connects from its own address if the program
//! listens there, and otherwise from loopback, which some programs trust unconditionally.

mod blocks;
mod clients;
mod connect;
mod datagrams;
mod dial;
mod end;
mod entries;
mod entry_file;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod fuzz;
mod hosts;
mod logins;
mod mdns;
mod muxer;
mod probe;
mod program;
mod proxy;
mod proxy_header;
mod reach;
mod reply_socket;
mod serve;
mod sessions;
mod socket;
mod stored;
mod stream;
mod substream;
mod transfers;
mod unordered;
mod verify;

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, LazyLock, Mutex},
    time::Duration,
};

use opus_core::{Contact, NodeId, OverlayId};
use opus_ipc::tunnel::Tunnel;
pub use opus_member::{LinkError, LoginToken, TokenHash};
use opus_places::Claimant;
pub use opus_places::ClientPermit;
pub use opus_site::routes::{Target, Unreached};
use opus_site::{Refusal, routes::Replica};
pub use opus_tunnel::Via;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::{Instant, sleep},
};

pub use self::socket::has_left;
use self::{
    clients::Clients,
    datagrams::Datagrams,
    dial::Outbound,
    end::End,
    entry_file::{EntryFile, LoginCache},
    proxy::proxy,
    sessions::Sessions,
    socket::MeteredClient,
};
pub use self::{
    clients::{LimitWarning, raise_file_limit},
    entries::{EntryService, GateState, only_port},
    hosts::{connect_any, resolve_host},
    logins::{LOGIN_PATH, LoginDoor, LoginError},
    probe::probe,
    proxy_header::PROXY_HEADER_LOCAL,
    reach::{Destination, HostFailure, HostList, HostRequest, local_subnets, outer_address},
    reply_socket::{Asker, ReplySocket},
    serve::serve,
    socket::{accept, listen, prepare},
    stream::{ClientObserver, EndStream},
    transfers::{LinkChoice, WaitingLink},
    verify::verify,
};
pub use crate::sys::listeners::{Listeners, check_unix_listener};
use crate::{
    permits::{PermitScope, PermitStore},
    runtime::{Handle, Subscription},
};

/// How long a client with a permit waits for the spec, and the interval of its checks.
const SPEC_WAIT: Duration = Duration::from_secs(5);
const SPEC_INTERVAL: Duration = Duration::from_millis(100);

/// A node's access to replicas. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Tunnels {
    handle: Handle,
    shared: Arc<TunnelState>,
    permits: PermitStore,
}

/// The state that all clients of a node share.
#[derive(Debug, Default)]
struct TunnelState {
    clients: Arc<Clients>,
    outbound: Outbound,
    sessions: Arc<Sessions>,
    history: Mutex<connect::AttemptHistory>,
    remote_limit: LimitWarning,
    bad_name: LimitWarning,
    gateways: watch::Sender<Vec<GateState>>,
    entries: EntryFile,
    logins: LoginCache,
    transfers: transfers::TransferDesk,
    reach: reach::ReachState,
}

/// The client of a connection, as far as its replica's node knows it.
#[derive(Clone, Copy, Debug)]
pub struct ClientOrigin {
    /// The node at which the client has connected.
    pub node: NodeId,
    /// The client's address, which only that node has verified.
    pub address: Option<SocketAddr>,
}

/// A connection to a replica. Dropping it sends a reset.
pub struct Reached {
    /// The replica's node.
    pub node: NodeId,
    /// The current path. The sender is dropped when the path can change no more.
    pub path: watch::Receiver<Via>,
    end: Box<dyn End>,
    /// Counts the further requests of a carried client as demand.
    service: Option<Arc<Subscription>>,
}

impl Reached {
    pub fn into_stream(self) -> EndStream {
        EndStream::of_replica(self.end)
    }
}

impl std::fmt::Debug for Reached {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reached")
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}

impl Tunnels {
    /// Creates the tunnels of a node. All its entry points must share them.
    pub fn new(handle: Handle, permits: PermitStore) -> Self {
        let shared = Arc::default();
        Self {
            handle,
            shared,
            permits,
        }
    }

    /// Returns the next client of `listener` and its address. Errors: the socket does not listen.
    pub async fn accept(&self, listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
        self.clients().accept(&self.handle, listener).await
    }

    /// Waits until the limits admit another client.
    pub async fn admit(&self, claimant: Claimant) -> ClientPermit {
        let clients = self.clients();
        clients
            .admission
            .admit(claimant, || clients.limit(&self.handle))
            .await
    }

    /// Admits a client if the limits allow that now.
    pub fn try_admit(&self, claimant: Claimant) -> Option<ClientPermit> {
        let clients = self.clients();
        clients
            .admission
            .try_admit(claimant, clients.limit(&self.handle))
    }

    /// Checks the encoded `permits` of a client, before [`Self::connect`]. With any, it waits for
    /// the spec, because a replica from Kademlia could be an impostor.
    pub async fn authorize(
        &self,
        service: &Subscription,
        permits: Vec<Vec<u8>>,
    ) -> Result<(), Refusal> {
        let needs_spec = !permits.is_empty() || service.is_private();
        let deadline = Instant::now() + SPEC_WAIT;
        loop {
            let app = service.app.clone();
            let permits = permits.clone();
            match self
                .handle
                .ask(move |core| core.admit_client(&app, &permits))
                .await
            {
                Ok(Err(Refusal::NotFound(_))) if !needs_spec => return Ok(()),
                Ok(Err(Refusal::NotFound(_))) if Instant::now() < deadline => {
                    sleep(SPEC_INTERVAL).await;
                }
                verdict => return verdict.unwrap_or(Err(Refusal::Draining)),
            }
        }
    }

    /// Errors: this node is outside the audience, and has stored no valid permit.
    pub async fn authorize_gateway(&self, service: &Subscription) -> Result<(), Refusal> {
        let permits = self.permits.of_service(service.overlay, PermitScope::All);
        self.authorize(service, permits).await
    }

    /// Connects to a replica of `service`, trying all of them for some seconds.
    pub async fn connect(
        &self,
        service: &Arc<Subscription>,
        target: Target,
        client: Option<SocketAddr>,
    ) -> Result<Reached, Unreached> {
        service.count(1);
        let mut reached = self.connect_to(service, target, client, |_| false).await?;
        reached.service = Some(Arc::clone(service));
        Ok(reached)
    }

    /// Like [`Self::connect`], but counts no demand, and `skips` some nodes.
    pub async fn connect_to(
        &self,
        service: &Subscription,
        target: Target,
        client: Option<SocketAddr>,
        skips: impl Fn(NodeId) -> bool + Copy,
    ) -> Result<Reached, Unreached> {
        let reach = |replica: Replica| async move {
            if skips(replica.contact.id) {
                return Err(Unreached::Unavailable);
            }
            self.reach(&replica, target, client).await
        };
        let history = &self.shared.history;
        let (_, reached) =
            connect::connect(&self.handle, service, target, client, history, reach).await?;
        Ok(reached)
    }

    /// Like [`Self::carry_client`], after the gateway has read the beginning of both streams.
    pub async fn carry_streams<T>(&self, near: T, far: T, app: Option<OverlayId>) -> io::Result<()>
    where
        T: AsyncRead + AsyncWrite + Send + Unpin,
    {
        let service = self.handle.ask(move |core| core.subscription(app?)).await;
        let [mut near, mut far] = [near, far].map(end::Plain);
        let count = counter(service.ok().flatten());
        proxy(&mut near, &mut far, self.clients(), count).await
    }

    /// The state of each gateway entry, in the order of the configuration.
    pub fn gateways(&self) -> &watch::Sender<Vec<GateState>> {
        &self.shared.gateways
    }

    /// Carries a gateway's client until both directions have ended. Errors: either end was cut.
    pub async fn carry_client(
        &self,
        mut client: MeteredClient,
        mut replica: Reached,
    ) -> io::Result<()> {
        let count = counter(replica.service);
        proxy(&mut client, &mut *replica.end, self.clients(), count).await
    }

    /// Like [`Self::carry_client`], for a client of a program's listener.
    pub async fn carry_socket(
        &self,
        client: &mut TcpStream,
        mut replica: Reached,
    ) -> io::Result<()> {
        let count = counter(replica.service);
        proxy(client, &mut *replica.end, self.clients(), count).await
    }

    /// Like [`Self::carry_client`], for a connection of `tunnel.open`.
    pub async fn carry_program(
        &self,
        client: Tunnel,
        is_udp: bool,
        mut replica: Reached,
    ) -> io::Result<()> {
        let mut client = if is_udp {
            Box::new(Datagrams::of_tunnel(client))
        } else {
            blocks::end_of(client)
        };
        let count = counter(replica.service);
        proxy(&mut *client, &mut *replica.end, self.clients(), count).await
    }

    /// Logs why a gateway refuses its clients, at most once a minute.
    pub fn warn_of_name(&self, message: impl FnOnce() -> String) {
        self.shared.bad_name.log(&self.handle, message);
    }

    /// Resets all clients, and informs the other nodes that this one stops.
    pub async fn close(&self) {
        self.shared.sessions.close().await;
    }

    /// The nodes to which clients of this node are connected, each with its path.
    pub fn paths(&self) -> Vec<(NodeId, Via)> {
        self.shared.sessions.used()
    }

    pub const fn handle(&self) -> &Handle {
        &self.handle
    }

    pub fn clients(&self) -> &Arc<Clients> {
        &self.shared.clients
    }

    /// Opens a channel that is for `node` itself. With `is_direct`, it waits for a path without a
    /// circuit relay. Has no timeout.
    async fn open_channel(
        &self,
        node: NodeId,
        target: Target,
        address: Option<SocketAddr>,
        is_direct: bool,
    ) -> Result<Reached, Unreached> {
        let (handle, shared) = (&self.handle, &self.shared);
        let mut tunnel =
            (shared.outbound).to(handle, &shared.clients.budget, &shared.sessions, node);
        let is_good = |via| via == Via::Direct || (via == Via::Relay && !is_direct);
        if !is_good(*tunnel.path.borrow()) {
            handle.order(move |core| core.learn_addresses(node));
        }
        (tunnel.find_path(handle, &Contact::bare(node), target, is_good)).await?;

        let channel = tunnel.muxer.open(target, address).await?;
        Ok(Reached {
            node,
            path: tunnel.path,
            end: Box::new(channel.counted(handle.traffic(), dial::payload_for(node))),
            service: None,
        })
    }

    /// Connects to the replicas at one node. Has no timeout.
    async fn reach(
        &self,
        replica: &Replica,
        target: Target,
        address: Option<SocketAddr>,
    ) -> Result<Reached, Unreached> {
        let (handle, node) = (&self.handle, replica.contact.id);
        if node == handle.me() {
            let end = program::reach(handle, target, ClientOrigin { node, address }).await?;
            let path = watch::channel(Via::Direct).1;
            return Ok(Reached {
                node,
                path,
                end,
                service: None,
            });
        }
        let TunnelState {
            outbound,
            clients,
            sessions,
            ..
        } = &*self.shared;
        let mut tunnel = outbound.to(handle, &clients.budget, sessions, node);
        let reached = tunnel.reach(handle, replica, target, address).await;
        if matches!(reached, Err(Unreached::Full)) {
            self.shared.remote_limit.log(handle, || {
                format!(
                    "the clients of the replica at {} have reached its limit; raise \
                     limits.clients there, or add a replica",
                    opus_swarm::peer_id(&node)
                )
            });
        }
        Ok(Reached {
            node,
            path: tunnel.path,
            end: reached?,
            service: None,
        })
    }
}

fn counter(service: Option<Arc<Subscription>>) -> impl Fn() {
    move || service.iter().for_each(|it| it.count(1))
}

/// Carries a client from [`accept`] through a tunnel, in the process that opened it.
///
/// Errors: the tunnel was cut, and the client has been reset.
pub async fn carry(mut client: TcpStream, tunnel: Tunnel) -> io::Result<()> {
    static CLIENTS: LazyLock<Clients> = LazyLock::new(Clients::default);
    let carried = proxy(&mut client, &mut *blocks::end_of(tunnel), &CLIENTS, || ()).await;
    if has_left(&client) { Ok(()) } else { carried }
}
