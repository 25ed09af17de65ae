//! Detects that the process behind a QUIC connection has died.
//!
//! When a process dies, its kernel resets its TCP connections, and the peers repair their overlays
//! within a round trip. QUIC has no such signal: the connection just falls silent until heartbeats
//! time out, 7 s later. The kernel does answer with ICMP *port unreachable*, but QUIC's socket
//! never sees that. So when payload stops arriving, we send one byte to the peer's port from a
//! connected socket, which does. A refusal closes the connection. Delay and loss cannot cause one,
//! so the check can be quick.
//!
//! # Limitations
//!
//! - A router may refuse datagrams from a new socket although the peer behind it is alive. Each
//!   port is therefore tested when its connection opens, and one that refuses is not watched.
//! - Heartbeats remain the only signal if ICMP is filtered, or if the whole machine fails.
//! - An attacker on the path can forge a refusal, just like a TCP reset.

use std::{
    future::pending,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use libp2p::Multiaddr;
use opus_core::BoundedQueue;
use tokio::{
    io::Interest,
    net::UdpSocket,
    sync::{Notify, watch},
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{
    net::quic::{any_port_for, socket_address},
    task::lock,
};

/// Shortest silence that causes a check.
const SILENCE_MIN: Duration = Duration::from_millis(50);
/// Longest wait for a refusal, and longest interval between two checks.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Checks end this long after the last payload in either direction.
const ACTIVE_FOR: Duration = Duration::from_secs(3);
/// Reads that are closer together belong to one burst.
const BURST_GAP: Duration = Duration::from_millis(5);
/// Ports remembered as open. Overflow: the oldest is forgotten, and dials to it are not checked.
const OPEN_MAX: usize = 256;

/// The state that all connections of a node share. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Ports {
    /// Ports that did not refuse while their peer was alive.
    open: Arc<Mutex<BoundedQueue<SocketAddr>>>,
    /// Signals each death. Nodes often die together, and a repair must not wait for a second one.
    deaths: watch::Sender<()>,
    /// Whether the addresses exist only in memory, so that no real socket may test them.
    is_emulated: bool,
}

/// The recent traffic of one connection.
#[derive(Debug)]
pub(super) struct Pulse {
    times: Mutex<PulseTimes>,
    /// Signals payload after a pause.
    resumed: Notify,
}

#[derive(Debug)]
struct PulseTimes {
    last_read: Instant,
    last_payload_read: Instant,
    /// Moving average of the time between two bursts of received payload.
    gap: Duration,
    active_until: Instant,
}

impl Default for Ports {
    fn default() -> Self {
        Self {
            open: Arc::new(Mutex::new(BoundedQueue::new(OPEN_MAX))),
            deaths: watch::channel(()).0,
            is_emulated: false,
        }
    }
}

impl Ports {
    /// Ports that never refuse, as if ICMP were filtered.
    pub fn emulated() -> Self {
        Self {
            is_emulated: true,
            ..Self::default()
        }
    }

    /// Watches a new connection, unless it is not over QUIC. The future ends if the peer dies.
    pub(super) fn watch(&self, remote: &Multiaddr) -> Option<(Arc<Pulse>, BoxFuture<'static, ()>)> {
        let port = socket_address(remote)?;
        let pulse = Arc::new(Pulse::new(Instant::now()));
        let death = self.clone().wait_for_death(port, Arc::clone(&pulse));
        Some((pulse, death.boxed()))
    }

    /// Ends with an error if nothing listens at the QUIC `address`, so that a dial can fail early.
    /// `is_direct`: no router lies between this node and the address.
    pub(crate) async fn refusal_of_dial(&self, address: &Multiaddr, is_direct: bool) -> io::Error {
        let is_open = |port: &SocketAddr| lock(&self.open).iter().any(|open| open == port);
        if let Some(port) = socket_address(address).filter(|port| is_direct || is_open(port)) {
            // Most handshakes with such peers are complete by then.
            sleep(SILENCE_MIN / 2).await;
            if !self.is_emulated && refuses(port, WAIT_MAX).await {
                return io::ErrorKind::ConnectionRefused.into();
            }
        }
        pending().await
    }

    async fn wait_for_death(self, port: SocketAddr, pulse: Arc<Pulse>) {
        let mut deaths = self.deaths.subscribe();
        let is_open = !self.is_emulated && !refuses(port, WAIT_MAX).await;
        lock(&self.open).retain(|&open| open != port);
        if !is_open {
            return pending().await;
        }
        lock(&self.open).push(port);
        loop {
            let check = async { refuses(port, pulse.wait_for_silence().await).await };
            tokio::select! {
                is_dead = check => if is_dead {
                    self.deaths.send_replace(());
                    return;
                },
                _ = deaths.changed() => if refuses(port, 4 * SILENCE_MIN).await {
                    return;
                },
            }
        }
    }
}

impl Pulse {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            times: Mutex::new(PulseTimes {
                last_read: now,
                last_payload_read: now,
                gap: SILENCE_MIN,
                active_until: now,
            }),
            resumed: Notify::new(),
        }
    }

    /// Records that bytes arrived.
    pub(super) fn on_read(&self, is_payload: bool) {
        let (now, mut times) = (Instant::now(), lock(&self.times));
        times.last_read = now;
        if is_payload {
            let gap = now - std::mem::replace(&mut times.last_payload_read, now);
            if gap >= BURST_GAP {
                times.gap = (7 * times.gap + gap.min(WAIT_MAX)) / 8;
            }
            self.activate(&mut times, now);
        }
    }

    /// When bytes last arrived, or else when the connection opened.
    pub(super) fn last_read(&self) -> Instant {
        lock(&self.times).last_read
    }

    /// Records that payload was sent.
    pub(super) fn on_payload_written(&self) {
        self.activate(&mut lock(&self.times), Instant::now());
    }

    fn activate(&self, times: &mut PulseTimes, now: Instant) {
        if std::mem::replace(&mut times.active_until, now + ACTIVE_FOR) <= now {
            self.resumed.notify_one();
        }
    }

    /// Waits until a connection that carries payload has been silent for twice its usual gap.
    /// Returns how long to wait for a refusal. That grows with the silence, so checks back off.
    async fn wait_for_silence(&self) -> Duration {
        loop {
            let (last_read, gap, active_until) = {
                let times = lock(&self.times);
                (times.last_read, times.gap, times.active_until)
            };
            let (now, due) = (Instant::now(), last_read + (2 * gap).max(SILENCE_MIN));
            if active_until <= now {
                self.resumed.notified().await;
            } else if now < due {
                sleep_until(due).await;
            } else {
                return (now - last_read).min(WAIT_MAX);
            }
        }
    }
}

