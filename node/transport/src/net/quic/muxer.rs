//! Presents a QUIC connection to libp2p: each substream is a bidirectional stream.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{AsyncRead, AsyncWrite, FutureExt, future::BoxFuture};
use libp2p::{
    PeerId,
    core::muxing::{StreamMuxer, StreamMuxerBox, StreamMuxerEvent},
    tls::certificate,
};
use opus_congestion::SubstreamPriority;
use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use rustls::pki_types::CertificateDer;

use super::{
    handle::QuicHandle,
    paths::{PathListing, QuicPaths},
    settings::NO_ERROR,
};
use crate::net::layers;

/// As in libp2p. It allows three attempts of the first packet.
const HANDSHAKE_MAX: Duration = Duration::from_secs(5);

type NextStream = BoxFuture<'static, Result<(SendStream, RecvStream), ConnectionError>>;

/// Completes a handshake in either role, and returns the authenticated peer.
pub(super) async fn establish(
    connecting: quinn::Connecting,
    paths: QuicPaths,
) -> io::Result<(PeerId, StreamMuxerBox)> {
    let Ok(outcome) = tokio::time::timeout(HANDSHAKE_MAX, connecting).await else {
        let cause = "the QUIC handshake timed out";
        return Err(io::Error::new(io::ErrorKind::TimedOut, cause));
    };
    let connection = outcome?;

    let Some(peer) = peer_of(&connection) else {
        return Err(io::Error::other("the peer sent no valid certificate"));
    };

    let handle = QuicHandle::new(connection.clone());
    let muxer = QuicMuxer {
        _listing: paths.list(peer, Arc::clone(&handle)),
        inbound: accept(connection.clone()),
        outbound: open(connection),
        handle,
    };
    Ok((peer, StreamMuxerBox::new(muxer)))
}

fn peer_of(connection: &Connection) -> Option<PeerId> {
    let chain: Box<Vec<CertificateDer<'_>>> = connection.peer_identity()?.downcast().ok()?;
    let certificate = certificate::parse(chain.first()?).ok()?;
    Some(certificate.peer_id())
}

fn accept(connection: Connection) -> NextStream {
    async move { connection.accept_bi().await }.boxed()
}

fn open(connection: Connection) -> NextStream {
    async move { connection.open_bi().await }.boxed()
}

struct QuicMuxer {
    handle: Arc<QuicHandle>,
    inbound: NextStream,
    outbound: NextStream,
    _listing: PathListing,
}

impl QuicMuxer {
    fn substream(&self, writer: SendStream, reader: RecvStream) -> QuicStream {
        QuicStream {
            writer,
            reader,
            handle: Arc::clone(&self.handle),
            priorities: SubstreamPriority::default(),
            priority: 0,
        }
    }
}

impl Drop for QuicMuxer {
    /// Handles and substreams in other tasks would keep the connection open.
    fn drop(&mut self) {
        self.handle.connection.close(NO_ERROR, &[]);
    }
}

impl StreamMuxer for QuicMuxer {
    type Substream = QuicStream;
    type Error = ConnectionError;

    fn poll_inbound(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<QuicStream, ConnectionError>> {
        let halves = ready!(self.inbound.poll_unpin(cx));
        self.inbound = accept(self.handle.connection.clone());
        Poll::Ready(halves.map(|(writer, reader)| self.substream(writer, reader)))
    }

    fn poll_outbound(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<QuicStream, ConnectionError>> {
        let halves = ready!(self.outbound.poll_unpin(cx));
        self.outbound = open(self.handle.connection.clone());
        Poll::Ready(halves.map(|(writer, reader)| self.substream(writer, reader)))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), ConnectionError>> {
        self.handle.connection.close(NO_ERROR, &[]);
        Poll::Ready(Ok(()))
    }

    fn poll(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Result<StreamMuxerEvent, ConnectionError>> {
        // The only event is a change of address, which ends the connection.
        Poll::Pending
    }
}

struct QuicStream {
    writer: SendStream,
    reader: RecvStream,
    handle: Arc<QuicHandle>,
    priorities: SubstreamPriority,
    priority: i32,
}

impl AsyncRead for QuicStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        AsyncRead::poll_read(Pin::new(&mut self.reader), cx, buf)
    }
}

impl AsyncWrite for QuicStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let now = self.handle.clock.now();
        let priority = self.priorities.for_write(now, buf.len());
        if std::mem::replace(&mut self.priority, priority) != priority {
            self.writer.set_priority(priority)?;
        }

        AsyncWrite::poll_write(Pin::new(&mut self.writer), cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        layers::offer(|| Some(Arc::clone(&self.handle)));
        Poll::Ready(Ok(()))
    }

    fn poll_close(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // libp2p's protocols may close a substream twice.
        let (Ok(()) | Err(quinn::ClosedStream { .. })) = self.writer.finish();
        Poll::Ready(Ok(()))
    }
}
