//! UDP between lab nodes, packet by packet.
//!
//! A packet waits for its node's processor and in the queue of its line. It then crosses the link
//! and the routers, and waits for the receiver's processor. Downlinks have no rate.

mod socket;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    task::{Context, Poll, Waker},
    time::Duration,
};

use libp2p::{Multiaddr, multiaddr::Protocol};
use opus_core::{Seed, Time};
use opus_net::{AccessLine, Fate, LineShape, Processor, TcpUpload};
use opus_transport::net::addr::datagram_address_of;
use tokio::time::sleep;

pub(crate) use self::socket::{LabHost, LabSocket};
use crate::Wires;

/// Ethernet, IPv4 and UDP, as on the lines of the network namespaces.
const HEADER_BYTES: usize = 42;
/// Packets on their way to one socket. Overflow: the newest is dropped.
const ARRIVING_MAX: usize = 1 << 16;
/// The lowest port of a socket that asks for any.
const FREE_PORT_MIN: u16 = 10_000;

/// The machine of one node, which outlives its restarts.
#[derive(Debug)]
pub(crate) struct HostState {
    line: AccessLine,
    processor: Processor,
    sockets: BTreeMap<u16, Arrivals>,
    /// Sockets so far. It tells a socket from its successor at the same port.
    opened: u16,
}

/// The packets on their way to one socket.
#[derive(Debug)]
struct Arrivals {
    socket: u16,
    /// By arrival, and then in the order of sending.
    packets: BTreeMap<(Time, u64), Packet>,
    count: u64,
    reader: Waker,
}

#[derive(Debug)]
struct Packet {
    from: SocketAddr,
    to: SocketAddr,
    bytes: Vec<u8>,
}

/// Names an open socket.
#[derive(Clone, Copy, Debug)]
struct Binding {
    node: usize,
    port: u16,
    socket: u16,
}

/// The result of reading from a socket.
enum Reading {
    Packet(Packet),
    DroppedByRouter,
    NotBefore(Time),
}

impl HostState {
    pub(crate) fn new(seed: Seed) -> Self {
        Self {
            line: AccessLine::new(LineShape::default(), seed.derive("line", 0)),
            processor: Processor::new(seed.derive("processor", 0)),
            sockets: BTreeMap::new(),
            opened: 0,
        }
    }
}

impl Wires {
    /// Shapes the uplink of a node. Only UDP passes it, which includes QUIC.
    pub fn set_line(&self, node: usize, shape: LineShape) {
        self.hosts()[node].line.shape = shape;
    }

    /// The time that a packet of this node would wait on its line.
    pub fn queue(&self, node: usize) -> Duration {
        let now = self.now();
        self.hosts()[node].line.queue(now)
    }

    /// Sets the number of busy programs on the core of a node. Its sockets wait for its turns.
    pub fn set_rivals(&self, node: usize, rivals: u32) {
        let now = self.now();
        let processor = &mut self.hosts()[node].processor;
        processor.runs_at(now);
        processor.rivals = rivals;
    }

    /// Runs `upload` on the line of a node for `duration`. Returns its bytes per second.
    pub async fn upload(&self, node: usize, upload: &mut TcpUpload, duration: Duration) -> f64 {
        let (before, until) = (upload.acked_bytes(), self.now() + duration);
        while self.now() < until {
            let now = self.now();
            let next = upload.step(now, &mut self.hosts()[node].line);
            sleep(next.min(until) - now).await;
        }
        (upload.acked_bytes() - before) as f64 / duration.as_secs_f64()
    }

    /// Opens a socket, in place of one at the same port from before a restart.
    fn bind(&self, node: usize, port: u16) -> Binding {
        let host = &mut self.hosts()[node];
        host.opened = host.opened.wrapping_add(1);
        let socket = host.opened;
        let port = match port {
            0 => FREE_PORT_MIN + socket % FREE_PORT_MIN,
            port => port,
        };

        let arrivals = Arrivals {
            socket,
            packets: BTreeMap::new(),
            count: 0,
            reader: Waker::noop().clone(),
        };
        host.sockets.insert(port, arrivals);
        Binding { node, port, socket }
    }

