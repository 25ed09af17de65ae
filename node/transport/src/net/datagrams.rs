//! The node's UDP socket for connectionless datagrams.
//!
//! It carries sealed probe messages ([`opus_core::datagram`]). The shared key is X25519 of both
//! identities, hashed with their ids and the network name. The socket has its own task, so a flood
//! of forgeries never reaches the node's loop.
//!
//! It exchanges datagrams only with addresses that the node would dial and peers that the
//! operator's lists admit.

use std::{
    future::poll_fn,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    task::{Context, Poll, ready},
    time::Duration,
};

use ed25519_dalek::{SigningKey, VerifyingKey};
use libp2p::{Multiaddr, identity};
use opus_core::{
    NodeId,
    datagram::{self, Key, Sealer},
};
use opus_swarm::{
    Clock,
    meter::{Priority, Transport},
};
use tokio::{io::ReadBuf, net::UdpSocket, sync::mpsc};

use super::{addr::ip_of, transport::Guard};

/// Capacity of each queue between the node's loop and the task. Overflow: the newest is dropped.
const QUEUE_MAX: usize = 256;
/// Pause after a socket error.
const FAILED_WAIT: Duration = Duration::from_millis(100);

/// A datagram transport: a UDP socket, or an emulated link in the lab.
pub trait DatagramTransport: Send + 'static {
    /// The local port.
    fn port(&self) -> u16;

    /// Sends a datagram without blocking, or drops it.
    fn send(&mut self, to: SocketAddr, datagram: &[u8]);

    /// Receives the next datagram, truncated to `into`. Returns its length and source.
    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>>;
}

/// A real UDP socket.
#[derive(Debug)]
pub struct Socket {
    receiver: UdpSocket,
    /// A clone for sending, because tokio's socket cannot send before its first poll.
    sender: std::net::UdpSocket,
    port: u16,
    /// Whether IPv4 addresses have to be written as IPv6 ones.
    mapped: bool,
}

impl Socket {
    /// Binds `port` on the node's listen address, or a free port if it is taken. Must be called in
    /// a tokio runtime. Fails if no socket can be bound.
    pub fn open(listen: &[Multiaddr], port: u16) -> io::Result<Self> {
        let ip = ip_for(listen);
        let any = if ip == IpAddr::V6(Ipv6Addr::UNSPECIFIED) {
            // Fallback for machines without IPv6.
            IpAddr::V4(Ipv4Addr::UNSPECIFIED)
        } else {
            ip
        };
        let tries = [(ip, port), (any, port), (ip, 0), (any, 0)];
        let mut failed = io::Error::from(io::ErrorKind::AddrInUse);
        for address in tries {
            match std::net::UdpSocket::bind(address) {
                Ok(socket) => return Self::new(socket),
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    fn new(socket: std::net::UdpSocket) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let local = socket.local_addr()?;
        Ok(Self {
            sender: socket.try_clone()?,
            receiver: UdpSocket::from_std(socket)?,
            port: local.port(),
            mapped: local.is_ipv6(),
        })
    }
}

/// The IP address to bind: `::` if the node listens there, since it includes IPv4, or else the
/// first listen address.
fn ip_for(listen: &[Multiaddr]) -> IpAddr {
    let all = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
    let mut ips = listen.iter().filter_map(ip_of);
    if ips.clone().any(|ip| ip == all) {
        return all;
    }
    ips.next().unwrap_or(all)
}

impl DatagramTransport for Socket {
    fn port(&self) -> u16 {
        self.port
    }

    fn send(&mut self, to: SocketAddr, datagram: &[u8]) {
        let to = match to.ip() {
            IpAddr::V4(ip) if self.mapped => (ip.to_ipv6_mapped(), to.port()).into(),
            IpAddr::V4(_) | IpAddr::V6(_) => to,
        };
        if let Err(error) = self.sender.send_to(datagram, to) {
            tracing::debug!(%to, %error, "failed to send datagram");
        }
    }

    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        let mut buffer = ReadBuf::new(into);
        let from = ready!(self.receiver.poll_recv_from(cx, &mut buffer))?;
        let from = SocketAddr::new(from.ip().to_canonical(), from.port());
        Poll::Ready(Ok((buffer.filled().len(), from)))
    }
}

/// An outgoing message.
#[derive(Debug)]
struct OutboundDatagram {
    to: NodeId,
    /// Candidate addresses of the peer, best first.
    places: Vec<SocketAddr>,
    message: Vec<u8>,
}

/// A received message with its sender.
pub type InboundDatagram = (NodeId, Vec<u8>);

/// The node's handle to the datagram task.
#[derive(Clone, Debug)]
pub struct Datagrams {
    port: u16,
    queue: mpsc::Sender<OutboundDatagram>,
}

impl Datagrams {
    /// Spawns the task that serves `line` until this handle is dropped. Returns `None` if the
    /// identity is not an ed25519 key.
    pub fn start(
        line: Box<dyn DatagramTransport>,
        keypair: &identity::Keypair,
        network: &str,
        guard: Guard,
        clock: Clock,
    ) -> Option<(Self, mpsc::Receiver<InboundDatagram>)> {
        let secret = Secret::new(keypair, network)?;
        let (queue, outgoing) = mpsc::channel(QUEUE_MAX);
        let (inbound, incoming) = mpsc::channel(QUEUE_MAX);
        let port = line.port();
        let task = DatagramTask {
            post: Sealer::new(secret.me),
            line,
            secret,
            guard,
            clock,
            outgoing,
            inbound,
        };
        crate::task::spawn(task.run());
        Some((Self { port, queue }, incoming))
    }

