//! What the QUIC connections of a node have measured about the paths to their peers.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use libp2p::PeerId;
use opus_congestion::{LossGauge, PacketTotals};
use opus_core::Time;

use crate::task::lock;

/// The open QUIC connections. Bounded by the connection limits, and cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct QuicPaths(Arc<Mutex<BTreeMap<PathKey, GaugedConnection>>>);

/// The path towards one peer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct QuicPath {
    /// The least round trip so far.
    pub rtt_min: Duration,
    /// The share of recent packets that were lost, once enough were sent.
    pub loss: Option<f64>,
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
    connection: quinn::Connection,
    loss: LossGauge,
}

impl QuicPaths {
    /// Reads the counters of all connections. Call it about once a second.
    pub fn sample(&self, now: Time) {
        for gauged in lock(&self.0).values_mut() {
            let stats = gauged.connection.stats().path;
            let totals = PacketTotals {
                sent: stats.sent_packets,
                lost: stats.lost_packets,
            };
            gauged.loss.update(now, totals);
        }
    }

    /// The path of the busiest connection to `peer`.
    pub fn towards(&self, peer: PeerId) -> Option<QuicPath> {
        let key = |connection| PathKey { peer, connection };
        let all = lock(&self.0);
        let busiest = all
            .range(key(0)..=key(usize::MAX))
            .map(|(_, gauged)| gauged)
            .max_by(|left, right| left.loss.packets().total_cmp(&right.loss.packets()))?;

        Some(QuicPath {
            rtt_min: busiest.connection.stats().path.min_rtt,
            loss: busiest.loss.share(),
        })
    }

    pub(super) fn list(self, peer: PeerId, connection: quinn::Connection) -> PathListing {
        let key = PathKey {
            peer,
            connection: connection.stable_id(),
        };
        let loss = LossGauge::default();

        lock(&self.0).insert(key, GaugedConnection { connection, loss });
        PathListing { paths: self, key }
    }
}

impl Drop for PathListing {
    fn drop(&mut self) {
        lock(&self.paths.0).remove(&self.key);
    }
}
