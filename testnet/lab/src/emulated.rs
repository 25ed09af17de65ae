//! A transport whose links have the delays, losses and cuts of an emulated network.
//!
//! It wraps a byte-stream transport below the upgrade, so Noise, yamux and all substreams share the
//! link. Each end delays the data that it reads. An in-process listener cannot identify the
//! dialler, so the dialler first writes its node index. With tokio's clock paused, a simulated hour
//! takes seconds.

use std::{
    collections::VecDeque,
    io,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, FutureExt, future::BoxFuture};
use libp2p::{
    Multiaddr,
    core::{
        Transport,
        transport::{DialOpts, ListenerId, TransportError, TransportEvent},
    },
    multiaddr::Protocol,
};
use opus_core::{Seed, Time};
use opus_net::{Fate, Network};
use opus_transport::task::lock;
use tokio::time::{Instant, Sleep};

use crate::{Town, packets::HostState, town::routers::Routers};

/// Maximum bytes in flight per stream and direction. Beyond it, the writer blocks.
const FLIGHT_BYTES_MAX: usize = 1 << 20;
/// Size of the read buffer. It lives on the stack, because one per connection would dominate a
/// large lab's memory.
const CHUNK_BYTES: usize = 8 << 10;
/// Retry interval of a stream over a cut link, as in TCP.
const HELD_RETRY: Duration = Duration::from_millis(100);

/// The network and its clock, shared by all nodes of a lab.
#[derive(Clone, Debug)]
pub struct Wires {
    network: Arc<Mutex<Network>>,
    start: Instant,
    port_base: u64,
    carried: Arc<Mutex<OnLinks>>,
    hosts: Arc<Mutex<Vec<HostState>>>,
    node_traffic: Arc<Mutex<Vec<NodeTraffic>>>,
    town: Option<Town>,
    /// Whether the nodes of the town listen for QUIC instead of TCP.
    has_quic: bool,
    routers: Arc<Mutex<Routers>>,
}

/// The traffic that one node has sent and received, from [`Wires::node_traffic`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeTraffic {
    /// Counted like [`OnLinks::bytes`].
    pub bytes: u64,
    /// Counted like [`OnLinks::writes`].
    pub packets: u64,
}

/// The traffic on all links in both directions, from [`Wires::carried`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OnLinks {
    /// Bytes including Noise and yamux overhead, but excluding TCP and IP headers.
    pub bytes: u64,
    /// Number of chunks read from the links, which approximates the packets with a payload.
    pub writes: u64,
    /// Number of successful dials.
    pub dials: u64,
}

impl Wires {
    /// `port_base`: the memory address of node i is `port_base + i`.
    pub fn new(network: Network, port_base: u64, seed: Seed) -> Self {
        let hosts = (0..network.len()).map(|node| HostState::new(seed.derive("host", node as u64)));
        let node_traffic = vec![NodeTraffic::default(); network.len()];
        Self {
            network: Arc::new(Mutex::new(network)),
            start: Instant::now(),
            port_base,
            carried: Arc::default(),
            hosts: Arc::new(Mutex::new(hosts.collect())),
            node_traffic: Arc::new(Mutex::new(node_traffic)),
            town: None,
            has_quic: false,
            routers: Arc::default(),
        }
    }

    pub(crate) fn of_town(network: Network, town: Town, has_quic: bool, seed: Seed) -> Self {
        Self {
            town: Some(town),
            has_quic,
            ..Self::new(network, 0, seed)
        }
    }

    /// Returns the traffic of each node so far.
    pub fn node_traffic(&self) -> Vec<NodeTraffic> {
        lock(&self.node_traffic).clone()
    }

    /// Returns the traffic on all links so far.
    pub fn carried(&self) -> OnLinks {
        *self.counters()
    }

    /// The network, to cut and repair.
    pub fn network(&self) -> MutexGuard<'_, Network> {
        self.network.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The moment on the lab's clock.
    pub fn now(&self) -> Time {
        Time::ZERO + self.start.elapsed()
    }

