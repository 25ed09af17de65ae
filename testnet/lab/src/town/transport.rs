//! Emulated TCP between the nodes of a town.
//!
//! A dial takes one round trip. A dropped dial never ends, so the caller limits its time. After a
//! hole punch both ends are diallers, and the upgrade applies libp2p's role override.

use std::{
    collections::VecDeque,
    future::{Ready, pending, ready},
    io,
    net::SocketAddr,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use libp2p::{
    Multiaddr,
    core::{
        Transport,
        transport::{DialOpts, ListenerId, PortUse, TransportError, TransportEvent},
    },
    multiaddr::Protocol,
};
use opus_transport::net::{
    Guard,
    addr::{is_global, without_peer},
};
use tokio::{sync::mpsc, time::sleep};

use super::{
    Town,
    routers::{DialFate, PendingDial, QueuedDial},
    socket::{Binding, TownSocket},
    tcp_address,
};
use crate::{EmulatedStream, Wires};

/// Length of the accept queue, as in libp2p. Overflow: the dial is refused.
const BACKLOG: usize = 1_024;
/// Retry interval of a dial over a cut link, or to a machine without power.
const DIAL_RETRY: Duration = Duration::from_secs(1);

type TownStream = EmulatedStream<TownSocket>;
type Event = TransportEvent<Ready<io::Result<TownStream>>, io::Error>;

/// The transport of one node. It has at most one listener.
pub(super) struct TownTransport {
    town: Town,
    me: usize,
    wires: Wires,
    guard: Guard,
    listener: Option<TownListener>,
    /// One for each call that opens or closes the listener.
    events: VecDeque<Event>,
}

struct TownListener {
    id: ListenerId,
    inbound: mpsc::Receiver<QueuedDial>,
}

impl TownTransport {
    pub(super) fn new(town: Town, me: usize, wires: Wires, guard: Guard) -> Self {
        Self {
            town,
            me,
            wires,
            guard,
            listener: None,
            events: VecDeque::new(),
        }
    }
}

impl Transport for TownTransport {
    type Output = TownStream;
    type Error = io::Error;
    type ListenerUpgrade = Ready<io::Result<TownStream>>;
    type Dial = BoxFuture<'static, io::Result<TownStream>>;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        if address != self.town.listen_address(self.me) {
            return Err(TransportError::MultiaddrNotSupported(address));
        }

        let (queue, inbound) = mpsc::channel(BACKLOG);
        self.wires.routers().listeners.insert(self.me, queue);
        self.listener = Some(TownListener { id, inbound });
        self.events.push_back(Event::NewAddress {
            listener_id: id,
            listen_addr: address,
        });
        Ok(())
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        let removed = self.listener.take_if(|listener| listener.id == id);
        if removed.is_some() {
            self.events.push_back(Event::ListenerClosed {
                listener_id: id,
                reason: Ok(()),
            });
        }
        removed.is_some()
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        opts: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        let Some(remote) = socket_address(&address) else {
            return Err(TransportError::MultiaddrNotSupported(address));
        };
        if !is_global(&address) {
            return Err(TransportError::Other(io::ErrorKind::HostUnreachable.into()));
        }

        // The reachability tests depend on this record, which the daemon's transport keeps too.
        if opts.port_use == PortUse::Reuse {
            self.guard.dialled_hosts().insert(&address);
        }
        let wires = self.wires.clone();
        Ok(connect(self.town, wires, self.me, remote, opts.port_use).boxed())
    }

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Event> {
        let this = self.get_mut();
        if let Some(event) = this.events.pop_front() {
            return Poll::Ready(event);
        }

        let Some(listener) = &mut this.listener else {
            return Poll::Pending;
        };
        let Poll::Ready(Some(inbound)) = listener.inbound.poll_recv(cx) else {
            return Poll::Pending;
        };

        let socket = Binding::new(&this.wires, inbound.ends).into_socket(inbound.stream);
        let stream = EmulatedStream::new(socket, this.wires.clone(), this.me, inbound.dialler);
        Poll::Ready(Event::Incoming {
            listener_id: listener.id,
            upgrade: ready(Ok(stream)),
            local_addr: this.town.listen_address(this.me),
            send_back_addr: tcp_address(inbound.ends.remote),
        })
    }
}

fn socket_address(address: &Multiaddr) -> Option<SocketAddr> {
    let address = without_peer(address.clone());
    let parts: Vec<_> = address.iter().collect();
    let [Protocol::Ip4(ip), Protocol::Tcp(port)] = parts[..] else {
        return None;
    };
    Some(SocketAddr::new(ip.into(), port))
}

async fn connect(
    town: Town,
    wires: Wires,
    me: usize,
    remote: SocketAddr,
    port_use: PortUse,
) -> io::Result<TownStream> {
    let Some(them) = town.node_at(remote.ip()).filter(|&them| them != me) else {
        return pending().await;
    };
    let PendingDial { ends, met } = wires.routers().bind(town, me, remote, port_use);
    let binding = Binding::new(&wires, ends);

    while !wires.network().is_open(me, them) {
        sleep(DIAL_RETRY).await;
    }
    let one_way = wires.network().one_way(me, them);
    sleep(one_way).await;
    let fate = wires.routers().connect(town, ends, me, them);
    sleep(one_way).await;

    let stream = match fate {
        DialFate::Dropped => met.await.map_err(io::Error::other)?,
        DialFate::Refused => return Err(io::ErrorKind::ConnectionRefused.into()),
        DialFate::Connected(stream) => stream,
    };
    wires.count_dial();
    Ok(EmulatedStream::new(
        binding.into_socket(stream),
        wires,
        me,
        them,
    ))
}