/// Sends one byte to `port`, which QUIC ignores. Returns whether it is refused within `wait`;
/// otherwise takes all of that time.
async fn refuses(port: SocketAddr, wait: Duration) -> bool {
    let refusal = async {
        let error = send_byte(port).await.unwrap_or_else(Some);
        if error.is_none_or(|error| error.kind() != io::ErrorKind::ConnectionRefused) {
            pending::<()>().await;
        }
    };
    timeout(wait, refusal).await.is_ok()
}

/// Sends one byte from a new socket, and waits for the error that it may cause.
async fn send_byte(port: SocketAddr) -> io::Result<Option<io::Error>> {
    let socket = UdpSocket::bind(any_port_for(port)).await?;
    socket.connect(port).await?;
    socket.send(&[0]).await?;
    // Linux reports the error as such, and macOS as readability.
    socket.ready(Interest::ERROR | Interest::READABLE).await?;
    socket.take_error()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HANG: Duration = Duration::from_secs(60);

    async fn peer() -> (UdpSocket, Multiaddr) {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let port = socket.local_addr().unwrap().port();
        let address = format!("/ip4/127.0.0.1/udp/{port}/quic-v1");
        (socket, address.parse().unwrap())
    }

    #[tokio::test]
    #[ignore = "slow; only waits"]
    async fn silence_ends_a_connection_only_if_its_port_is_closed() {
        let ports = Ports::default();
        let ((busy, busy_at), (idle, idle_at)) = (peer().await, peer().await);
        let (pulse, busy_death) = ports.watch(&busy_at).unwrap();
        let busy_death = tokio::spawn(busy_death);
        let idle_death = tokio::spawn(ports.watch(&idle_at).unwrap().1);
        // The first test of the port, and two checks.
        for _ in 0..3 {
            pulse.on_read(true);
            timeout(HANG, busy.recv(&mut [0])).await.unwrap().unwrap();
        }
        assert!(!busy_death.is_finished() && !idle_death.is_finished());

        drop((busy, idle));
        pulse.on_payload_written();
        timeout(HANG, busy_death).await.unwrap().unwrap();
        timeout(HANG, idle_death).await.unwrap().unwrap();
        let error = timeout(HANG, ports.refusal_of_dial(&busy_at, false)).await;
        assert_eq!(error.unwrap().kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn port_that_refuses_from_the_start_is_not_trusted() {
        let ports = Ports::default();
        let (_, address) = peer().await;
        let (pulse, death) = ports.watch(&address).unwrap();
        pulse.on_read(true);
        let dial = ports.refusal_of_dial(&address, false).map(drop).boxed();
        let either = futures::future::select(death, dial);
        assert!(timeout(WAIT_MAX + 4 * SILENCE_MIN, either).await.is_err());
    }
}