    /// The address on which a node listens.
    pub fn address(&self, node: usize) -> Multiaddr {
        match self.town {
            Some(town) if self.has_quic => town.quic_address(node),
            Some(town) => town.listen_address(node),
            None => Protocol::Memory(self.port_base + node as u64).into(),
        }
    }

    pub(crate) fn count_write(&self, from: usize, to: usize, bytes: usize) {
        let mut counters = self.counters();
        counters.bytes += bytes as u64;
        counters.writes += 1;

        let mut traffic = lock(&self.node_traffic);
        for node in [from, to] {
            traffic[node].bytes += bytes as u64;
            traffic[node].packets += 1;
        }
    }

    pub(crate) fn count_dial(&self) {
        self.counters().dials += 1;
    }

    pub(crate) const fn town(&self) -> Option<Town> {
        self.town
    }

    pub(crate) fn routers(&self) -> MutexGuard<'_, Routers> {
        lock(&self.routers)
    }

    fn counters(&self) -> MutexGuard<'_, OnLinks> {
        self.carried.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn hosts(&self) -> MutexGuard<'_, Vec<HostState>> {
        lock(&self.hosts)
    }

    /// The zero of the lab's clock.
    pub(crate) const fn started(&self) -> Instant {
        self.start
    }

    pub(crate) fn node_at(&self, address: &Multiaddr) -> Option<usize> {
        let Protocol::Memory(port) = address.iter().next()? else {
            return None;
        };
        usize::try_from(port.checked_sub(self.port_base)?).ok()
    }
}

/// The wrapped transport of one node.
///
/// Dropping it removes its listeners. libp2p's in-process transport does not do that itself, and a
/// restarted node needs its address back.
#[derive(Debug)]
pub struct EmulatedTransport<T: Transport> {
    inner: T,
    listeners: Vec<ListenerId>,
    me: usize,
    wires: Wires,
}

impl<T: Transport> EmulatedTransport<T> {
    /// The transport of node `me`.
    pub fn new(inner: T, me: usize, wires: Wires) -> Self {
        Self {
            inner,
            listeners: Vec::new(),
            me,
            wires,
        }
    }
}

impl<T: Transport> Drop for EmulatedTransport<T> {
    fn drop(&mut self) {
        for id in self.listeners.drain(..) {
            self.inner.remove_listener(id);
        }
    }
}

/// A connection over an emulated link.
#[derive(Debug)]
pub struct EmulatedStream<S> {
    inner: S,
    wires: Wires,
    me: usize,
    them: usize,
    flight: VecDeque<(Time, Bytes)>,
    flight_bytes: usize,
    /// When the end of the stream arrives, once the other side closed it.
    ends_at: Option<Time>,
    /// Data that is held back until a cut link is repaired.
    held: Option<Bytes>,
    timer: Pin<Box<Sleep>>,
}

impl<S: AsyncRead + Unpin> EmulatedStream<S> {
    pub(crate) fn new(inner: S, wires: Wires, me: usize, them: usize) -> Self {
        Self {
            inner,
            wires,
            me,
            them,
            flight: VecDeque::new(),
            flight_bytes: 0,
            ends_at: None,
            held: None,
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
        }
    }

