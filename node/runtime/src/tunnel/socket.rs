//! TCP sockets of clients and programs as ends of a proxied connection.
//!
//! A socket lingers for zero seconds until its stream has ended cleanly. Closing it earlier sends a
//! reset, even if the kernel closes it because this process was killed.

use std::{
    io,
    net::{Shutdown, SocketAddr},
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{AsyncRead, AsyncWrite};
use opus_transport::traffic::{Counted, Metered};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::Interest,
    net::{TcpListener, TcpStream},
};
use tokio_util::compat::Compat;

use super::end::{Chunk, End, Space, when_ready};
use crate::sys::{AsFd, listeners::bound};

/// Clients that wait to be accepted. The kernel may lower it.
const BACKLOG: u32 = 4_096;
/// Keepalive, which finds a dead peer after two minutes.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(60))
    .with_interval(Duration::from_secs(15))
    .with_retries(4);

/// Listens for clients, with room for a burst of them. Errors: the address cannot be bound.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = bound(address)?;
    socket.listen(BACKLOG)
}

/// Returns the next client, [`prepare`]d, and its address.
pub async fn accept(listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
    loop {
        let (client, address) = listener.accept().await?;
        if prepare(&client).is_ok() {
            // A listener on `::` sees IPv4 clients at mapped addresses.
            let ip = address.ip().to_canonical();
            return Ok((client, SocketAddr::new(ip, address.port())));
        }
    }
}

/// Whether the other side has reset the connection, or keepalive has found it dead.
pub fn has_left(socket: &TcpStream) -> bool {
    socket.peer_addr().is_err()
}

/// Sets the options of a proxied socket. From here on, dropping it cuts.
pub fn prepare(socket: &TcpStream) -> io::Result<()> {
    let options = SockRef::from(socket);
    options.set_linger(Some(Duration::ZERO))?;
    options.set_tcp_nodelay(true)?;
    options.set_tcp_keepalive(&KEEPALIVE)
}

fn finish(socket: &TcpStream) -> io::Result<()> {
    let options = SockRef::from(socket);
    options.set_linger(None)?;
    options.shutdown(Shutdown::Write)
}

fn check(socket: &TcpStream) -> io::Result<()> {
    socket.take_error()?.map_or(Ok(()), Err)
}

/// A socket that has been [`prepare`]d.
impl End for TcpStream {
    fn poll_read(&mut self, cx: &mut Context<'_>, mut to: Space<'_>) -> Poll<io::Result<usize>> {
        when_ready(
            || self.poll_read_ready(cx),
            || self.try_io(Interest::READABLE, || to.receive(self.as_fd(), usize::MAX)),
        )
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, from: Chunk<'_>) -> Poll<io::Result<usize>> {
        let send = || match from {
            Chunk::Memory(bytes) => self.try_write(bytes),
            Chunk::Pipe(pipe, count) => {
                self.try_io(Interest::WRITABLE, || pipe.drain(self.as_fd(), count))
            }
        };
        when_ready(|| self.poll_write_ready(cx), send)
    }

    fn poll_finish(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(finish(self))
    }

    fn check(&mut self) -> io::Result<()> {
        check(self)
    }

    fn can_splice(&self) -> bool {
        true
    }
}

/// The [`prepare`]d socket of a gateway's client, behind the node's meter.
pub(crate) type MeteredClient = Counted<Metered<Compat<TcpStream>>>;

impl End for MeteredClient {
    fn poll_read(&mut self, cx: &mut Context<'_>, to: Space<'_>) -> Poll<io::Result<usize>> {
        AsyncRead::poll_read(Pin::new(self), cx, to.memory()?)
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, from: Chunk<'_>) -> Poll<io::Result<usize>> {
        AsyncWrite::poll_write(Pin::new(self), cx, from.memory()?)
    }

    fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(AsyncWrite::poll_flush(Pin::new(&mut *self), cx))?;
        Poll::Ready(finish(self.get_ref().get_ref().get_ref()))
    }

    fn check(&mut self) -> io::Result<()> {
        check(self.get_ref().get_ref().get_ref())
    }
}
