//! Tunnels: a client's connection on its way from a gateway to the program that serves it, over the
//! connection of their nodes.
//!
//! So it is encrypted and comes out at the node that was meant. A replica is reached wherever its
//! node is, also behind a router, and may listen for its own machine alone.
//!
//! *On the wire.* Whoever brings clients to a node opens one substream to it, with a muxer (yamux)
//! on top, since a connection carries few substreams. Each stream of the muxer is one client. It
//! begins with the service's overlay, 8 bytes, big endian; the other end connects to the program
//! and answers with one byte, [`ACCEPTED`] or any other. After that it is the client's.
//!
//! Tunnels reach no other ports than those at which a replica of a service said that it listens,
//! and for programs that the node started, those that the node itself opened for them.
//!
//! The program sees the node as its client. The node comes from its own address if the program
//! listens there, and else from loopback, where some programs trust whoever comes.
//!
//! Weaknesses. Clients share the connection with all that the nodes say to each other, so that over
//! TCP a lost packet delays both. A peer that brings clients who never read costs 256 KiB for each.

mod muxer;
mod pass;
mod seek;
mod serve;

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, PoisonError},
};

use opus_core::{Contact, NodeId, OverlayId};
use rustix::process::{Resource, getrlimit};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot},
};
use tokio_util::compat::{Compat, FuturesAsyncReadCompatExt};

use self::{muxer::Order, serve::reach};
pub(crate) use self::{pass::pass_on, seek::seek, serve::serve};
use crate::{
    runtime::Handle,
    traffic::{Counted, Payload, Why},
};

/// The libp2p protocol name.
pub const PROTOCOL: &str = "/opus/tunnel/1";

/// A program has taken the connection.
pub const ACCEPTED: u8 = 1;
/// There is none, or it does not answer.
pub const REFUSED: u8 = 0;

/// Clients of one node at another. Overflow: a further one waits, or goes to another replica.
const CLIENTS_MAX: usize = 512;

/// A place for each of so many files that the system lets the node have; at most `max`.
pub(crate) fn places_of_files(files: u64, max: u64) -> Arc<Semaphore> {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let places = (limit / files).clamp(1, max);
    Arc::new(Semaphore::new(usize::try_from(places).unwrap_or(1)))
}

/// A program that took a client.
pub(crate) enum Reached {
    /// At this node.
    Here(TcpStream),
    /// At another one. The permit is to be held as long as the client is there.
    There(Compat<Counted<yamux::Stream>>, OwnedSemaphorePermit),
}

/// The ways to other nodes. Those that nobody used for a minute are given up.
#[derive(Clone, Debug)]
pub(crate) struct Tunnels {
    handle: Handle,
    /// To the replicas of the services of this node's gateways.
    ways: Arc<Mutex<BTreeMap<NodeId, Way>>>,
}

/// To one node.
#[derive(Clone, Debug)]
struct Way {
    orders: mpsc::Sender<Order>,
    places: Arc<Semaphore>,
}

impl Tunnels {
    pub(crate) fn new(handle: Handle) -> Self {
        Self {
            handle,
            ways: Arc::default(),
        }
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Connects a client to the replica of `service` at a node; may take long. Errors: the node or
    /// its program is not reached.
    pub(crate) async fn reach(&self, to: &Contact, service: OverlayId) -> io::Result<Reached> {
        if to.id == self.handle.me() {
            return reach(service, &self.handle).await.map(Reached::Here);
        }
        let (way, place) = loop {
            let way = self.way(to, service);
            // Closed: it was given up, and there is another one now.
            if let Ok(place) = Arc::clone(&way.places).acquire_owned().await {
                break (way, place);
            }
        };
        let (order, ordered) = oneshot::channel();
        let gone = || io::Error::from(io::ErrorKind::NotConnected);
        way.orders.send(order).await.map_err(|_| gone())?;
        let mut tunnel = ordered.await.map_err(|_| gone())?.compat();
        tunnel.write_all(&service.0.to_be_bytes()).await?;
        if tunnel.read_u8().await? == ACCEPTED {
            let payload = Payload::own(service, Why::Gateway, Some(to.id));
            let tunnel = Counted::new(tunnel.into_inner(), self.handle.traffic(), Some(payload));
            Ok(Reached::There(tunnel.compat(), place))
        } else {
            Err(io::ErrorKind::ConnectionRefused.into())
        }
    }

    fn way(&self, to: &Contact, service: OverlayId) -> Way {
        let mut ways = self.ways.lock().unwrap_or_else(PoisonError::into_inner);
        ways.retain(|_, way| !way.places.is_closed());
        let open = || {
            let (orders, wanted) = mpsc::channel(1);
            let places = Arc::new(Semaphore::new(CLIENTS_MAX));
            let way = Way { orders, places };
            let (handle, places) = (self.handle.clone(), Arc::clone(&way.places));
            tokio::spawn(muxer::lead(handle, (to.clone(), service), wanted, places));
            way
        };
        ways.entry(to.id).or_insert_with(open).clone()
    }
}
