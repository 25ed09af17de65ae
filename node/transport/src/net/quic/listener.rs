//! One listening UDP port: its addresses and its incoming connections.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    task::{Context, Poll, ready},
};

use futures::{
    FutureExt, StreamExt,
    stream::{self, BoxStream},
};
use if_watch::{IfEvent, tokio::IfWatcher};
use libp2p::core::transport::{ListenerId, TransportEvent};

use super::{address::multiaddress, muxer, paths::QuicPaths, settings::NO_ERROR};
use crate::net::connections::Dial;

type ListenerEvent = TransportEvent<Dial, io::Error>;

pub(super) struct QuicListener {
    pub(super) id: ListenerId,
    endpoint: quinn::Endpoint,
    local: SocketAddr,
    addresses: BoxStream<'static, io::Result<IfEvent>>,
    /// Ends when the endpoint is closed.
    incoming: BoxStream<'static, quinn::Incoming>,
    is_closed: bool,
}

impl QuicListener {
    pub(super) fn new(id: ListenerId, endpoint: quinn::Endpoint) -> io::Result<Self> {
        let local = endpoint.local_addr()?;
        let addresses = if local.ip().is_unspecified() {
            IfWatcher::new()?.boxed()
        } else {
            stream::iter([Ok(IfEvent::Up(local.ip().into()))]).boxed()
        };

        let incoming = stream::unfold(endpoint.clone(), |endpoint| async {
            let incoming = endpoint.accept().await?;
            Some((incoming, endpoint))
        });

        Ok(Self {
            id,
            endpoint,
            local,
            addresses,
            incoming: incoming.boxed(),
            is_closed: false,
        })
    }

    /// The next event. `ListenerClosed` is the last one.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, paths: &QuicPaths) -> Poll<ListenerEvent> {
        while let Poll::Ready(Some(change)) = self.addresses.poll_next_unpin(cx) {
            if let Some(event) = self.address_event(change) {
                return Poll::Ready(event);
            }
        }

        let Some(incoming) = ready!(self.incoming.poll_next_unpin(cx)) else {
            return Poll::Ready(TransportEvent::ListenerClosed {
                listener_id: self.id,
                reason: Ok(()),
            });
        };

        // The handshake starts only once the swarm's limits have admitted the connection.
        let remote = incoming.remote_address();
        let paths = paths.clone();
        let upgrade = async move { muxer::establish(incoming.accept()?, paths).await };
        Poll::Ready(TransportEvent::Incoming {
            listener_id: self.id,
            upgrade: upgrade.boxed(),
            local_addr: multiaddress(self.local.ip(), self.local.port()),
            send_back_addr: multiaddress(remote.ip(), remote.port()),
        })
    }

    /// Closes the port, and with it all its connections.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
        self.endpoint.close(NO_ERROR, &[]);
    }

    /// The endpoint, if its packets can reach `remote`.
    pub(super) fn endpoint_towards(&self, remote: IpAddr) -> Option<&quinn::Endpoint> {
        let local = self.local.ip();
        let has_route = local.is_unspecified() || local.is_loopback() == remote.is_loopback();
        (has_route && self.has_family_of(remote) && !self.is_closed).then_some(&self.endpoint)
    }

    fn address_event(&self, change: io::Result<IfEvent>) -> Option<ListenerEvent> {
        let listener_id = self.id;
        let address_at = |ip| {
            self.has_family_of(ip)
                .then(|| multiaddress(ip, self.local.port()))
        };

        Some(match change {
            Ok(IfEvent::Up(network)) => TransportEvent::NewAddress {
                listener_id,
                listen_addr: address_at(network.addr())?,
            },
            Ok(IfEvent::Down(network)) => TransportEvent::AddressExpired {
                listener_id,
                listen_addr: address_at(network.addr())?,
            },
            Err(error) => TransportEvent::ListenerError { listener_id, error },
        })
    }

    const fn has_family_of(&self, ip: IpAddr) -> bool {
        self.local.is_ipv4() == ip.is_ipv4()
    }
}
