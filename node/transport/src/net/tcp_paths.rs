//! What the kernel has measured about the paths of a node's TCP connections.
//!
//! A late probe cannot tell a repaired packet from a busy processor, whereas the kernel counts its
//! repairs. It is asked only about the peers that somebody looks up.

use std::{
    collections::BTreeMap,
    io,
    pin::Pin,
    sync::{Arc, Mutex, OnceLock},
    task::{Context, Poll},
};

use futures::{AsyncRead, AsyncWrite};
use libp2p::{PeerId, tcp::tokio::TcpStream};
use opus_congestion::{LossGauge, PathQuality};
use opus_core::Time;

use crate::{sys::SocketId, task::lock};

/// The open TCP connections. Bounded by the connection limits, and cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct TcpPaths(Arc<Mutex<BTreeMap<PeerId, BTreeMap<SocketId, LossGauge>>>>);

/// A socket that can be listed in [`TcpPaths`].
pub(super) struct ListedSocket {
    /// It is dropped first, so the list never names a closed socket.
    _listing: Arc<SocketListing>,
    inner: TcpStream,
}

/// Keeps a socket listed, once its peer is known.
pub(super) struct SocketListing {
    paths: TcpPaths,
    socket: SocketId,
    peer: OnceLock<PeerId>,
}

impl TcpPaths {
    /// The path of the busiest connection to `peer`. Only Linux tells.
    pub fn towards(&self, now: Time, peer: PeerId) -> Option<PathQuality> {
        let mut all = lock(&self.0);
        let sampled = all.get_mut(&peer)?.iter_mut().filter_map(|(socket, loss)| {
            let counts = socket.tcp_counts()?;
            loss.update(now, counts.packets);
            Some((loss.packets(), loss.quality(counts.rtt_min, counts.rtt)))
        });

        let (_, quality) = sampled.max_by(|left, right| left.0.total_cmp(&right.0))?;
        Some(quality)
    }

    pub(super) fn watch(&self, inner: TcpStream) -> (ListedSocket, Arc<SocketListing>) {
        let listing = Arc::new(SocketListing {
            paths: self.clone(),
            socket: SocketId::of(&inner.0),
            peer: OnceLock::new(),
        });

        let socket = ListedSocket {
            _listing: Arc::clone(&listing),
            inner,
        };
        (socket, listing)
    }
}

impl SocketListing {
    /// Lists the socket after its handshake.
    pub(super) fn publish(&self, peer: PeerId) {
        // A hole punch repeats its first packet, which says nothing about the path.
        let handshake = self.socket.tcp_counts().map_or_default(|it| it.packets);

        let mut all = lock(&self.paths.0);
        let sockets = all.entry(*self.peer.get_or_init(|| peer)).or_default();
        sockets.insert(self.socket, LossGauge::after(handshake));
    }
}

impl Drop for SocketListing {
    fn drop(&mut self) {
        let mut all = lock(&self.paths.0);
        if let Some(peer) = self.peer.get()
            && let Some(sockets) = all.get_mut(peer)
            && sockets.remove(&self.socket).is_some()
            && sockets.is_empty()
        {
            all.remove(peer);
        }
    }
}

impl AsyncRead for ListedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for ListedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_close(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::AsyncWriteExt;
    use tokio::{io::AsyncReadExt, net::TcpListener};

    use super::*;

    #[tokio::test]
    #[cfg(target_os = "linux")]
    async fn socket_is_measured_from_its_handshake_until_it_closes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialled = tokio::net::TcpStream::connect(listener.local_addr().unwrap());
        let dialled = dialled.await.unwrap();
        dialled.set_nodelay(true).unwrap();
        let (mut accepted, _) = listener.accept().await.unwrap();

        let (paths, peer) = (TcpPaths::default(), PeerId::random());
        let (mut socket, listing) = paths.watch(TcpStream(dialled));
        assert_eq!(paths.towards(Time::ZERO, peer), None);

        listing.publish(peer);
        drop(listing);
        for _ in 0..200 {
            socket.write_all(&[7]).await.unwrap();
            accepted.read_u8().await.unwrap();
        }
        let path = paths.towards(Time::ZERO, peer).unwrap();
        assert!(path.loss.is_some() && !path.needs_detour, "{path:?}");

        drop(socket);
        assert!(lock(&paths.0).is_empty());
    }
}