    /// The local port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Sends a message to the address that the peer last sent from, or else to all of `places`.
    pub fn send(&self, to: NodeId, places: Vec<SocketAddr>, message: Vec<u8>) {
        let outbound = OutboundDatagram {
            to,
            places,
            message,
        };
        if self.queue.try_send(outbound).is_err() {
            tracing::debug!(?to, "datagram dropped: send queue full");
        }
    }
}

/// The task that seals, sends, receives and opens datagrams.
struct DatagramTask {
    line: Box<dyn DatagramTransport>,
    post: Sealer<SocketAddr>,
    secret: Secret,
    guard: Guard,
    clock: Clock,
    outgoing: mpsc::Receiver<OutboundDatagram>,
    inbound: mpsc::Sender<InboundDatagram>,
}

impl DatagramTask {
    async fn run(mut self) {
        // One extra byte reveals oversized datagrams.
        let mut buffer = [0; datagram::BYTES + 1];
        loop {
            let received = poll_fn(|cx| self.line.poll_receive(cx, &mut buffer));
            tokio::select! {
                outbound = self.outgoing.recv() => match outbound {
                    Some(outbound) => self.send(&outbound),
                    None => return,
                },
                received = received => match received {
                    Ok((length, from)) => self.receive(from, &buffer[..length]),
                    Err(error) => {
                        tracing::debug!(%error, "failed to receive datagram");
                        tokio::time::sleep(FAILED_WAIT).await;
                    }
                },
            }
        }
    }

    fn send(&mut self, outbound: &OutboundDatagram) {
        let now = self.clock.now();
        let agree = |peer| self.secret.agree(peer);
        let sealed = self.post.seal(now, outbound.to, &outbound.message, agree);
        let Some(sealed) = sealed else {
            return;
        };
        // Without a reply address, try all addresses of the peer.
        let back = self
            .post
            .reply_address(now, outbound.to)
            .map(|place| vec![place]);
        for place in back.as_ref().unwrap_or(&outbound.places) {
            let traffic = self.guard.traffic();
            let route = traffic.route_to(place.ip(), Transport::Udp);
            if self.guard.admits(place.ip())
                && self.admits(outbound.to, *place)
                && traffic
                    .meter()
                    .try_send(route, Priority::Heartbeat, sealed.len())
            {
                self.line.send(*place, &sealed);
            }
        }
    }

    /// Whether the operator's lists admit `peer` at `place`.
    fn admits(&self, peer: NodeId, place: SocketAddr) -> bool {
        let address = Multiaddr::from(place.ip());
        self.guard
            .lists()
            .admit(opus_swarm::peer_id(&peer), &address)
    }

    fn receive(&mut self, from: SocketAddr, datagram: &[u8]) {
        let traffic = self.guard.traffic();
        let route = traffic.route_to(from.ip(), Transport::Udp);
        traffic.meter().count_received(route, datagram.len());
        if !self.guard.admits(from.ip()) {
            return;
        }
        let agree = |peer| self.secret.agree(peer);
        let opened = self.post.open(self.clock.now(), from, datagram, agree);
        if let Some((peer, message)) = opened
            && self.admits(peer, from)
        {
            // Drop the message if the queue is full, since the reply would be late anyway.
            drop(self.inbound.try_send((peer, message.to_vec())));
        }
    }
}

/// This node's secret for key agreement.
struct Secret {
    me: NodeId,
    scalar: [u8; 32],
    network: String,
}

impl Secret {
    fn new(keypair: &identity::Keypair, network: &str) -> Option<Self> {
        let keypair = keypair.clone().try_into_ed25519().ok()?;
        let seed: [u8; 32] = keypair.secret().as_ref().try_into().ok()?;
        Some(Self {
            me: NodeId(keypair.public().to_bytes()),
            scalar: SigningKey::from_bytes(&seed).to_scalar_bytes(),
            network: network.to_owned(),
        })
    }

    /// Derives the key shared with `peer`. Returns `None` if its id is an invalid or weak key.
    fn agree(&self, peer: NodeId) -> Option<Key> {
        let theirs = VerifyingKey::from_bytes(&peer.0).ok()?;
        if theirs.is_weak() {
            return None;
        }
        let shared = theirs.to_montgomery().mul_clamped(self.scalar);
        let mut hasher = blake3::Hasher::new_derive_key("opus 2026 datagrams, key of a pair");
        hasher.update(shared.as_bytes());
        hasher.update(&self.me.min(peer).0);
        hasher.update(&self.me.max(peer).0);
        hasher.update(self.network.as_bytes());
        Some(*hasher.finalize().as_bytes())
    }
}

#[cfg(test)]
mod tests;
