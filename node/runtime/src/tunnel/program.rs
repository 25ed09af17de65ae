//! Connections to the replicas at this node.
//!
//! The kernel closes the sockets of a killed program as if the program had finished its replies. So
//! the end of a reply counts as clean only if the program still listens. The listener may close
//! last, so the test waits a moment, unless the node can see that the process is running.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use opus_core::NodeId;
use opus_ipc::message::ServerHost;
use opus_places::{Claimant, Door, HeldPlace};
use opus_site::routes::{ClientKey, Target, Unreached};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpStream, UdpSocket, UnixStream},
    task::spawn_blocking,
    time::{Instant, Sleep, sleep, timeout},
};
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::{
    ClientOrigin,
    datagrams::Datagrams,
    end::{Chunk, End, Plain, Space, cut},
    hosts::{connect_any, resolve_host},
    proxy_header::{proxy_header, remote_address},
    socket::prepare,
};
use crate::{
    runtime::{
        Handle,
        replicas::{LOOP_CAUSE, ReplicaChoice, ReplicaClient, SharedPort},
    },
    sys::{
        diag::confirms_listener,
        listeners::{Listeners, check_unix_listener, find_process, is_listening, is_running},
    },
};

/// Timeouts for connecting to a program whose backlog is full: the last replica, and earlier ones.
const CONNECT_TIMEOUT_LAST: Duration = Duration::from_secs(8);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Time within which the kernel closes all sockets of a killed program.
const EXIT_TIME: Duration = Duration::from_millis(5);
/// Time for the last bytes of a program that has exited to reach the client before the reset.
const DELIVERY_TIME: Duration = Duration::from_millis(250);
/// A pause after which new bytes come from the program, and not from its socket's buffer.
const PAUSE: Duration = Duration::from_millis(100);

/// Silence after which a UDP flow leaves a replica that takes no new clients.
const FLOW_IDLE: Duration = Duration::from_secs(2);

/// Connects to the client's last local replica, or else to the least busy one that accepts.
pub(super) async fn reach(
    handle: &Handle,
    target: Target,
    origin: ClientOrigin,
) -> Result<Box<dyn End>, Unreached> {
    let key = origin.address.map(|at| ClientKey {
        node: origin.node,
        ip: at.ip(),
        target,
    });
    let mut tried = Vec::new();
    loop {
        let (choice, client) = choose(handle, target, origin.node, key, tried.clone()).await?;
        tried.push(choice.replica.att);
        let limit = if choice.is_last {
            CONNECT_TIMEOUT_LAST
        } else {
            CONNECT_TIMEOUT
        };
        let denied = client.denied().clone();
        let connecting = async {
            if !target.is_udp {
                let claimant =
                    Claimant::new(Door::Node(origin.node), origin.address.map(|at| at.ip()));
                let place = handle.hosting().admit(target.service, claimant).await;
                connect_stream(&choice, client, origin, handle.me(), place).await
            } else if origin.node == handle.me()
                && origin.address.is_some_and(|at| choice.port.has_flow(at))
            {
                Err(io::Error::other(LOOP_CAUSE))
            } else {
                connect_udp(&choice, client).await
            }
        };
        let connected = denied.run_until_cancelled(timeout(limit, connecting)).await;
        let connected = connected.ok_or(Unreached::Denied)?;
        let connected = connected.unwrap_or_else(|late| Err(late.into()));
        choice.port.set_failure(connected.as_ref().err());
        match connected {
            Ok(program) => return Ok(program),
            Err(error) => tracing::debug!(%error, "failed to connect to a local replica"),
        }
    }
}

/// Chooses a replica, and counts the client there.
async fn choose(
    handle: &Handle,
    target: Target,
    node: NodeId,
    key: Option<ClientKey>,
    tried: Vec<u32>,
) -> Result<(Arc<ReplicaChoice>, ReplicaClient), Unreached> {
    let recent = handle.recent_choices();
    if let Some(repeated) = key
        .filter(|_| tried.is_empty())
        .and_then(|key| recent.repeat(key))
    {
        return Ok(repeated);
    }
    let next = handle.ask(move |core| core.replicas().choose(target, node, key, &tried));
    let (choice, client) = next.await.map_err(|_| Unreached::Unavailable)??;
    if let Some(key) = key {
        recent.insert(key, &choice);
    }
    Ok((choice, client))
}

