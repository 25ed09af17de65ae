//! Connects a hosted process to the HTTPS servers that its spec names.
//!
//! The process has no network, and is not trusted with any part of the decision (`guard`). The node
//! resolves the name once, connects to a checked address, verifies the certificate, and passes the
//! plain bytes through a tunnel.

mod guard;

use std::{
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use futures::FutureExt as _;
use opus_config::keys;
use opus_ipc::{
    message::{Code, Fault, TunnelOpened},
    serve::TunnelReply,
};
use opus_places::{Claimant, Door};
use opus_runtime::tunnel::{self, ClientPermit, Tunnels};
use opus_transport::{
    net::addr::own_subnets,
    traffic::{Counted, Metered, Payload, SendReason, metered_socket},
};
use tokio::{
    net::TcpStream,
    sync::{OnceCell, OwnedSemaphorePermit, Semaphore},
    task::spawn_blocking,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream, rustls::pki_types::ServerName};
use tokio_util::{
    compat::{Compat, FuturesAsyncReadCompatExt as _},
    either::Either,
    sync::CancellationToken,
};

use self::guard::{NamedServer, Network, Policy, Premises, Refusal};
use super::tenant::Tenant;

const HTTPS_PORT: u16 = 443;
/// Maximum connections of a process, as many as its requests. Overflow: further ones wait.
const CONNECTIONS_MAX: usize = 64;
/// Maximum lookups of a process. Overflow: further ones wait. Each blocks a thread of the node.
const LOOKUPS_MAX: usize = 4;
/// Time until the handshake has ended. It is below the 10 s in which a guest must respond, so that
/// the guest can report the failure.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// The variable that names a file of roots, which replace the public ones.
const ROOTS_VARIABLE: &str = "SSL_CERT_FILE";

type MeteredSocket = Compat<Counted<Metered<Compat<TcpStream>>>>;

/// The outbound connections of one process. Dropping it cuts them.
pub(super) struct Outbound {
    dialler: Arc<Dialler>,
    ended: CancellationToken,
}

struct Dialler {
    tenant: Arc<Tenant>,
    tunnels: Tunnels,
    connections: Arc<Semaphore>,
    lookups: Arc<Semaphore>,
}

/// A verified connection to a server, and its places within the limits.
struct Connection {
    stream: TlsStream<MeteredSocket>,
    policy: Policy,
    client: ClientPermit,
    _place: OwnedSemaphorePermit,
}

impl Outbound {
    pub(super) fn new(tenant: Arc<Tenant>, tunnels: Tunnels) -> Self {
        Self {
            dialler: Arc::new(Dialler {
                tenant,
                tunnels,
                connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
                lookups: Arc::new(Semaphore::new(LOOKUPS_MAX)),
            }),
            ended: CancellationToken::new(),
        }
    }

    /// Handles a `tunnel.open` with `https`, in a new task.
    pub(super) fn open(&self, host: &str, port: Option<u16>, reply: TunnelReply) {
        let server = NamedServer::new(host, port.unwrap_or(HTTPS_PORT));
        let (dialler, ended) = (Arc::clone(&self.dialler), self.ended.clone());
        opus_transport::task::spawn(async move {
            let work = dialler.serve(&server, reply).boxed();
            ended.run_until_cancelled(work).await;
        });
    }
}

impl Drop for Outbound {
    fn drop(&mut self) {
        self.ended.cancel();
    }
}

impl Dialler {
    /// Connects, replies, and carries the bytes until either side or the volunteer ends it.
    async fn serve(&self, server: &NamedServer, reply: TunnelReply) {
        let connected = tokio::select! {
            connected = timeout(CONNECT_TIMEOUT, self.connect(server)) => connected,
            () = reply.over() => return,
        };
        let connection = match connected {
            Ok(Ok(connection)) => connection,
            Ok(Err(fault)) => return reply.err(fault),
            Err(_) => {
                let msg = format!("no connection within {} s", CONNECT_TIMEOUT.as_secs());
                let fix = "check that the server runs, and that this host's firewall lets it pass";
                return reply.err(Fault::new(Code::Unavailable, msg).help(fix));
            }
        };

        let opened = TunnelOpened {
            app: self.tenant.app.app.clone(),
            node: opus_swarm::peer_id(&self.tunnels.handle().me()).to_string(),
        };
        let Some(process) = reply.accept(&opened).await else {
            return;
        };

        let (near, far) = (Either::Left(process), Either::Right(connection.stream));
        let carried = self.tunnels.carry_streams(near, far, None);
        tokio::select! {
            carried = connection.client.during(carried) => {
                if let Err(error) = carried {
                    tracing::debug!(%server, %error, "an outbound connection was cut");
                }
            }
            key = self.revoked(server, connection.policy) => {
                let line = format!("opus: cut the connection to {server}, because of {key} here");
                self.tenant.log.push(self.tenant.runner.now(), &line);
            }
        }
    }

    async fn connect(&self, server: &NamedServer) -> Result<Connection, Fault> {
        let policy = self.policy().await?;
        policy.check(server).map_err(|why| denied(why, server))?;
        let traffic = self.tunnels.handle().traffic();
        if !traffic.admission().borrow().is_open {
            let fault = Fault::new(Code::Quota, "this host has used up its monthly traffic");
            return Err(fault.help("its volunteer can raise it: opus-node limit --month SIZE"));
        }

        let place = acquire(&self.connections).await;
        let client = self.tunnels.admit(Claimant::new(Door::Program, None)).await;

        let resolved = self.resolve(server).await.map_err(|error| {
            let fault = Fault::new(Code::NotFound, format!("cannot resolve it: {error}"));
            fault.help("check the name, and the resolver of this host")
        })?;
        let checked = self.premises().await?.select(resolved);
        let checked = checked.map_err(|why| denied(why, server))?;

        let tls = tls_client().await?;
        let socket = self.dial(&checked, server.port, policy.is_own).await;
        let socket = socket.map_err(|error| {
            let fault = Fault::new(Code::Unavailable, format!("cannot connect: {error}"));
            fault.help("check that the server runs at this port")
        })?;
        let stream = handshake(tls, server, socket).await.map_err(|error| {
            let fix = format!("the server needs a valid certificate for {}", server.host);
            Fault::new(Code::Unavailable, format!("TLS failed: {error}")).help(fix)
        })?;

        Ok(Connection {
            stream,
            policy,
            client,
            _place: place,
        })
    }

    async fn policy(&self) -> Result<Policy, Fault> {
        let (overlay, owner) = (self.tenant.app.overlay, self.tenant.app.owner);
        let scope = self.tenant.runner.0.settings.current().outbound;
        let policy = self.tunnels.handle().ask(move |core| {
            let spec = core.site().spec(overlay).filter(|spec| !spec.retired);
            let content = spec.and_then(|spec| spec.content.as_ref());
            Policy {
                allow: content.map_or_else(Vec::new, |content| content.allow.clone()),
                scope,
                is_own: core.site().is_own(&owner),
            }
        });
        Ok(policy.await?)
    }

    /// Asks the system's resolver. Unlike the lookups for shares, it never uses mDNS.
    async fn resolve(&self, server: &NamedServer) -> io::Result<Vec<IpAddr>> {
        let place = acquire(&self.lookups).await;
        let NamedServer { host, port } = server.clone();
        let lookup = spawn_blocking(move || {
            let _place = place;
            (host, port).to_socket_addrs()
        });
        Ok(lookup.await??.map(|address| address.ip()).collect())
    }

    /// Reads the addresses for each connection, since providers change them at any time.
    async fn premises(&self) -> Result<Premises, Fault> {
        let subnets = spawn_blocking(own_subnets).await.unwrap_or_default();
        // The list is also empty if it is unreadable, and would then protect nothing.
        if subnets.is_empty() {
            let fault = Fault::new(Code::Unavailable, "this host finds no network interface");
            return Err(fault.help("its volunteer can check it: opus-node doctor"));
        }

        let interfaces = subnets.iter().map(|subnet| Network {
            address: subnet.addr(),
            prefix_bits: subnet.prefix_len(),
        });
        let apparent = self.tunnels.handle().ask(|core| core.apparent_ips());
        Ok(Premises {
            interfaces: interfaces.collect(),
            apparent: apparent.await?,
        })
    }

    /// Connects to one of the `checked` addresses, behind the node's meter.
    async fn dial(&self, checked: &[IpAddr], port: u16, is_own: bool) -> io::Result<MeteredSocket> {
        let addresses = checked.iter().map(|&ip| SocketAddr::new(ip, port));
        let socket = tunnel::connect_any(&addresses.collect::<Vec<_>>()).await?;
        tunnel::prepare(&socket)?;

        let traffic = self.tunnels.handle().traffic();
        let (socket, _) = metered_socket(socket, traffic)?;
        let payload = Payload {
            is_own,
            ..Payload::own(self.tenant.app.overlay, SendReason::Slots, None)
        };
        Ok(Counted::new(socket, traffic, Some(payload)).compat())
    }

    /// Waits until a setting forbids an open connection, and returns its key.
    async fn revoked(&self, server: &NamedServer, mut policy: Policy) -> &'static str {
        let mut settings = self.tenant.runner.0.settings.watch();
        let forbidden = settings.wait_for(|config| {
            policy.scope = config.outbound;
            policy.check(server).is_err()
        });
        let mut admission = self.tunnels.handle().traffic().admission();
        let used_up = admission.wait_for(|terms| !terms.is_open);

        tokio::select! {
            () = forbidden.map(drop) => keys::OUTBOUND.name,
            () = used_up.map(drop) => keys::LIMITS_MONTH.name,
        }
    }
}

