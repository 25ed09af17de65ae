//! The traffic of a node: metered on the wire, and attributed to applications.
//!
//! Every substream, gateway socket and datagram passes the [`Meter`], which counts wire bytes and
//! enforces the limits. Senders of payload also record its application in a [`Tally`]. The node's
//! loop folds these records into the [`Activity`] that `status` reports.
//!
//! The node limits its download by not reading. It also announces a rate to each sender of frames,
//! so that frames wait at the sender instead of in the transport's window. Acknowledgements always
//! get half of the upload limit, so a very low upload limit slows downloads too.
//!
//! Limitations: frames for one peer share a channel, and wait with the highest priority among them.
//! Connections that this node makes through a circuit relay have the priority of control messages.

mod activity;
mod clients;
mod ports;
mod stale;
mod stream;
mod tally;
mod timed;
mod transport;
mod zones;

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use libp2p::{Multiaddr, PeerId};
use opus_congestion::PathQuality;
use opus_core::{NodeId, Time};
use opus_site::lending::NARROW_BYTES_PER_S;
use opus_swarm::meter::{Direction, Meter, Route, Transport, Zone};
use tokio::sync::watch;

use self::zones::Zones;
pub use self::{
    activity::{Activity, AppBytes, AppTable, PastRates},
    clients::Admission,
    tally::{Payload, SendReason, Tally},
};
pub use self::{
    clients::metered_socket,
    ports::Ports,
    stream::{Counted, Metered},
    timed::timed_transport,
    transport::metered,
};
use crate::{
    net::{addr::ip_of, quic::QuicPaths, tcp_paths::TcpPaths},
    task::lock,
};

/// The meter and the accounts of one node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Traffic(Arc<TrafficState>);

#[derive(Debug, Default)]
struct TrafficState {
    meter: Meter,
    zones: Zones,
    quic_paths: QuicPaths,
    tcp_paths: TcpPaths,
    /// The bytes that peers beyond the line have acknowledged over QUIC.
    quic_remote_bytes: AtomicU64,
    /// Bounded by the connections of one second, after which the loop takes it.
    busy_over_tcp: Mutex<BTreeSet<NodeId>>,
    /// Payload other than frames. The data plane counts frames under its own lock.
    tally: Mutex<Tally>,
    refuses_circuits: AtomicBool,
    is_deploying: AtomicBool,
    is_offline: AtomicBool,
    admission: watch::Sender<Admission>,
}

impl Traffic {
    /// The meter.
    pub fn meter(&self) -> &Meter {
        &self.0.meter
    }

    /// The measurements of the QUIC connections.
    pub fn quic_paths(&self) -> &QuicPaths {
        &self.0.quic_paths
    }

    /// The measurements of the TCP connections.
    pub fn tcp_paths(&self) -> &TcpPaths {
        &self.0.tcp_paths
    }

    /// The measurements of the direct path to `peer`, by either transport.
    pub fn path_towards(&self, now: Time, peer: PeerId) -> Option<PathQuality> {
        let quic = self.quic_paths().towards(peer);
        quic.or_else(|| self.tcp_paths().towards(now, peer))
    }

    /// Samples the QUIC connections, and returns all bytes that have crossed the line so far.
    pub(crate) fn sample_paths(&self, now: Time) -> u64 {
        self.0.quic_paths.sample(now, |ip, bytes| {
            let route = self.route_to(ip, Transport::Quic);
            if route.zone == Zone::Remote {
                self.0.quic_remote_bytes.fetch_add(bytes.acked, Relaxed);
            }
            if bytes.lost > 0 {
                self.meter().count_lost(route, bytes.sent, bytes.lost);
            }
        });

        self.meter().totals().remote + self.0.quic_remote_bytes.load(Relaxed)
    }

    /// Takes the peers with which data has passed over TCP since the last call, except on loopback.
    pub fn take_busy_over_tcp(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut lock(&self.0.busy_over_tcp))
    }

    fn note_busy_over_tcp(&self, peer: NodeId) {
        lock(&self.0.busy_over_tcp).insert(peer);
    }

    /// The route of a direct libp2p connection with `remote`.
    pub fn route_of(&self, remote: &Multiaddr) -> Route {
        let transport = if opus_swarm::frames::is_quic(remote) {
            Transport::Quic
        } else {
            Transport::Yamux
        };
        let by_ip = ip_of(remote).map(|ip| self.route_to(ip, transport));
        by_ip.unwrap_or(Route {
            zone: Zone::Remote,
            transport,
            is_ipv6: true,
        })
    }

    /// The route of a socket that exchanges bytes with `ip`.
    pub fn route_to(&self, ip: IpAddr, transport: Transport) -> Route {
        let ip = ip.to_canonical();
        Route {
            zone: self.0.zones.of(ip),
            transport,
            is_ipv6: ip.is_ipv6(),
        }
    }

    /// Whether the upload limit is so low that the handshakes of QUIC would fill it for seconds:
    /// each sends 8 kB, against 1 kB over TCP, and a new node opens some twenty connections.
    pub fn is_narrow(&self) -> bool {
        let limit = self.meter().rate(Direction::Up);
        limit.is_some_and(|limit| limit.bytes_per_s < NARROW_BYTES_PER_S)
    }

    /// Notes payload that was sent.
    pub fn note(&self, payload: Payload) {
        let tally = self.0.tally.lock();
        tally.unwrap_or_else(PoisonError::into_inner).add(payload);
    }

    /// Takes the payload that was noted since the last call.
    pub fn take_tally(&self) -> Tally {
        let tally = self.0.tally.lock();
        std::mem::take(&mut tally.unwrap_or_else(PoisonError::into_inner))
    }

    /// Sets whether circuits that this node relays end with their next bytes.
    pub fn refuse_circuits(&self, refuses: bool) {
        self.0.refuses_circuits.store(refuses, Relaxed);
    }

    /// Sets whether the content that leaves is the owner's own, and so no work for others.
    pub fn set_deploying(&self, is_deploying: bool) {
        self.0.is_deploying.store(is_deploying, Relaxed);
    }

    /// Sets whether the month's budget is used up: the node then dials loopback only.
    pub fn set_offline(&self, is_offline: bool) {
        self.0.is_offline.store(is_offline, Relaxed);
    }

    /// See [`Traffic::set_offline`].
    pub fn is_offline(&self) -> bool {
        self.0.is_offline.load(Relaxed)
    }

    /// Sets the terms for clients.
    pub fn set_admission(&self, admission: Admission) {
        let change = |old: &mut Admission| std::mem::replace(old, admission) != admission;
        self.0.admission.send_if_modified(change);
    }

    /// The terms for clients, and their changes.
    pub fn admission(&self) -> watch::Receiver<Admission> {
        self.0.admission.subscribe()
    }

    fn is_deploying(&self) -> bool {
        self.0.is_deploying.load(Relaxed)
    }

    fn refuses_circuits(&self) -> bool {
        self.0.refuses_circuits.load(Relaxed)
    }
}
