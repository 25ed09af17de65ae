//! chitchat's transport without sockets: the emulated network on tokio's paused clock.
//!
//! The crate does not expose its encoding, so its channel transport carries the envelopes and
//! reports their sizes. That transport delivers instantly to a mailbox per node, which then applies
//! the network's delay and loss.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::{Context, ensure};
use async_trait::async_trait;
use chitchat::{
    ChitchatEnvelope,
    transport::{ChannelTransport, RecvOutcome, SendOutcome, Socket, Transport},
};
use opus_core::Time;
use opus_net::{Network, link::Fate};
use opus_sim::driver::account::wire_bytes;
use tokio::{
    sync::mpsc::{Receiver, Sender, channel},
    time::Instant,
};

/// Maximum envelopes queued per node. The newest is dropped on overflow, as in a socket buffer.
const WAITING_MAX: usize = 4_096;

/// Maximum UDP payload over IPv4, which is also chitchat's limit.
const DATAGRAM_BYTES_MAX: usize = 65_507;

/// Nodes listen at 10.0.0.0/8, each at an address of its own.
const NET: u32 = 0x0a00_0000;
const PORT: u16 = 1;
const MAILBOX_PORT: u16 = 2;

/// The emulated sockets of one run. Clones share the state.
#[derive(Clone)]
pub(crate) struct Wire {
    inner: ChannelTransport,
    shared: Arc<Mutex<Shared>>,
    began: Instant,
}

#[derive(Debug)]
struct Shared {
    network: Network,
    sent: Vec<u64>,
}

/// Returns a node's address.
pub(crate) fn address_of(node: usize) -> SocketAddr {
    let number = u32::try_from(node).expect("below NODES_MAX");
    SocketAddr::new(IpAddr::V4(Ipv4Addr::from_bits(NET + number)), PORT)
}

/// Returns the node at `address`. The result is arbitrary for foreign addresses.
pub(crate) const fn node_at(address: SocketAddr) -> usize {
    match address.ip() {
        IpAddr::V4(ip) => ip.to_bits().wrapping_sub(NET) as usize,
        IpAddr::V6(_) => usize::MAX,
    }
}

const fn mailbox_of(mut address: SocketAddr) -> SocketAddr {
    address.set_port(MAILBOX_PORT);
    address
}

impl Wire {
    /// Must be called on the runtime whose clock it follows.
    pub(crate) fn new(network: Network) -> Self {
        let shared = Shared {
            sent: vec![0; network.len()],
            network,
        };
        Self {
            inner: ChannelTransport::with_mtu(DATAGRAM_BYTES_MAX),
            shared: Arc::new(Mutex::new(shared)),
            began: Instant::now(),
        }
    }

    /// When the run began.
    pub(crate) const fn began(&self) -> Instant {
        self.began
    }

    /// Bytes that a node has sent, with headers.
    pub(crate) fn sent(&self, node: usize) -> u64 {
        self.lock().sent[node]
    }

    /// Drops all further traffic to and from the node.
    pub(crate) fn crash(&self, node: usize) {
        self.lock().network.crash(node);
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns an envelope's delay, or `None` if it is lost.
    fn delay(&self, from: usize, to: usize, bytes: usize) -> Option<Duration> {
        let now = Time::ZERO + self.began.elapsed();
        match self.lock().network.send(now, from, to, bytes) {
            // These link conditions never duplicate or hold packets.
            Fate::Deliver(at) | Fate::Twice(at, _) => Some(at.since(now)),
            Fate::Lost | Fate::Held => None,
        }
    }

    /// Forwards the envelopes from the mailbox of `node`.
    async fn carry(self, node: usize, mut mailbox: Box<dyn Socket>, to: Sender<RecvOutcome>) {
        while let Ok(outcome) = mailbox.recv().await {
            let from = node_at(outcome.from_addr);
            if let Some(delay) = self.delay(from, node, outcome.num_bytes_received) {
                tokio::spawn(arrive(delay, to.clone(), outcome));
            }
        }
    }
}

async fn arrive(delay: Duration, to: Sender<RecvOutcome>, outcome: RecvOutcome) {
    tokio::time::sleep(delay).await;
    // The socket is closed or full: the datagram is lost.
    drop(to.try_send(outcome));
}

#[async_trait]
impl Transport for Wire {
    async fn open(&self, address: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let node = node_at(address);
        ensure!(node < self.lock().sent.len(), "no node has {address}");
        let out = self.inner.open(address).await?;
        let mailbox = self.inner.open(mailbox_of(address)).await?;
        let (to, arrivals) = channel(WAITING_MAX);
        tokio::spawn(self.clone().carry(node, mailbox, to));
        let wire = self.clone();
        Ok(Box::new(WireSocket {
            node,
            wire,
            out,
            arrivals,
        }))
    }
}

struct WireSocket {
    node: usize,
    wire: Wire,
    out: Box<dyn Socket>,
    arrivals: Receiver<RecvOutcome>,
}

#[async_trait]
impl Socket for WireSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        self.out.local_addr()
    }

    async fn send(
        &mut self,
        to: SocketAddr,
        envelope: ChitchatEnvelope,
    ) -> anyhow::Result<SendOutcome> {
        // An envelope that exceeds a datagram fails, which limits chitchat to a few thousand nodes.
        let outcome = self.out.send(mailbox_of(to), envelope).await?;
        self.wire.lock().sent[self.node] += wire_bytes(outcome.num_bytes_sent);
        Ok(outcome)
    }

    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        self.arrivals.recv().await.context("the wire is gone")
    }
}

#[cfg(test)]
mod tests {
    use chitchat::{ChitchatMessage, ProtocolVersion};
    use tokio::runtime::Builder;

    use super::*;
    use crate::world::World;

    fn envelope() -> ChitchatEnvelope {
        ChitchatEnvelope {
            version: ProtocolVersion::V1,
            message: ChitchatMessage::BadCluster,
        }
    }

    #[test]
    fn envelopes_are_charged_and_delayed() {
        let clock = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build();
        clock.unwrap().block_on(async {
            let mut world = World::new(3, 1).unwrap();
            world.loss = 0.0;
            let wire = Wire::new(world.network());
            let mut one = wire.open(address_of(0)).await.unwrap();
            let mut other = wire.open(address_of(1)).await.unwrap();
            let sent = one.send(address_of(1), envelope()).await.unwrap();
            // A magic number, the version and the kind.
            assert_eq!(sent.num_bytes_sent, 4);
            assert_eq!((wire.sent(0), wire.sent(1)), (32, 0));
            let outcome = other.recv().await.unwrap();
            assert_eq!(outcome.from_addr, address_of(0));
            let took = wire.began().elapsed();
            let expected = Duration::from_millis(20)..=Duration::from_millis(81);
            assert!(expected.contains(&took), "{took:?}");
            wire.crash(1);
            one.send(address_of(1), envelope()).await.unwrap();
            assert_eq!(wire.sent(0), 64, "the sender pays");
            let long = tokio::time::timeout(Duration::from_secs(9), other.recv());
            assert!(long.await.is_err(), "nothing arrives");
        });
    }
}
