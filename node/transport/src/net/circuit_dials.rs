//! Queues the requests for circuits at each relay. libp2p handles ten at once on a connection, at
//! either end, and drops the rest.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures::{FutureExt, channel::oneshot::Canceled, future::BoxFuture};
use libp2p::{
    Multiaddr, PeerId,
    core::{
        Transport,
        transport::{DialOpts, ListenerId, TransportError, TransportEvent},
    },
    relay::client,
};
use tokio::sync::Semaphore;

use super::addr::relay_of;

/// Concurrent requests on one connection. The rest is for reservations.
pub(super) const REQUESTS_MAX: usize = 8;

/// libp2p's transport for circuits, with a queue for each relay.
pub(super) struct CircuitDials {
    inner: client::Transport,
    /// The relays with a dial in progress. The swarm bounds the dials.
    queues: BTreeMap<Option<PeerId>, Arc<Semaphore>>,
}

impl CircuitDials {
    pub(super) const fn new(inner: client::Transport) -> Self {
        Self {
            inner,
            queues: BTreeMap::new(),
        }
    }
}

impl Transport for CircuitDials {
    type Output = client::Connection;
    type Error = <client::Transport as Transport>::Error;
    type ListenerUpgrade = <client::Transport as Transport>::ListenerUpgrade;
    type Dial = BoxFuture<'static, Result<Self::Output, Self::Error>>;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<Self::Error>> {
        self.inner.listen_on(id, address)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.inner.remove_listener(id)
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        opts: DialOpts,
    ) -> Result<Self::Dial, TransportError<Self::Error>> {
        let relay = relay_of(&address);
        let request = self.inner.dial(address, opts)?;

        self.queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        let queue = self
            .queues
            .entry(relay)
            .or_insert_with(|| Arc::new(Semaphore::new(REQUESTS_MAX)));
        let turn = Arc::clone(queue).acquire_owned();

        let queued = async move {
            let permit = turn.await;
            // libp2p keeps the request of a cancelled dial, so its place stays taken.
            let reply = crate::task::spawn(request.inspect(move |_| drop(permit)));
            reply.await.unwrap_or_else(|_| Err(Canceled.into()))
        };
        Ok(queued.boxed())
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, Self::Error>> {
        Pin::new(&mut self.inner).poll(cx)
    }
}