async fn acquire(places: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    let place = Arc::clone(places).acquire_owned().await;
    place.expect("nothing closes the semaphore")
}

fn denied(why: Refusal, server: &NamedServer) -> Fault {
    let fix = match why {
        Refusal::NotAllowed => format!("deploy it with --allow {server}"),
        Refusal::Off | Refusal::OtherOwner => {
            "its volunteer can allow them: opus-node limit --outbound all".to_owned()
        }
        Refusal::NotPublic | Refusal::Premises => {
            "offer the server with `opus-node share`, and call http://NAME.opus/".to_owned()
        }
    };
    Fault::new(Code::Denied, why.to_string()).help(fix)
}

/// The client of all processes. A failure is not kept, so a corrected file needs no restart.
async fn tls_client() -> Result<&'static TlsConnector, Fault> {
    static CLIENT: OnceCell<TlsConnector> = OnceCell::const_new();

    let client = CLIENT.get_or_try_init(async || {
        let roots = std::env::var_os(ROOTS_VARIABLE).filter(|path| !path.is_empty());
        let roots = roots.map(PathBuf::from);
        spawn_blocking(move || opus_tls::https_client(roots.as_deref())).await?
    });
    client.await.map_err(|error| {
        let msg = format!("this host cannot use its {ROOTS_VARIABLE}: {error}");
        Fault::new(Code::Unavailable, msg).help("its volunteer must correct or unset it")
    })
}

async fn handshake(
    tls: &TlsConnector,
    server: &NamedServer,
    socket: MeteredSocket,
) -> io::Result<TlsStream<MeteredSocket>> {
    let name = ServerName::try_from(server.host.clone()).map_err(io::Error::other)?;
    tls.connect(name, socket).await
}
