//! Resolves names with the system's current settings. libp2p reads `resolv.conf` and `hosts` once,
//! but they change when a machine boots or a laptop moves.

use std::{
    io,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use libp2p::{
    Multiaddr,
    core::transport::{DialOpts, ListenerId, Transport, TransportError, TransportEvent},
    dns,
};
use web_time::Instant;

use crate::net::connections::{Connections, Dial};

/// Minimum interval between two readings of the settings.
const READ_INTERVAL: Duration = Duration::from_secs(5);

/// Makes DNS transports that share one set of sockets.
pub(super) struct Resolvers {
    sockets: SharedSockets,
    read_at: Instant,
    /// Whether the last reading found a name server.
    has_server: bool,
}

impl Resolvers {
    pub(super) fn new(sockets: Connections) -> Self {
        Self {
            sockets: SharedSockets(Arc::new(Mutex::new(sockets))),
            read_at: Instant::now(),
            has_server: true,
        }
    }

    /// A transport with the current settings. Without a name server, it still uses `hosts`.
    pub(super) fn read(&mut self) -> Connections {
        self.read_at = Instant::now();
        let system = dns::tokio::Transport::system(self.sockets.clone());
        let had_server = std::mem::replace(&mut self.has_server, system.is_ok());
        let transport = system.unwrap_or_else(|error| {
            if had_server {
                tracing::warn!(%error, "no DNS resolver: names need a server in /etc/resolv.conf");
            }
            let config = dns::ResolverConfig::from_parts(None, Vec::new(), Vec::new());
            let options = dns::ResolverOpts::default();
            dns::tokio::Transport::custom(self.sockets.clone(), config, options)
        });
        transport.boxed()
    }

    pub(super) fn is_stale(&self) -> bool {
        self.read_at.elapsed() >= READ_INTERVAL
    }
}

#[derive(Clone)]
struct SharedSockets(Arc<Mutex<Connections>>);

impl SharedSockets {
    fn lock(&self) -> MutexGuard<'_, Connections> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Transport for SharedSockets {
    type Output = <Connections as Transport>::Output;
    type Error = io::Error;
    type ListenerUpgrade = Dial;
    type Dial = Dial;

    fn listen_on(
        &mut self,
        id: ListenerId,
        at: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        self.lock().listen_on(id, at)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.lock().remove_listener(id)
    }

    fn dial(&mut self, to: Multiaddr, opts: DialOpts) -> Result<Dial, TransportError<io::Error>> {
        self.lock().dial(to, opts)
    }

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<TransportEvent<Dial, io::Error>> {
        Pin::new(&mut *self.lock()).poll(cx)
    }
}
