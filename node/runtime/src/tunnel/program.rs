//! Connections to the replicas at this node.
//!
//! The kernel closes the sockets of a killed program as if the program had finished its replies. So
//! the end of a reply counts as clean only if the program still listens.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use opus_site::routes::{Target, Unreached};
use tokio::{
    net::{TcpStream, UdpSocket},
    time::{Instant, Sleep, sleep, timeout},
};
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::{
    ClientOrigin,
    datagrams::Datagrams,
    end::{Chunk, End, Space, cut},
    probe::UdpPorts,
    socket::{is_listening, prepare},
};
use crate::runtime::{
    Handle,
    replicas::{ReplicaChoice, ReplicaClient},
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

/// Connects to the least busy local replica that accepts.
pub(super) async fn reach(
    handle: &Handle,
    target: Target,
    _origin: ClientOrigin,
) -> Result<Box<dyn End>, Unreached> {
    let mut tried = Vec::new();
    loop {
        let skipped = tried.clone();
        let next = handle.ask(move |core| core.replicas().choose(target, &skipped));
        let candidate = next.await.map_err(|_| Unreached::Unavailable)??;
        tried.push(candidate.client.replica().att);
        let connected = if target.is_udp {
            connect_udp(candidate).await
        } else {
            connect_tcp(candidate).await
        };
        match connected {
            Ok(program) => return Ok(program),
            Err(error) => tracing::debug!(%error, "failed to connect to a local replica"),
        }
    }
}

async fn connect_tcp(candidate: ReplicaChoice) -> io::Result<Box<dyn End>> {
    let limit = if candidate.is_last {
        CONNECT_TIMEOUT_LAST
    } else {
        CONNECT_TIMEOUT
    };
    let socket = timeout(limit, TcpStream::connect(&candidate.addresses[..])).await??;
    prepare(&socket)?;
    let listener = Some(socket.peer_addr()?).filter(|&at| is_listening(at) == Some(true));
    Ok(Box::new(ReplicaSocket::new(
        socket,
        candidate.client,
        listener,
    )))
}

async fn connect_udp(mut candidate: ReplicaChoice) -> io::Result<Box<dyn End>> {
    // A program that is bound to all addresses replies to loopback from 127.0.0.1.
    let is_other_loopback = |ip: IpAddr| ip.is_loopback() && ip != Ipv4Addr::LOCALHOST;
    let addresses = &mut candidate.addresses;
    addresses.sort_by_key(|at| is_other_loopback(at.ip()));
    let ports = UdpPorts::read().await;
    let address = addresses.iter().find(|&&at| ports.is_bound(at));
    let address = *address.ok_or(io::ErrorKind::ConnectionRefused)?;
    let socket = UdpSocket::bind(SocketAddr::new(address.ip(), 0)).await?;
    socket.connect(address).await?;
    let flow = Datagrams::of_socket(socket);
    Ok(Box::new(ReplicaSocket {
        idle: Some(Box::pin(sleep(FLOW_IDLE))),
        ..ReplicaSocket::new(flow, candidate.client, None)
    }))
}

/// A connection to a replica, which is cut when the replica dies.
struct ReplicaSocket<T> {
    socket: T,
    client: ReplicaClient,
    died: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The address at which a live program listens, if that can be tested.
    listener: Option<SocketAddr>,
    /// When reads began to wait.
    paused_at: Option<Instant>,
    /// After the program's last byte: decides whether that was a clean end.
    ending: Option<BoxFuture<'static, io::Result<()>>>,
    has_ended: bool,
    /// For a UDP flow: expires after [`FLOW_IDLE`] without a datagram.
    idle: Option<Pin<Box<Sleep>>>,
}

impl<T: End> ReplicaSocket<T> {
    fn new(socket: T, client: ReplicaClient, listener: Option<SocketAddr>) -> Self {
        Self {
            socket,
            died: Box::pin(client.replica().died.clone().cancelled_owned()),
            client,
            listener,
            paused_at: None,
            ending: None,
            has_ended: false,
            idle: None,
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
            self.listener = self.listener.filter(|&at| is_listening(at) != Some(false));
        }
    }
}

/// Errors: the program has stopped listening.
async fn confirm_alive(listener: Option<SocketAddr>) -> io::Result<()> {
    let Some(listener) = listener else {
        return Ok(());
    };
    sleep(EXIT_TIME).await;
    if is_listening(listener) == Some(false) {
        sleep(DELIVERY_TIME).await;
        return Err(cut());
    }
    Ok(())
}

impl<T: End> End for ReplicaSocket<T> {
    fn poll_read(&mut self, cx: &mut Context<'_>, to: Space<'_>) -> Poll<io::Result<usize>> {
        if self.ending.is_none() {
            if self.died.poll_unpin(cx).is_ready() {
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
        let listener = self.listener;
        let ending = self
            .ending
            .get_or_insert_with(|| confirm_alive(listener).boxed());
        ready!(ending.poll_unpin(cx))?;
        self.has_ended = true;
        Poll::Ready(Ok(0))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, from: Chunk<'_>) -> Poll<io::Result<usize>> {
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
        if !self.has_ended && self.client.replica().died.is_cancelled() {
            return Err(cut());
        }
        self.socket.check()
    }

    fn can_splice(&self) -> bool {
        self.socket.can_splice()
    }
}
