//! Connections between nodes at the port of an HTTPS gateway, for members whose firewall passes
//! nothing else.
//!
//! A node whose bootstrap address fails also tries [`PORT`] of that host. The gateway there sees
//! from the first byte that no browser is calling, and hands the socket to the TCP transport.

use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
};

use futures::future::{Ready, ready};
use libp2p::{
    Multiaddr,
    core::{
        Transport,
        transport::{DialOpts, ListenerId, TransportError, TransportEvent},
    },
    multiaddr::Protocol,
    tcp,
};
use tokio::{net::TcpStream, sync::mpsc};

use super::addr::{Reach, is_relayed, reach_of};
use crate::task::lock;

/// The port that firewalls leave open.
pub const PORT: u16 = 443;
/// The first byte that a node without a shared key sends: the length of multistream-select's name.
const FIRST_BYTE: u8 = 0x13;
/// Sockets that wait for the swarm. Overflow: closed.
const WAITING_MAX: usize = 64;

/// The gateway's way to the node's transport.
#[derive(Clone, Debug, Default)]
pub struct SharedPort(Arc<Mutex<Option<SocketQueue>>>);

#[derive(Debug)]
struct SocketQueue {
    sockets: mpsc::Sender<TcpStream>,
    has_shared_key: bool,
}

/// TCP, with the sockets of a [`SharedPort`] as further incoming connections.
pub(super) struct SharedTcp {
    inner: tcp::tokio::Transport,
    sockets: mpsc::Receiver<TcpStream>,
    /// The swarm accepts connections only from a listener that it knows.
    listeners: Vec<ListenerId>,
}

impl SharedPort {
    /// Returns whether a connection that begins with `first_byte`, and is not TLS, is for the node.
    pub fn accepts(&self, first_byte: u8) -> bool {
        // A shared key makes the bytes random. A dial that looks like HTTP is repeated.
        lock(&self.0).as_ref().is_some_and(|queue| {
            first_byte == FIRST_BYTE || (queue.has_shared_key && !first_byte.is_ascii_uppercase())
        })
    }

    /// Passes an unread connection to the node, whose own limits apply from here on.
    pub fn hand_over(&self, socket: TcpStream) {
        if let Some(queue) = &*lock(&self.0) {
            drop(queue.sockets.try_send(socket));
        }
    }

    pub(super) fn extend(&self, inner: tcp::tokio::Transport, has_shared_key: bool) -> SharedTcp {
        let (sender, sockets) = mpsc::channel(WAITING_MAX);
        *lock(&self.0) = Some(SocketQueue {
            sockets: sender,
            has_shared_key,
        });
        SharedTcp {
            inner,
            sockets,
            listeners: Vec::new(),
        }
    }
}

/// Returns the address at [`PORT`] of the public host that `address` reaches by TCP.
pub(super) fn fallback_of(address: &Multiaddr) -> Option<Multiaddr> {
    if is_relayed(address) || reach_of(address) != Some(Reach::Global) {
        return None;
    }

    address.replace(1, |part| {
        matches!(part, Protocol::Tcp(port) if *port != PORT).then_some(Protocol::Tcp(PORT))
    })
}

impl Transport for SharedTcp {
    type Output = tcp::tokio::TcpStream;
    type Error = io::Error;
    type ListenerUpgrade = Ready<io::Result<Self::Output>>;
    type Dial = <tcp::tokio::Transport as Transport>::Dial;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        self.inner.listen_on(id, address)?;
        self.listeners.push(id);
        Ok(())
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.listeners.retain(|listener| *listener != id);
        self.inner.remove_listener(id)
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        opts: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        self.inner.dial(address, opts)
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        while let Poll::Ready(Some(socket)) = self.sockets.poll_recv(cx) {
            let (Some(&listener_id), Ok(local), Ok(remote), Ok(())) = (
                self.listeners.first(),
                socket.local_addr(),
                socket.peer_addr(),
                socket.set_nodelay(true),
            ) else {
                continue;
            };

            return Poll::Ready(TransportEvent::Incoming {
                listener_id,
                upgrade: ready(Ok(tcp::tokio::TcpStream(socket))),
                local_addr: multiaddr_of(local),
                send_back_addr: multiaddr_of(remote),
            });
        }
        Pin::new(&mut self.inner).poll(cx)
    }
}

/// A listener for both families reports IPv4 addresses in the form of IPv6.
fn multiaddr_of(address: SocketAddr) -> Multiaddr {
    Multiaddr::from(address.ip().to_canonical()).with(Protocol::Tcp(address.port()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_public_tcp_addresses_have_a_fallback() {
        for (address, fallback) in [
            ("/ip4/11.7.0.1/tcp/4801", Some("/ip4/11.7.0.1/tcp/443")),
            (
                "/dns/opus.example.org/tcp/4801",
                Some("/dns/opus.example.org/tcp/443"),
            ),
            ("/ip4/11.7.0.1/tcp/443", None),
            ("/ip4/11.7.0.1/udp/4801/quic-v1", None),
            ("/ip4/192.168.1.2/tcp/4801", None),
        ] {
            let expected = fallback.map(|text| text.parse().unwrap());
            assert_eq!(
                fallback_of(&address.parse().unwrap()),
                expected,
                "{address}"
            );
        }
    }

    #[tokio::test]
    async fn requests_of_browsers_stay_with_the_gateway() {
        let port = SharedPort::default();
        assert!(!port.accepts(FIRST_BYTE));

        for has_shared_key in [false, true] {
            let _tcp = port.extend(tcp::tokio::Transport::default(), has_shared_key);
            assert!(port.accepts(FIRST_BYTE) && !port.accepts(b'G'));
            assert_eq!(port.accepts(0xf0), has_shared_key);
        }
    }
}