    fn unbind(&self, binding: Binding) {
        let host = &mut self.hosts()[binding.node];
        if binding.arrivals(host).is_some() {
            host.sockets.remove(&binding.port);
        }
    }

    fn send_packet(&self, from: Binding, to: SocketAddr, packet: &[u8]) {
        let (now, bytes) = (self.now(), packet.len());
        let Some(them) = self.node_at_ip(to.ip()) else {
            return;
        };
        let left_at = {
            let host = &mut self.hosts()[from.node];
            let sent_at = host.processor.runs_at(now);
            let is_open = from.arrivals(host).is_some();
            is_open.then(|| host.line.send(sent_at, bytes + HEADER_BYTES))
        };
        let (Some(Some(left_at)), Some(source)) = (left_at, self.map_source(from, to)) else {
            return;
        };

        let fate = self.network().send(now, from.node, them, bytes);
        self.count_write(from.node, them, bytes);
        let arrivals = match fate {
            Fate::Deliver(at) => [Some(at), None],
            Fate::Twice(first, second) => [Some(first), Some(second)],
            Fate::Lost | Fate::Held => return,
        };
        for at in arrivals.into_iter().flatten() {
            self.deliver(at + (left_at - now), source, to, them, packet);
        }
    }

    fn deliver(&self, at: Time, from: SocketAddr, to: SocketAddr, them: usize, packet: &[u8]) {
        // A router may open this port while the packet is on its way.
        let port = self.inner_port(at, from, to).unwrap_or(to.port());
        let host = &mut self.hosts()[them];
        let Some(arrivals) = host.sockets.get_mut(&port) else {
            return;
        };
        if arrivals.packets.len() == ARRIVING_MAX {
            return;
        }

        arrivals.count += 1;
        let key = (at, arrivals.count);
        if arrivals
            .packets
            .keys()
            .next()
            .is_none_or(|first| key < *first)
        {
            arrivals.reader.wake_by_ref();
        }
        let bytes = packet.to_vec();
        arrivals.packets.insert(key, Packet { from, to, bytes });
    }

    fn poll_packet(&self, binding: Binding, cx: &Context<'_>) -> Poll<Reading> {
        let now = self.now();
        let host = &mut self.hosts()[binding.node];
        let runs_at = host.processor.runs_at(now);
        let Some(arrivals) = binding.arrivals(host) else {
            return Poll::Pending;
        };

        arrivals.reader.clone_from(cx.waker());
        let Some(first) = arrivals.packets.first_entry() else {
            return Poll::Pending;
        };
        let due = first.key().0.max(runs_at);
        if due > now {
            return Poll::Ready(Reading::NotBefore(due));
        }

        let packet = first.remove();
        Poll::Ready(match self.inner_port(now, packet.from, packet.to) {
            Some(_) => Reading::Packet(packet),
            None => Reading::DroppedByRouter,
        })
    }

    fn inner_port(&self, now: Time, from: SocketAddr, to: SocketAddr) -> Option<u16> {
        match self.town() {
            Some(town) => self.routers().inner_port(town, now, from, to),
            None => Some(to.port()),
        }
    }

    fn node_at_ip(&self, ip: IpAddr) -> Option<usize> {
        if let Some(town) = self.town() {
            return town.node_at(ip);
        }
        let IpAddr::V6(ip) = ip else {
            return None;
        };
        let number = u64::try_from(ip.to_bits() & u128::from(u64::MAX)).ok()?;
        let node = self.node_at(&Multiaddr::from(Protocol::Memory(number)))?;
        (node < self.hosts().len()).then_some(node)
    }

    /// The source address that the receiver at `to` observes. A router then admits its replies.
    fn map_source(&self, from: Binding, to: SocketAddr) -> Option<SocketAddr> {
        let Some(town) = self.town() else {
            return datagram_address_of(&self.address(from.node), from.port);
        };
        let mut routers = self.routers();
        Some(routers.map_datagram(town, self.now(), from.node, from.port, to))
    }
}

impl Binding {
    /// `None` once a restart has replaced the socket.
    fn arrivals(self, host: &mut HostState) -> Option<&mut Arrivals> {
        let arrivals = host.sockets.get_mut(&self.port)?;
        (arrivals.socket == self.socket).then_some(arrivals)
    }
}