async fn connect_stream(
    choice: &ReplicaChoice,
    client: ReplicaClient,
    origin: ClientOrigin,
    me: NodeId,
    place: Option<HeldPlace>,
) -> io::Result<Box<dyn End>> {
    let port = &choice.port;
    let header = if port.has_proxy_header {
        let peer_id = opus_swarm::peer_id(&origin.node).to_string();
        let address = if origin.node == me {
            origin.address
        } else {
            Some(remote_address(origin.address, &peer_id))
        };
        proxy_header(address, &peer_id, port.requested)
    } else {
        Vec::new()
    };
    let mut socket = match &port.host {
        ServerHost::Local => connect_tcp(choice, choice.addresses.clone()).await?,
        ServerHost::Named(host) => {
            connect_tcp(choice, resolve_host(host, port.port.port).await?).await?
        }
        ServerHost::Unix(path) => return connect_unix(path, client, &header).await,
    };
    prepare(&socket)?;
    let address = socket.peer_addr()?;
    let is_local = port.host == ServerHost::Local || address.ip().is_loopback();
    let is_known = is_local && confirms_listener(address) || is_listening(address) == Some(true);
    let listener = is_known.then(|| ServerListener {
        address: ListenerAddress::Tcp(address),
        pid: process_of(port, address),
    });
    socket.write_all(&header).await?;
    Ok(Box::new(ReplicaSocket {
        displaced: place
            .as_ref()
            .map(|place| Box::pin(place.displaced().clone().cancelled_owned())),
        place,
        ..ReplicaSocket::new(socket, client, listener)
    }))
}

/// Connects to one of `addresses` that does not lead back to the service.
async fn connect_tcp(
    choice: &ReplicaChoice,
    mut addresses: Vec<SocketAddr>,
) -> io::Result<TcpStream> {
    let count = addresses.len();
    for &ip in &choice.forwards {
        addresses.retain(|&at| {
            let is_covered = ip.is_unspecified() && (ip.is_ipv6() || at.is_ipv4());
            !(ip == at.ip() || is_covered && is_listening(at).is_some())
        });
    }
    let connected = if choice.port.host == ServerHost::Local {
        TcpStream::connect(&addresses[..]).await
    } else {
        connect_any(&addresses).await
    };
    if connected.is_err() && addresses.len() < count {
        return Err(io::Error::other(LOOP_CAUSE));
    }
    connected
}

async fn connect_unix(
    path: &str,
    client: ReplicaClient,
    header: &[u8],
) -> io::Result<Box<dyn End>> {
    let mut socket = UnixStream::connect(path).await?;
    let pid = socket.peer_cred()?.pid();
    if pid == Some(std::process::id().cast_signed()) {
        return Err(io::Error::other(
            "it is the node's own socket, which would make every client an admin",
        ));
    }
    socket.write_all(header).await?;
    let listener = check_unix_listener(path).ok().map(|()| ServerListener {
        address: ListenerAddress::Unix(path.to_owned()),
        pid,
    });
    Ok(Box::new(ReplicaSocket::new(
        Plain(socket),
        client,
        listener,
    )))
}

