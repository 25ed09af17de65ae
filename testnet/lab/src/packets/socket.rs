//! Presents the lab's packets as sockets, to quinn and to the node's own datagrams.

use std::{
    io::{self, IoSliceMut},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
    time::Duration,
};

use opus_core::Seed;
use opus_transport::{
    net::{datagrams::DatagramTransport, quic::EmulatedHost},
    task::lock,
};
use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use tokio::time::{Sleep, sleep};

use super::{Binding, Reading};
use crate::Wires;

/// The port of every node's own datagrams. Nodes differ by address.
const DATAGRAM_PORT: u16 = 1;

/// Opens the QUIC sockets of one node.
#[derive(Debug)]
pub(crate) struct LabHost {
    pub(crate) wires: Wires,
    pub(crate) node: usize,
    pub(crate) seed: Seed,
}

/// A UDP socket. Its buffer for sending is never full.
#[derive(Debug)]
pub(crate) struct LabSocket {
    wires: Wires,
    binding: Binding,
    ip: IpAddr,
    next_packet: Mutex<Pin<Box<Sleep>>>,
}

#[derive(Debug)]
struct AlwaysWritable;

impl EmulatedHost for LabHost {
    fn bind(&self, local: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Ok(Arc::new(LabSocket::bind(&self.wires, self.node, local)))
    }

    fn epoch(&self) -> std::time::Instant {
        self.wires.started().into_std()
    }

    fn seed(&self) -> [u8; 32] {
        self.seed.bytes()
    }
}

impl LabSocket {
    /// The socket for the node's own datagrams.
    pub(crate) fn for_datagrams(wires: &Wires, node: usize) -> Self {
        Self::bind(wires, node, (Ipv4Addr::UNSPECIFIED, DATAGRAM_PORT).into())
    }

    fn bind(wires: &Wires, node: usize, local: SocketAddr) -> Self {
        Self {
            wires: wires.clone(),
            binding: wires.bind(node, local.port()),
            ip: local.ip(),
            next_packet: Mutex::new(Box::pin(sleep(Duration::ZERO))),
        }
    }

    /// Reads a packet. Like a kernel, it cuts one that is too long.
    fn poll_read(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<(usize, SocketAddr)> {
        loop {
            match ready!(self.wires.poll_packet(self.binding, cx)) {
                Reading::Packet(packet) => {
                    let length = packet.bytes.len().min(into.len());
                    into[..length].copy_from_slice(&packet.bytes[..length]);
                    return Poll::Ready((length, packet.from));
                }
                Reading::DroppedByRouter => {}
                Reading::NotBefore(due) => {
                    let deadline = self.wires.started() + Duration::from_micros(due.as_micros());
                    let mut timer = lock(&self.next_packet);
                    timer.as_mut().reset(deadline);
                    ready!(timer.as_mut().poll(cx));
                }
            }
        }
    }
}

impl Drop for LabSocket {
    fn drop(&mut self) {
        self.wires.unbind(self.binding);
    }
}

impl DatagramTransport for LabSocket {
    fn port(&self) -> u16 {
        self.binding.port
    }

    fn send(&mut self, to: SocketAddr, datagram: &[u8]) {
        self.wires.send_packet(self.binding, to, datagram);
    }

    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        self.poll_read(cx, into).map(Ok)
    }
}

impl AsyncUdpSocket for LabSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.wires
            .send_packet(self.binding, transmit.destination, transmit.contents);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let (len, addr) = ready!(self.poll_read(cx, &mut buffers[0]));
        meta[0] = RecvMeta {
            addr,
            len,
            stride: len,
            ..RecvMeta::default()
        };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(SocketAddr::new(self.ip, self.binding.port))
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
