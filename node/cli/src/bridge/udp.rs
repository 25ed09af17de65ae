//! The UDP socket of a bridge: one datagram is one frame.
//!
//! An encoder writes a key frame as hundreds of datagrams at once, more than a default socket
//! buffer holds. So the buffer is enlarged, and a thread does nothing but empty it into a queue.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use opus_ipc::wire::PAYLOAD_MAX;
use tokio::{sync::watch, task::spawn_blocking};

use super::queue::Producer;
use crate::sys;

/// Requested size of the socket's buffers, bytes. The system may grant less.
const BUFFER_BYTES: usize = 8 << 20;

/// A UDP socket and the program at its other end.
#[derive(Debug)]
pub(super) struct Udp {
    /// Blocking. A send waits only while the network interface works off a full buffer.
    socket: Arc<UdpSocket>,
    /// Where frames go: the given target, or else the sender of the latest datagram.
    remote: watch::Sender<Option<SocketAddr>>,
    is_listening: bool,
    dropped: Arc<AtomicU64>,
}

impl Udp {
    /// Binds a socket that accepts datagrams from any sender.
    pub(super) fn listen(at: SocketAddr) -> io::Result<Self> {
        Self::bind(at, None)
    }

    /// Opens a socket that sends to `target`, and accepts only its replies.
    pub(super) fn towards(mut target: SocketAddr) -> io::Result<Self> {
        let (loopback, any): (IpAddr, IpAddr) = if target.is_ipv4() {
            (Ipv4Addr::LOCALHOST.into(), Ipv4Addr::UNSPECIFIED.into())
        } else {
            (Ipv6Addr::LOCALHOST.into(), Ipv6Addr::UNSPECIFIED.into())
        };
        if target.ip().is_unspecified() {
            target.set_ip(loopback);
        }
        let local = if target.ip().is_loopback() {
            loopback
        } else {
            any
        };
        Self::bind((local, 0).into(), Some(target))
    }

    /// Starts passing received datagrams to `queue`. Overflow: they are dropped and counted.
    pub(super) fn read_into(&self, queue: Producer) {
        let (socket, dropped) = (Arc::clone(&self.socket), Arc::clone(&self.dropped));
        let (remote, is_listening) = (self.remote.clone(), self.is_listening);
        spawn_blocking(move || {
            let mut buffer = vec![0; PAYLOAD_MAX];
            while !queue.is_closed() {
                // The errors of an unconnected socket concern single datagrams.
                let Ok((length, from)) = socket.recv_from(&mut buffer) else {
                    continue;
                };
                if *remote.borrow() != Some(from) {
                    if !is_listening {
                        continue;
                    }
                    remote.send_replace(Some(from));
                }
                if !queue.try_push(Bytes::copy_from_slice(&buffer[..length])) {
                    dropped.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
    }

    /// Sends `data` as one datagram. One that is too long or has no route is dropped and counted.
    pub(super) fn send(&self, data: &[u8]) {
        let Some(remote) = *self.remote.borrow() else {
            return;
        };
        if self.socket.send_to(data, remote).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The address that the other program uses: the socket's own, or the target.
    pub(super) fn at(&self) -> io::Result<SocketAddr> {
        let target = self.remote.borrow().filter(|_| !self.is_listening);
        target.map_or_else(|| self.socket.local_addr(), Ok)
    }

    /// Number of datagrams that were dropped here.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    fn bind(at: SocketAddr, target: Option<SocketAddr>) -> io::Result<Self> {
        let socket = UdpSocket::bind(at)?;
        sys::enlarge_buffers(&socket, BUFFER_BYTES);
        Ok(Self {
            socket: Arc::new(socket),
            remote: watch::Sender::new(target),
            is_listening: target.is_none(),
            dropped: Arc::default(),
        })
    }
}