async fn connect_udp(choice: &ReplicaChoice, client: ReplicaClient) -> io::Result<Box<dyn End>> {
    let listeners = Listeners::read(true).await;
    let is_bound = |at: &SocketAddr| match &listeners {
        Some(listeners) => listeners.accepts(*at),
        None => at.ip() == Ipv4Addr::LOCALHOST,
    };
    let address = if let ServerHost::Named(host) = &choice.port.host {
        // Nothing shows the family of a remote server, and more of them have IPv4.
        let addresses = resolve_host(host, choice.port.port.port).await?.into_iter();
        addresses.min_by_key(|at| (at.ip().is_loopback() && !is_bound(at), at.is_ipv6()))
    } else {
        // A program that is bound to all addresses replies to loopback from 127.0.0.1.
        let addresses = choice.addresses.iter().copied().filter(is_bound);
        addresses.min_by_key(|at| at.ip().is_loopback() && at.ip() != Ipv4Addr::LOCALHOST)
    };
    let address = address.ok_or(io::ErrorKind::ConnectionRefused)?;
    let from: IpAddr = match address {
        _ if choice.port.host == ServerHost::Local => address.ip(),
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind(SocketAddr::new(from, 0)).await?;
    socket.connect(address).await?;
    let source = choice.port.add_flow(socket.local_addr()?);
    let flow = Datagrams::of_socket(socket);
    Ok(Box::new(ReplicaSocket {
        idle: Some(Box::pin(sleep(FLOW_IDLE))),
        _source: Some(source),
        ..ReplicaSocket::new(flow, client, None)
    }))
}

/// The last known process of the server at `address`. Searches again in the background when due.
fn process_of(port: &Arc<SharedPort>, address: SocketAddr) -> Option<i32> {
    let pid = port.pid();
    if port.start_search() {
        let port = Arc::clone(port);
        spawn_blocking(move || port.set_pid(find_process(address, pid)));
    }
    pid
}

/// The listening socket of a server on this machine.
struct ServerListener {
    address: ListenerAddress,
    /// Its process, if known.
    pid: Option<i32>,
}

enum ListenerAddress {
    Tcp(SocketAddr),
    Unix(String),
}

impl ServerListener {
    fn is_closed(&self) -> bool {
        use io::ErrorKind::{ConnectionRefused, NotFound};
        match &self.address {
            ListenerAddress::Tcp(address) => {
                !confirms_listener(*address) && is_listening(*address) == Some(false)
            }
            ListenerAddress::Unix(path) => check_unix_listener(path)
                .is_err_and(|it| matches!(it.kind(), ConnectionRefused | NotFound)),
        }
    }
}

/// A connection to a replica, which is cut when the replica dies or the client loses its permit.
struct ReplicaSocket<T> {
    socket: T,
    client: ReplicaClient,
    died: Pin<Box<WaitForCancellationFutureOwned>>,
    denied: Pin<Box<WaitForCancellationFutureOwned>>,
    /// At a hosted replica: the place of this connection, and its loss.
    place: Option<HeldPlace>,
    displaced: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    /// The listener of a live program, if that can be tested.
    listener: Option<ServerListener>,
    /// When reads began to wait.
    paused_at: Option<Instant>,
    /// After the program's last byte: decides whether that was a clean end.
    ending: Option<BoxFuture<'static, io::Result<()>>>,
    has_ended: bool,
    /// For a UDP flow: expires after [`FLOW_IDLE`] without a datagram.
    idle: Option<Pin<Box<Sleep>>>,
    /// For a UDP flow: see [`SharedPort::add_flow`].
    _source: Option<Arc<SocketAddr>>,
}

impl<T: End> ReplicaSocket<T> {
    fn new(socket: T, client: ReplicaClient, listener: Option<ServerListener>) -> Self {
        Self {
            socket,
            died: Box::pin(client.replica().died.clone().cancelled_owned()),
            denied: Box::pin(client.denied().clone().cancelled_owned()),
            client,
            listener,
            place: None,
            displaced: None,
            paused_at: None,
            ending: None,
            has_ended: false,
            idle: None,
            _source: None,
        }
    }

    fn restart_idle_timer(&mut self) {
        if let Some(idle) = &mut self.idle {
            idle.as_mut().reset(Instant::now() + FLOW_IDLE);
        }
    }

    /// Ready when a UDP flow, which has no end of its own, only delays the replica's shutdown.
    fn poll_drained(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self
            .idle
            .as_mut()
            .is_some_and(|it| it.poll_unpin(cx).is_ready())
        {
            if !self.client.replica().is_ready() {
                return Poll::Ready(());
            }
            self.restart_idle_timer();
        }
        Poll::Pending
    }

    /// A program that still sends after closing its listener is shutting down gracefully.
    fn on_data(&mut self) {
        self.restart_idle_timer();
        if self
            .paused_at
            .take()
            .is_some_and(|at| at.elapsed() >= PAUSE)
        {
            self.listener.take_if(|it| it.is_closed());
        }
    }
}

/// Errors: the program has stopped listening.
async fn confirm_alive(listener: Option<ServerListener>) -> io::Result<()> {
    let Some(listener) = listener else {
        return Ok(());
    };
    if listener.pid.and_then(is_running) == Some(true) && !listener.is_closed() {
        return Ok(());
    }
    sleep(EXIT_TIME).await;
    if listener.is_closed() {
        sleep(DELIVERY_TIME).await;
        return Err(cut());
    }
    Ok(())
}

impl<T: End> End for ReplicaSocket<T> {
    fn poll_read(&mut self, cx: &mut Context<'_>, to: Space<'_>) -> Poll<io::Result<usize>> {
        if self.ending.is_none() {
            if self.died.poll_unpin(cx).is_ready()
                || self.denied.poll_unpin(cx).is_ready()
                || self
                    .displaced
                    .as_mut()
                    .is_some_and(|lost| lost.poll_unpin(cx).is_ready())
            {
                return Poll::Ready(Err(cut()));
            }
            let Poll::Ready(count) = self.socket.poll_read(cx, to)? else {
                self.paused_at.get_or_insert_with(Instant::now);
                return self.poll_drained(cx).map(|()| Err(cut()));
            };
            if count > 0 {
                self.on_data();
                return Poll::Ready(Ok(count));
            }
        }
        let listener = self.listener.take();
        let ending = self
            .ending
            .get_or_insert_with(|| confirm_alive(listener).boxed());
        ready!(ending.poll_unpin(cx))?;
        self.has_ended = true;
        Poll::Ready(Ok(0))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, from: Chunk<'_>) -> Poll<io::Result<usize>> {
        if self.client.denied().is_cancelled() {
            return Poll::Ready(Err(cut()));
        }
        self.restart_idle_timer();
        self.socket.poll_write(cx, from)
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_flush(cx)
    }

    fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_finish(cx)
    }

    fn check(&mut self) -> io::Result<()> {
        let has_died = !self.has_ended && self.client.replica().died.is_cancelled();
        let is_displaced = self
            .place
            .as_ref()
            .is_some_and(|place| place.displaced().is_cancelled());
        if has_died || is_displaced || self.client.denied().is_cancelled() {
            return Err(cut());
        }
        self.socket.check()
    }

    fn can_splice(&self) -> bool {
        self.socket.can_splice()
    }
}
