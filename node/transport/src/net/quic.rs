//! A libp2p transport over quinn, with the usual `/quic-v1` on the wire.
//!
//! libp2p's own transport hides quinn: its congestion control, its cipher and its statistics.
//!
//! A hole punch needs no code here. Both ends dial from their listening ports, and each answers the
//! other's handshake.

mod address;
mod congestion;
mod handle;
mod host;
mod listener;
mod muxer;
mod paths;
mod settings;
#[cfg(test)]
mod tests;
mod timed;

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    pin::Pin,
    task::{Context, Poll, Waker},
};

use futures::FutureExt;
use libp2p::{
    Multiaddr, PeerId,
    core::{
        Transport,
        muxing::StreamMuxerBox,
        transport::{DialOpts, ListenerId, PortUse, TransportError, TransportEvent},
    },
};

pub(crate) use self::address::{any_port_for, socket_address};
pub(crate) use self::handle::QuicHandle;
use self::listener::QuicListener;
pub(super) use self::settings::{QuicOptions, QuicSettings};
pub use self::{handle::Inbox, host::EmulatedHost, paths::QuicPaths};
use super::connections::Dial;

/// With an address as the name, rustls sends none, as libp2p's specification requires.
const SERVER_NAME: &str = "0.0.0.0";

pub(super) struct QuicTransport {
    settings: QuicSettings,
    paths: QuicPaths,
    /// One for each address in the configuration.
    listeners: Vec<QuicListener>,
    /// For dials that no listener can make, by their wildcard address: one for each family.
    diallers: BTreeMap<SocketAddr, quinn::Endpoint>,
    waker: Waker,
}

impl QuicTransport {
    /// Each connection is listed in `paths` while it is open.
    pub(super) fn new(settings: QuicSettings, paths: QuicPaths) -> Self {
        Self {
            settings,
            paths,
            listeners: Vec::new(),
            diallers: BTreeMap::new(),
            waker: Waker::noop().clone(),
        }
    }

    fn endpoint_for(&mut self, remote: SocketAddr, port: PortUse) -> io::Result<quinn::Endpoint> {
        let any_port = any_port_for(remote);
        if port == PortUse::New {
            return self.settings.bind_dialler(any_port);
        }

        let mut listeners = self.listeners.iter();
        let listening = listeners.find_map(|listener| listener.endpoint_towards(remote.ip()));
        if let Some(endpoint) = listening.or_else(|| self.diallers.get(&any_port)) {
            return Ok(endpoint.clone());
        }

        let endpoint = self.settings.bind_dialler(any_port)?;
        self.diallers.insert(any_port, endpoint.clone());
        Ok(endpoint)
    }
}

impl Transport for QuicTransport {
    type Output = (PeerId, StreamMuxerBox);
    type Error = io::Error;
    type ListenerUpgrade = Dial;
    type Dial = Dial;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        let Some(local) = socket_address(&address) else {
            return Err(TransportError::MultiaddrNotSupported(address));
        };

        let endpoint = self.settings.bind_listener(local);
        let listener = endpoint.and_then(|endpoint| QuicListener::new(id, endpoint));
        self.listeners
            .push(listener.map_err(TransportError::Other)?);

        self.diallers.remove(&any_port_for(local));
        self.waker.wake_by_ref();
        Ok(())
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        let found = self.listeners.iter_mut().find(|listener| listener.id == id);
        found.map(QuicListener::close).is_some()
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        opts: DialOpts,
    ) -> Result<Dial, TransportError<io::Error>> {
        let remote = match socket_address(&address) {
            Some(remote) if remote.port() != 0 && !remote.ip().is_unspecified() => remote,
            Some(_) | None => return Err(TransportError::MultiaddrNotSupported(address)),
        };

        let endpoint = self.endpoint_for(remote, opts.port_use);
        let endpoint = endpoint.map_err(TransportError::Other)?;
        let paths = self.paths.clone();

        // No packet may leave before the first poll, because callers delay and drop dials.
        let dial = async move {
            let connecting = endpoint.connect(remote, SERVER_NAME);
            muxer::establish(connecting.map_err(io::Error::other)?, paths).await
        };
        Ok(dial.boxed())
    }

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<TransportEvent<Dial, io::Error>> {
        let this = self.get_mut();
        for index in 0..this.listeners.len() {
            if let Poll::Ready(event) = this.listeners[index].poll(cx, &this.paths) {
                if matches!(event, TransportEvent::ListenerClosed { .. }) {
                    this.listeners.remove(index);
                }
                return Poll::Ready(event);
            }
        }

        this.waker.clone_from(cx.waker());
        Poll::Pending
    }
}
