//! The port mappings of a town's routers, and the TCP sockets behind them.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use libp2p::core::transport::PortUse;
use opus_core::Time;
use tokio::{
    io::DuplexStream,
    sync::{mpsc, oneshot},
};

use super::{LISTEN_PORT, Router, Town, public_ip};

/// A router admits replies for this long after a datagram, as Linux does.
const MAPPING_LIFETIME: Duration = Duration::from_secs(30);
/// Lowest port that kernels and routers choose themselves. They use the upper half of all ports.
const EPHEMERAL_PORT_MIN: u16 = 1 << 15;
/// Send buffer of a socket.
const BUFFER_BYTES: usize = 256 << 10;

/// The state of all routers and kernels.
#[derive(Debug, Default)]
pub(crate) struct Routers {
    /// The accept queue of each listening node.
    pub(super) listeners: BTreeMap<usize, mpsc::Sender<QueuedDial>>,
    sockets: BTreeMap<Ends, SocketState>,
    /// Expired entries stay, and are reused.
    mappings: BTreeMap<Ends, DatagramMapping>,
    /// The public port that a router has chosen for a home's port and a destination.
    random_ports: BTreeMap<Ends, u16>,
    ports_chosen: u16,
}

/// The public addresses of a socket and its peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ends {
    pub(super) local: SocketAddr,
    pub(super) remote: SocketAddr,
}

/// A dial in progress.
#[derive(Debug)]
pub(super) struct PendingDial {
    pub(super) ends: Ends,
    /// Receives the stream if the opposite dial meets this one.
    pub(super) met: oneshot::Receiver<DuplexStream>,
}

/// The result of a dial's first packet.
#[derive(Debug)]
pub(super) enum DialFate {
    /// Only the opposite dial can complete this one, and may have done so.
    Dropped,
    Refused,
    /// It reached a listener, or met the opposite dial: TCP's simultaneous open.
    Connected(DuplexStream),
}

/// A connection in an accept queue.
#[derive(Debug)]
pub(super) struct QueuedDial {
    pub(super) dialler: usize,
    pub(super) ends: Ends,
    pub(super) stream: DuplexStream,
}

#[derive(Debug)]
enum SocketState {
    Dialling(oneshot::Sender<DuplexStream>),
    Connected,
}

#[derive(Debug)]
struct DatagramMapping {
    inner_port: u16,
    sent_at: Time,
}

impl Routers {
    /// Opens the router of `node` for replies to a datagram from its `port`. Returns the source
    /// address that the receiver observes.
    pub(crate) fn map_datagram(
        &mut self,
        town: Town,
        now: Time,
        node: usize,
        port: u16,
        to: SocketAddr,
    ) -> SocketAddr {
        let mut ends = Ends {
            local: SocketAddr::new(public_ip(node), port),
            remote: to,
        };
        match town.router(node) {
            None => return ends.local,
            Some(Router::KeepsPorts) => {}
            Some(Router::RandomPorts) => {
                let chosen = self.random_ports.get(&ends).copied();
                let chosen = chosen.unwrap_or_else(|| self.ephemeral_port());
                self.random_ports.insert(ends, chosen);
                ends.local.set_port(chosen);
            }
        }

        let mapping = DatagramMapping {
            inner_port: port,
            sent_at: now,
        };
        self.mappings.insert(ends, mapping);
        ends.local
    }

    /// The port at which a datagram reaches its node, unless a router drops it.
    pub(crate) fn inner_port(
        &self,
        town: Town,
        now: Time,
        from: SocketAddr,
        to: SocketAddr,
    ) -> Option<u16> {
        if town.router(town.node_at(to.ip())?).is_none() {
            return Some(to.port());
        }

        let mapping = self.mappings.get(&Ends {
            local: to,
            remote: from,
        })?;
        (now < mapping.sent_at + MAPPING_LIFETIME).then_some(mapping.inner_port)
    }

    /// Begins a dial. Like libp2p's TCP, it takes a new port if the listening one already has a
    /// connection to `remote`.
    pub(super) fn bind(
        &mut self,
        town: Town,
        node: usize,
        remote: SocketAddr,
        port_use: PortUse,
    ) -> PendingDial {
        let local = SocketAddr::new(public_ip(node), LISTEN_PORT);
        let mut ends = Ends { local, remote };
        if port_use == PortUse::New || town.router(node) == Some(Router::RandomPorts) {
            ends.local.set_port(self.ephemeral_port());
        }
        while self.sockets.contains_key(&ends) || self.is_connected(ends.reversed()) {
            ends.local.set_port(self.ephemeral_port());
        }

        let (meeting, met) = oneshot::channel();
        self.sockets.insert(ends, SocketState::Dialling(meeting));
        PendingDial { ends, met }
    }

    /// Delivers the first packet of a dial to the node `them`.
    pub(super) fn connect(
        &mut self,
        town: Town,
        ends: Ends,
        dialler: usize,
        them: usize,
    ) -> DialFate {
        let opposite = ends.reversed();
        if self.is_connected(ends) || self.is_connected(opposite) {
            return DialFate::Dropped;
        }

        let (ours, stream) = tokio::io::duplex(BUFFER_BYTES);
        if let Some(SocketState::Dialling(meeting)) = self.sockets.remove(&opposite) {
            // An abandoned dial closes the stream.
            drop(meeting.send(stream));
        } else if town.router(them).is_some() {
            return DialFate::Dropped;
        } else {
            let inbound = QueuedDial {
                dialler,
                ends: opposite,
                stream,
            };
            let queue = self.listeners.get(&them);
            if ends.remote.port() != LISTEN_PORT
                || queue.is_none_or(|queue| queue.try_send(inbound).is_err())
            {
                return DialFate::Refused;
            }
        }

        self.sockets.insert(ends, SocketState::Connected);
        self.sockets.insert(opposite, SocketState::Connected);
        DialFate::Connected(ours)
    }

    pub(super) fn release(&mut self, ends: Ends) {
        self.sockets.remove(&ends);
    }

    fn is_connected(&self, ends: Ends) -> bool {
        matches!(self.sockets.get(&ends), Some(SocketState::Connected))
    }

    /// Nodes never guess ports, so a counter is as good as a random choice.
    fn ephemeral_port(&mut self) -> u16 {
        self.ports_chosen = self.ports_chosen.wrapping_add(1);
        EPHEMERAL_PORT_MIN | self.ports_chosen
    }
}

impl Ends {
    /// The ends of the peer's socket.
    const fn reversed(self) -> Self {
        Self {
            local: self.remote,
            remote: self.local,
        }
    }
}
