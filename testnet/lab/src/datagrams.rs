//! Datagrams between lab nodes, with the delay, loss and duplication of the emulated links.
//!
//! This replaces only the UDP socket, so the node's own encryption still runs.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    task::{Context, Poll, ready},
};

use libp2p::{Multiaddr, multiaddr::Protocol};
use opus_core::Time;
use opus_net::Fate;
use opus_transport::net::{addr::datagram_address_of, datagrams::DatagramTransport};
use tokio::sync::mpsc;

use crate::Wires;

/// The port of every node. Nodes differ by address.
const PORT: u16 = 1;
/// Maximum datagrams queued per node. The newest is dropped on overflow, as in a socket buffer.
const WAITING_MAX: usize = 256;

/// A datagram's source address and bytes.
type Arrived = (SocketAddr, Vec<u8>);

/// The sending end of a node's datagram queue.
pub(crate) type Inlet = mpsc::Sender<Arrived>;

/// The emulated datagram socket of one node.
#[derive(Debug)]
pub(crate) struct EmulatedLine {
    wires: Wires,
    me: usize,
    arrived: mpsc::Receiver<Arrived>,
}

impl EmulatedLine {
    /// Creates the socket of node `me`, replacing any from before a restart.
    pub(crate) fn new(me: usize, wires: Wires) -> Self {
        let (inlet, arrived) = mpsc::channel(WAITING_MAX);
        wires.inlets().insert(me, inlet);
        Self { wires, me, arrived }
    }

    fn node_at(&self, place: SocketAddr) -> Option<usize> {
        if let Some(town) = self.wires.town() {
            return town.node_at(place.ip());
        }
        let IpAddr::V6(ip) = place.ip() else {
            return None;
        };
        let [.., a, b, c, d] = ip.segments();
        let number = [a, b, c, d]
            .iter()
            .fold(0, |sum, &part| sum << 16 | u64::from(part));
        let address = Multiaddr::empty().with(Protocol::Memory(number));
        self.wires.node_at(&address)
    }

    /// The source address that the receiver at `to` observes. A router then admits its replies.
    fn map_source(&self, to: SocketAddr) -> Option<SocketAddr> {
        let Some(town) = self.wires.town() else {
            return datagram_address_of(&self.wires.address(self.me), PORT);
        };
        let mut routers = self.wires.routers();
        Some(routers.map_datagram(town, self.wires.now(), self.me, PORT, to))
    }

    fn deliver(&self, at: Time, from: SocketAddr, to: SocketAddr, inlet: &Inlet, datagram: &[u8]) {
        let (wait, inlet, bytes) = (at - self.wires.now(), inlet.clone(), datagram.to_vec());
        let wires = self.wires.clone();
        tokio::spawn(async move {
            tokio::time::sleep(wait).await;
            if let Some(town) = wires.town()
                && !wires.routers().admits_datagram(town, at, from, to)
            {
                return;
            }

            // The node may have stopped, or its queue may be full.
            drop(inlet.try_send((from, bytes)));
        });
    }
}

impl DatagramTransport for EmulatedLine {
    fn port(&self) -> u16 {
        PORT
    }

    fn send(&mut self, to: SocketAddr, datagram: &[u8]) {
        let Some(them) = self.node_at(to) else {
            return;
        };
        let Some(inlet) = self.wires.inlets().get(&them).cloned() else {
            return;
        };
        let Some(from) = self.map_source(to) else {
            return;
        };

        let (now, bytes) = (self.wires.now(), datagram.len());
        let fate = self.wires.network().send(now, self.me, them, bytes);
        self.wires.count_write(self.me, them, bytes);
        match fate {
            Fate::Deliver(at) => self.deliver(at, from, to, &inlet, datagram),
            Fate::Twice(first, second) => {
                self.deliver(first, from, to, &inlet, datagram);
                self.deliver(second, from, to, &inlet, datagram);
            }
            Fate::Lost | Fate::Held => {}
        }
    }

    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        // `Wires` keeps a sender, so the channel stays open.
        let Some((from, bytes)) = ready!(self.arrived.poll_recv(cx)) else {
            return Poll::Pending;
        };
        let length = bytes.len().min(into.len());
        into[..length].copy_from_slice(&bytes[..length]);
        Poll::Ready(Ok((length, from)))
    }
}
