//! A UDP socket that replies from the address to which each request was sent.
//!
//! On a socket that is bound to all addresses, the kernel would choose the source by the route, and
//! clients ignore a reply from an address that they did not ask.

use std::{
    collections::VecDeque,
    io::{self, IoSliceMut},
    net::{IpAddr, SocketAddr},
    sync::{Mutex, MutexGuard, PoisonError},
};

use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use tokio::{io::Interest, net::UdpSocket};

/// The socket.
#[derive(Debug)]
pub struct ReplySocket {
    socket: UdpSocket,
    state: UdpSocketState,
    /// The rest of the datagrams that the kernel merged into the last read; at most 64.
    merged: Mutex<VecDeque<(Vec<u8>, Asker)>>,
}

/// The sender of a datagram, and the local address to which it was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Asker {
    pub address: SocketAddr,
    asked: Option<IpAddr>,
}

impl ReplySocket {
    /// Errors: the address cannot be bound.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = std::net::UdpSocket::bind(address)?;
        let state = UdpSocketState::new((&socket).into())?;
        crate::sys::allow_fragments(&socket, address);
        Ok(Self {
            socket: UdpSocket::from_std(socket)?,
            state,
            merged: Mutex::default(),
        })
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Receives one datagram, truncated to the buffer. Cancel safe.
    pub async fn recv(&self, buffer: &mut [u8]) -> io::Result<(usize, Asker)> {
        if let Some((datagram, asker)) = self.merged().pop_front() {
            let length = datagram.len().min(buffer.len());
            buffer[..length].copy_from_slice(&datagram[..length]);
            return Ok((length, asker));
        }
        let mut meta = [RecvMeta::default()];
        let receive = || {
            let buffers = &mut [IoSliceMut::new(buffer)];
            self.state.recv((&self.socket).into(), buffers, &mut meta)
        };
        self.socket.async_io(Interest::READABLE, receive).await?;
        let [meta] = meta;
        let asker = Asker {
            address: meta.addr,
            asked: meta.dst_ip,
        };
        let mut datagrams = buffer[..meta.len.min(buffer.len())].chunks(meta.stride.max(1));
        let length = datagrams.next().map_or(0, <[u8]>::len);
        self.merged()
            .extend(datagrams.map(|it| (it.to_vec(), asker)));
        Ok((length, asker))
    }

    pub async fn send(&self, datagram: &[u8], to: Asker) -> io::Result<()> {
        let transmit = Transmit {
            destination: to.address,
            ecn: None,
            contents: datagram,
            segment_size: None,
            src_ip: to.asked,
        };
        let send = || self.state.try_send((&self.socket).into(), &transmit);
        self.socket.async_io(Interest::WRITABLE, send).await
    }

    fn merged(&self) -> MutexGuard<'_, VecDeque<(Vec<u8>, Asker)>> {
        self.merged.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
