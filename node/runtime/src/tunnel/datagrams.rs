//! UDP flows as ends of a proxied connection.
//!
//! Proxies and tunnels carry bytes. Between its two ends, each datagram is therefore preceded by
//! its length, a big-endian `u16`.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::{
    FutureExt, Sink, Stream, StreamExt, future::OptionFuture, sink, stream, stream::BoxStream,
};
use opus_ipc::tunnel::{DATAGRAM_MAX, Tunnel};
use tokio::{io::AsyncWriteExt, net::UdpSocket, time::sleep};
use tokio_util::sync::CancellationToken;

use super::end::{Chunk, End, Space};

/// Size of a datagram's length, bytes.
const PREFIX: usize = size_of::<u16>();
/// Time for which a program's replies are still forwarded after the client has ended the flow.
const LAST_REPLIES: Duration = Duration::from_secs(1);

/// An end that sends and receives datagrams.
pub(super) struct Datagrams {
    incoming: BoxStream<'static, io::Result<Bytes>>,
    /// `None` ends the flow cleanly.
    outgoing: Pin<Box<dyn Sink<Option<Bytes>, Error = io::Error> + Send>>,
    /// The unread part of the last incoming datagram, with its length.
    unread: Bytes,
    /// The first part of the next outgoing datagram, with its length.
    partial: BytesMut,
    is_finished: bool,
}

impl Datagrams {
    /// The end for a client's tunnel.
    pub(super) fn of_tunnel(tunnel: Tunnel) -> Self {
        let (reader, writer) = tunnel.split();
        let incoming = stream::try_unfold(reader, |mut reader| async move {
            Ok(reader.datagram().await?.map(|datagram| (datagram, reader)))
        });
        let outgoing = sink::unfold(writer, |mut writer, datagram: Option<Bytes>| async move {
            match datagram {
                Some(datagram) => writer.datagram(&datagram).await?,
                None => writer.shutdown().await?,
            }
            Ok(writer)
        });
        Self::new(incoming.boxed(), Box::pin(outgoing))
    }

    /// The end for a socket that is connected to a program. It is cut if the port is closed.
    pub(super) fn of_socket(socket: UdpSocket) -> Self {
        let socket = Arc::new(socket);
        let incoming = stream::try_unfold(Arc::clone(&socket), |socket| async move {
            let mut datagram = BytesMut::with_capacity(DATAGRAM_MAX);
            socket.recv_buf(&mut datagram).await?;
            Ok(Some((datagram.freeze(), socket)))
        });
        Self::of_program(incoming, move |datagram| {
            let socket = Arc::clone(&socket);
            async move { send(&socket, &datagram).await }
        })
    }

    /// The end for a program, which cannot end a flow itself.
    pub(super) fn of_program<F: Future<Output = io::Result<()>> + Send + 'static>(
        incoming: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
        send: impl Fn(Bytes) -> F + Send + 'static,
    ) -> Self {
        let finished = CancellationToken::new();
        let over = finished.clone().cancelled_owned();
        let incoming = incoming.take_until(async move {
            over.await;
            sleep(LAST_REPLIES).await;
        });
        let outgoing = sink::unfold((), move |(), datagram: Option<Bytes>| {
            if datagram.is_none() {
                finished.cancel();
            }
            OptionFuture::from(datagram.map(&send)).map(|sent| sent.unwrap_or(Ok(())))
        });
        Self::new(incoming.boxed(), Box::pin(outgoing))
    }

    fn new(
        incoming: BoxStream<'static, io::Result<Bytes>>,
        outgoing: Pin<Box<dyn Sink<Option<Bytes>, Error = io::Error> + Send>>,
    ) -> Self {
        Self {
            incoming,
            outgoing,
            unread: Bytes::new(),
            partial: BytesMut::new(),
            is_finished: false,
        }
    }

    /// Bytes until the length, or else the datagram, in `partial` is complete.
    fn missing(&self) -> usize {
        let length = self.partial.first_chunk().copied().map(u16::from_be_bytes);
        PREFIX + usize::from(length.unwrap_or(0)) - self.partial.len()
    }
}

/// Sends a datagram, or drops it if it is too long or the kernel has no room.
async fn send(socket: &UdpSocket, datagram: &[u8]) -> io::Result<()> {
    match socket.send(datagram).await {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

impl End for Datagrams {
    fn poll_read(&mut self, cx: &mut Context<'_>, to: Space<'_>) -> Poll<io::Result<usize>> {
        if self.unread.is_empty() {
            let Some(datagram) = ready!(self.incoming.poll_next_unpin(cx)?) else {
                return Poll::Ready(Ok(0));
            };
            let mut prefixed = BytesMut::with_capacity(PREFIX + datagram.len());
            prefixed.put_u16(u16::try_from(datagram.len()).map_err(io::Error::other)?);
            prefixed.put(datagram);
            self.unread = prefixed.freeze();
        }
        let to = to.memory()?;
        let count = to.len().min(self.unread.len());
        self.unread.copy_to_slice(&mut to[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, from: Chunk<'_>) -> Poll<io::Result<usize>> {
        ready!(self.outgoing.as_mut().poll_ready(cx))?;
        let count = self.missing().min(from.len());
        self.partial.put(&from.memory()?[..count]);
        if self.missing() == 0 {
            let datagram = std::mem::take(&mut self.partial).freeze().slice(PREFIX..);
            self.outgoing.as_mut().start_send(Some(datagram))?;
        }
        Poll::Ready(Ok(count))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.outgoing.as_mut().poll_flush(cx)
    }

    fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_finished {
            ready!(self.outgoing.as_mut().poll_ready(cx))?;
            self.outgoing.as_mut().start_send(None)?;
            self.is_finished = true;
        }
        self.poll_flush(cx)
    }
}
