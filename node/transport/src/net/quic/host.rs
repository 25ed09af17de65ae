//! The sockets, clock and randomness of QUIC, where the packet lab replaces the machine.

use std::{fmt::Debug, io, net::SocketAddr, sync::Arc, time::Instant};

use quinn::AsyncUdpSocket;

/// A machine that exists only in memory.
pub trait EmulatedHost: Debug + Send + Sync {
    /// Opens a socket. Port 0 selects a free port.
    fn bind(&self, local: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>>;

    /// The moment at which the wall clock of all hosts shows zero.
    fn epoch(&self) -> Instant;

    /// The seed of quinn's random choices, such as the packet numbers that it skips.
    fn seed(&self) -> [u8; 32];
}
