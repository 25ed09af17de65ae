//! A line that delays and drops packets, and its implementation as a UDP proxy.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use libp2p::{Multiaddr, multiaddr::Protocol};
use opus_core::{Rng, Seed};
use rand::RngExt;
use tokio::{
    net::UdpSocket,
    sync::mpsc,
    time::{Instant, sleep_until},
};

/// Handle to a proxy between a dialer and a listener.
#[derive(Clone)]
pub(crate) struct Wire {
    /// The address to dial instead of the listener's.
    pub(crate) address: Multiaddr,
    /// Enables packet loss.
    pub(crate) lossy: Arc<AtomicBool>,
}

/// Delays and drops the datagrams of all connections, in both directions.
struct Line {
    wire: Wire,
    delay: Duration,
    /// Probability that a datagram is dropped.
    drop_rate: f64,
    rng: Mutex<Rng>,
    in_flight: mpsc::Sender<Datagram>,
}

struct Datagram {
    due: Instant,
    from: Arc<UdpSocket>,
    to: SocketAddr,
    bytes: Vec<u8>,
}

impl Wire {
    /// Starts a proxy to the QUIC address `listener`, with `delay` in each direction. Once lossy,
    /// it drops the fraction `drop_rate` of all datagrams.
    pub(crate) async fn to(
        listener: &Multiaddr,
        delay: Duration,
        drop_rate: f64,
        seed: u64,
    ) -> Self {
        let front = bind().await;
        let at = front.local_addr().unwrap();
        let wire = Self {
            address: Multiaddr::from(at.ip())
                .with(Protocol::Udp(at.port()))
                .with(Protocol::QuicV1),
            lossy: Arc::default(),
        };
        let (in_flight, datagrams) = mpsc::channel(16_384);
        let line = Arc::new(Line {
            wire: wire.clone(),
            delay,
            drop_rate,
            rng: Mutex::new(Seed::new(seed).derive("wire", 0).rng()),
            in_flight,
        });
        tokio::spawn(deliver(datagrams));
        tokio::spawn(line.forward(front, socket_addr(listener)));
        wire
    }
}

impl Line {
    /// Passes the datagrams of each dialer to `listener`, through a socket for that dialer.
    async fn forward(self: Arc<Self>, front: Arc<UdpSocket>, listener: SocketAddr) {
        let mut backs = BTreeMap::new();
        while let Ok((bytes, dialer)) = receive(&front).await {
            let back = match backs.entry(dialer) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    let (line, back) = (Arc::clone(&self), bind().await);
                    tokio::spawn(line.reply(Arc::clone(&back), Arc::clone(&front), dialer));
                    new.insert(back)
                }
            };
            self.send(back, listener, bytes);
        }
    }

    /// Passes the listener's datagrams to one dialer.
    async fn reply(self: Arc<Self>, back: Arc<UdpSocket>, front: Arc<UdpSocket>, to: SocketAddr) {
        while let Ok((bytes, _)) = receive(&back).await {
            self.send(&front, to, bytes);
        }
    }

    fn send(&self, from: &Arc<UdpSocket>, to: SocketAddr, bytes: Vec<u8>) {
        if self.wire.lossy.load(Relaxed) && self.rng.lock().unwrap().random_bool(self.drop_rate) {
            return;
        }
        let (due, from) = (Instant::now() + self.delay, Arc::clone(from));
        self.in_flight
            .try_send(Datagram {
                due,
                from,
                to,
                bytes,
            })
            .unwrap();
    }
}

async fn deliver(mut datagrams: mpsc::Receiver<Datagram>) {
    while let Some(datagram) = datagrams.recv().await {
        sleep_until(datagram.due).await;
        let sent = datagram.from.send_to(&datagram.bytes, datagram.to);
        sent.await.unwrap();
    }
}

async fn receive(socket: &UdpSocket) -> io::Result<(Vec<u8>, SocketAddr)> {
    let mut buffer = [0; 2_048];
    loop {
        // A single byte only tests the port, and comes from another socket.
        if let (length @ 2.., from) = socket.recv_from(&mut buffer).await? {
            return Ok((buffer[..length].to_vec(), from));
        }
    }
}

async fn bind() -> Arc<UdpSocket> {
    Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap())
}

pub(crate) fn socket_addr(address: &Multiaddr) -> SocketAddr {
    let mut parts = address.iter();
    match (parts.next(), parts.next()) {
        (Some(Protocol::Ip4(ip)), Some(Protocol::Udp(port) | Protocol::Tcp(port))) => {
            (ip, port).into()
        }
        other => panic!("not a socket address: {other:?}"),
    }
}
