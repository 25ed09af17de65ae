//! A line that delays and drops packets, and its implementation as a UDP proxy.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use libp2p::{Multiaddr, multiaddr::Protocol};
use opus_core::{Rng, Seed};
use rand::RngExt;
use tokio::{
    net::UdpSocket,
    time::{Instant, sleep_until},
};

/// Handle to a proxy between a dialer and a listener.
#[derive(Clone)]
pub(crate) struct Wire {
    /// The address to dial instead of the listener's.
    pub(crate) address: Multiaddr,
    /// Enables packet loss.
    pub(crate) lossy: Arc<AtomicBool>,
    /// Number of dropped packets.
    pub(crate) lost: Arc<AtomicU64>,
}

struct Proxy {
    /// The sockets that face the dialer and the listener.
    ends: [UdpSocket; 2],
    /// Addresses of the dialer and the listener, once known.
    addresses: [Option<SocketAddr>; 2],
    delay: Duration,
    /// Probability that a datagram is dropped.
    drop_rate: f64,
    rng: Rng,
    /// Delayed datagrams: due time, destination and content.
    in_flight: VecDeque<(Instant, usize, Vec<u8>)>,
    lossy: Arc<AtomicBool>,
    lost: Arc<AtomicU64>,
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
        let ends = [bind().await, bind().await];
        let front = ends[0].local_addr().unwrap();
        let (lossy, lost) = (Arc::default(), Arc::default());
        let proxy = Proxy {
            ends,
            addresses: [None, Some(socket_addr(listener))],
            delay,
            drop_rate,
            rng: Seed::new(seed).derive("wire", 0).rng(),
            in_flight: VecDeque::new(),
            lossy: Arc::clone(&lossy),
            lost: Arc::clone(&lost),
        };
        tokio::spawn(proxy.run());
        let address = Multiaddr::from(front.ip())
            .with(Protocol::Udp(front.port()))
            .with(Protocol::QuicV1);
        Self {
            address,
            lossy,
            lost,
        }
    }
}

impl Proxy {
    async fn run(mut self) {
        let mut buffers = [[0; 2_048]; 2];
        loop {
            let [dialler, listener] = &mut buffers;
            let next = self.in_flight.front().map(|(due, ..)| *due);
            let due = async {
                match next {
                    Some(due) => sleep_until(due).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = due => self.deliver().await,
                got = self.ends[0].recv_from(dialler) => {
                    let (length, from) = got.unwrap();
                    // A single byte only tests the port, and comes from another socket.
                    if length > 1 {
                        self.addresses[0] = Some(from);
                        self.take(1, &dialler[..length]);
                    }
                }
                got = self.ends[1].recv_from(listener) => {
                    if let (length @ 2.., _) = got.unwrap() {
                        self.take(0, &listener[..length]);
                    }
                }
            }
        }
    }

    fn take(&mut self, to: usize, datagram: &[u8]) {
        if self.lossy.load(Relaxed) && self.rng.random_bool(self.drop_rate) {
            self.lost.fetch_add(1, Relaxed);
            return;
        }
        let due = Instant::now() + self.delay;
        self.in_flight.push_back((due, to, datagram.to_vec()));
    }

    async fn deliver(&mut self) {
        if let Some((_, to, datagram)) = self.in_flight.pop_front()
            && let Some(address) = self.addresses[to]
        {
            self.ends[to].send_to(&datagram, address).await.unwrap();
        }
    }
}

async fn bind() -> UdpSocket {
    UdpSocket::bind("127.0.0.1:0").await.unwrap()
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
