//! What the QUIC connections of a node have measured about the paths to their peers.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
};

use libp2p::PeerId;
use opus_congestion::{LossGauge, PacketTotals, PathQuality};
use opus_core::Time;

use super::{handle::QuicHandle, settings::NO_ERROR};
use crate::task::lock;

/// The open QUIC connections. Bounded by the connection limits, and cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct QuicPaths(Arc<Mutex<BTreeMap<PathKey, GaugedConnection>>>);

/// The outgoing bytes of one connection.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PathBytes {
    pub(crate) sent: u64,
    pub(crate) lost: u64,
    pub(crate) acked: u64,
}

/// Keeps a connection listed until it is dropped.
pub(super) struct PathListing {
    paths: QuicPaths,
    key: PathKey,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PathKey {
    peer: PeerId,
    connection: usize,
}

#[derive(Debug)]
struct GaugedConnection {
    handle: Arc<QuicHandle>,
    first_address: SocketAddr,
    loss: LossGauge,
    bytes: PathBytes,
}

impl QuicPaths {
    /// The path of the busiest connection to `peer`, as of the last sample.
    pub fn towards(&self, peer: PeerId) -> Option<PathQuality> {
        let key = |connection| PathKey { peer, connection };
        let all = lock(&self.0);
        let busiest = all
            .range(key(0)..=key(usize::MAX))
            .map(|(_, gauged)| gauged)
            .max_by(|left, right| left.loss.packets().total_cmp(&right.loss.packets()))?;

        Some(busiest.handle.quality())
    }

    /// Reads the counters of all connections, and passes their new bytes to `count`.
    pub(crate) fn sample(&self, now: Time, mut count: impl FnMut(IpAddr, PathBytes)) {
        for gauged in lock(&self.0).values_mut() {
            count(gauged.first_address.ip(), gauged.sample(now));

            // The meter and the operator's lists have judged only the first address. Like a reset
            // of TCP, this makes the peer dial again at once, and learn its new address.
            let connection = &gauged.handle.connection;
            if connection.remote_address() != gauged.first_address {
                connection.close(NO_ERROR, b"new address");
            }
        }
    }

    pub(super) fn list(self, peer: PeerId, handle: Arc<QuicHandle>) -> PathListing {
        let key = PathKey {
            peer,
            connection: handle.connection.stable_id(),
        };
        let gauged = GaugedConnection {
            first_address: handle.connection.remote_address(),
            handle,
            loss: LossGauge::default(),
            bytes: PathBytes::default(),
        };

        lock(&self.0).insert(key, gauged);
        PathListing { paths: self, key }
    }
}

impl GaugedConnection {
    fn sample(&mut self, now: Time) -> PathBytes {
        let stats = self.handle.connection.stats();
        self.loss.update(
            now,
            PacketTotals {
                sent: stats.path.sent_packets,
                lost: stats.path.lost_packets,
            },
        );
        *lock(&self.handle.quality) = self.loss.quality(stats.path.min_rtt, stats.path.rtt);

        let total = PathBytes {
            sent: stats.udp_tx.bytes,
            lost: stats.path.lost_bytes,
            acked: self.handle.acked_bytes(),
        };
        let before = std::mem::replace(&mut self.bytes, total);

        PathBytes {
            sent: total.sent.saturating_sub(before.sent),
            lost: total.lost.saturating_sub(before.lost),
            acked: total.acked.saturating_sub(before.acked),
        }
    }
}

impl Drop for PathListing {
    fn drop(&mut self) {
        lock(&self.paths.0).remove(&self.key);
    }
}
