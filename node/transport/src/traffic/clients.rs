//! Applies the limits to gateway clients, whose sockets the kernel buffers unmetered.

use std::io;

use opus_swarm::meter::{Priority, Transport, Zone};
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio_util::compat::{Compat, TokioAsyncReadCompatExt};

use super::{Traffic, stream::Metered};

/// Bytes that a client's socket may hold unsent under an owner's limit. They are counted when they
/// are written, so a client that pauses and resumes would otherwise get megabytes in one burst.
const UNSENT_BYTES_MAX: u32 = 16 << 10;

/// The terms on which the node serves clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Admission {
    /// Whether the month has budget for clients. If not, gateways close.
    pub is_open: bool,
    /// Maximum concurrent clients under the memory limit. 0 while the node is short of memory.
    pub clients_max: usize,
    /// Bytes by which the windows of the tunnels to one node may grow together.
    pub window_growth: usize,
    /// Receive buffer of a client's socket, bytes. `None` without an owner's limit on traffic.
    pub receive_buffer: Option<usize>,
}

impl Default for Admission {
    /// No limits.
    fn default() -> Self {
        Self {
            is_open: true,
            clients_max: usize::MAX,
            window_growth: usize::MAX,
            receive_buffer: None,
        }
    }
}

/// Meters the socket of a client, at the priority of local programs. Also returns whether the
/// client is on another machine.
///
/// Errors: the socket is not connected.
pub fn metered_socket(
    socket: TcpStream,
    traffic: &Traffic,
) -> io::Result<(Metered<Compat<TcpStream>>, bool)> {
    let route = traffic.route_to(socket.peer_addr()?.ip(), Transport::Tcp);
    let is_remote = route.zone != Zone::Loopback;
    traffic.meter().count_handshake(route, false);
    let buffer = traffic.admission().borrow().receive_buffer;
    if let Some(bytes) = buffer.filter(|_| is_remote) {
        let options = SockRef::from(&socket);
        options.set_recv_buffer_size(bytes)?;
        crate::sys::limit_unsent(&options, UNSENT_BYTES_MAX)?;
    }
    let metered = Metered::new(socket.compat(), traffic, route, Priority::Local);
    Ok((metered, is_remote))
}