    /// Reads from the inner stream and schedules the data's arrival.
    fn take_off(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while self.ends_at.is_none() && self.flight_bytes < FLIGHT_BYTES_MAX {
            let bytes = match self.held.take() {
                Some(bytes) => bytes,
                None => match self.read_chunk(cx) {
                    Poll::Pending => return Ok(()),
                    Poll::Ready(bytes) => bytes?,
                },
            };
            let now = self.wires.now();
            let fate = self
                .wires
                .network()
                .send_in_order(now, self.them, self.me, bytes.len());
            match fate {
                Fate::Deliver(at) | Fate::Twice(at, _) if bytes.is_empty() => {
                    self.ends_at = Some(at);
                }
                Fate::Deliver(at) | Fate::Twice(at, _) => {
                    self.wires.count_write(self.them, self.me, bytes.len());
                    self.flight_bytes += bytes.len();
                    self.flight.push_back((at, bytes));
                }
                Fate::Lost => return Err(io::ErrorKind::ConnectionReset.into()),
                Fate::Held => {
                    self.held = Some(bytes);
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// The next bytes of the inner stream; empty at its end.
    fn read_chunk(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        let mut chunk = [0; CHUNK_BYTES];
        let read = ready!(Pin::new(&mut self.inner).poll_read(cx, &mut chunk));
        // Treat an error as a close, which arrives after the data in flight.
        let count = read.unwrap_or(0);
        Poll::Ready(Ok(Bytes::copy_from_slice(&chunk[..count])))
    }

    /// Returns the time of the next arrival or retry.
    fn next_at(&self) -> Option<Time> {
        let arrival = self.flight.front().map(|(at, _)| *at).or(self.ends_at);
        let retry = self.held.as_ref().map(|_| self.wires.now() + HELD_RETRY);
        arrival.into_iter().chain(retry).min()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for EmulatedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        loop {
            this.take_off(cx)?;
            let now = this.wires.now();
            if let Some((at, bytes)) = this.flight.front_mut() {
                if *at <= now {
                    let count = bytes.len().min(out.len());
                    out[..count].copy_from_slice(&bytes[..count]);
                    bytes.advance(count);
                    if bytes.is_empty() {
                        this.flight.pop_front();
                    }
                    this.flight_bytes -= count;
                    return Poll::Ready(Ok(count));
                }
            } else if this.ends_at.is_some_and(|at| at <= now) {
                return Poll::Ready(Ok(0));
            }
            let Some(at) = this.next_at() else {
                return Poll::Pending;
            };
            this.timer.as_mut().reset(Instant::now() + (at - now));
            ready!(this.timer.as_mut().poll(cx));
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for EmulatedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_close(cx)
    }
}

impl<T> Transport for EmulatedTransport<T>
where
    T: Transport + Unpin,
    T::Output: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    T::Dial: Send + 'static,
    T::ListenerUpgrade: Send + 'static,
    T::Error: Send + Sync + 'static,
{
    type Output = EmulatedStream<T::Output>;
    type Error = io::Error;
    type ListenerUpgrade = BoxFuture<'static, io::Result<Self::Output>>;
    type Dial = BoxFuture<'static, io::Result<Self::Output>>;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        self.inner
            .listen_on(id, address)
            .map_err(|error| error.map(io::Error::other))?;
        self.listeners.push(id);
        Ok(())
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.inner.remove_listener(id)
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        opts: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        let Some(them) = self.wires.node_at(&address) else {
            return Err(TransportError::MultiaddrNotSupported(address));
        };
        let dial = self
            .inner
            .dial(address, opts)
            .map_err(|error| error.map(io::Error::other))?;
        let (me, wires) = (self.me, self.wires.clone());
        let connect = async move {
            let mut stream = dial.await.map_err(io::Error::other)?;
            stream.write_all(&(me as u64).to_be_bytes()).await?;
            stream.flush().await?;
            wires.count_dial();
            Ok(EmulatedStream::new(stream, wires, me, them))
        };
        Ok(connect.boxed())
    }

    fn poll(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        let this = self.get_mut();
        let (me, wires) = (this.me, this.wires.clone());
        let accept = move |upgrade: T::ListenerUpgrade| {
            async move {
                let mut stream = upgrade.await.map_err(io::Error::other)?;
                let mut preamble = [0; 8];
                stream.read_exact(&mut preamble).await?;
                let them = usize::try_from(u64::from_be_bytes(preamble));
                let them = them.map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?;
                Ok(EmulatedStream::new(stream, wires, me, them))
            }
            .boxed()
        };
        let event = ready!(Pin::new(&mut this.inner).poll(cx));
        Poll::Ready(event.map_upgrade(accept).map_err(io::Error::other))
    }
}
