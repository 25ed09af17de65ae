//! The peers with a known RTT, which are the candidates for new edges.
//!
//! A measurement outlives its connection, because a pair with a good path may need an edge later.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{NodeId, Time};

use super::{graph::ShortestPaths, rule, sums::MeshSums, wire::MEASURED_MAX};

/// At most [`MEASURED_MAX`] peers. Overflow: the oldest measurement is evicted.
#[derive(Debug, Default)]
pub(super) struct MeasuredPeers {
    peers: BTreeMap<NodeId, MeasuredPeer>,
}

/// A peer's RTT, and the last decision about an edge to it.
#[derive(Clone, Copy, Debug)]
pub(super) struct MeasuredPeer {
    pub(super) rtt_us: u32,
    /// Time of the measurement.
    pub(super) at: Time,
    /// Earliest time for the next offer.
    next_offer: Time,
    /// Consecutive refusals.
    pub(super) refusals: u32,
    /// The table shape in which a path within the bound was found.
    served_in: Option<u64>,
}

impl MeasuredPeer {
    /// Whether the need for an edge must be checked, given the current `shape` of the table.
    pub(super) fn needs_check(&self, now: Time, shape: u64) -> bool {
        self.served_in != Some(shape) && self.next_offer <= now
    }
}

impl MeasuredPeers {
    pub(super) fn insert(&mut self, now: Time, id: NodeId, rtt_us: u32) {
        if self.peers.len() >= MEASURED_MAX && !self.contains(id) {
            let oldest = self.iter().min_by_key(|(_, peer)| peer.at);
            if let Some(oldest) = oldest.map(|(id, _)| id) {
                self.remove(oldest);
            }
        }
        let peer = self.peers.entry(id).or_insert(MeasuredPeer {
            rtt_us,
            at: now,
            next_offer: Time::ZERO,
            refusals: 0,
            served_in: None,
        });
        peer.served_in = peer.served_in.filter(|_| peer.rtt_us == rtt_us);
        peer.rtt_us = rtt_us;
        peer.at = now;
    }

    pub(super) fn remove(&mut self, id: NodeId) {
        self.peers.remove(&id);
    }

    pub(super) fn expire(&mut self, now: Time, age: Duration) {
        self.peers.retain(|_, peer| peer.at + age > now);
    }

    /// Records that `id` has a path within the bound while the table has this `shape`.
    pub(super) fn mark_served(&mut self, id: NodeId, shape: u64) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.served_in = Some(shape);
        }
    }

    /// Pauses offers to `id`.
    pub(super) fn defer(&mut self, id: NodeId, until: Time) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.next_offer = until;
        }
    }

    /// Counts a refusal, and pauses offers to `id`.
    pub(super) fn on_refused(&mut self, id: NodeId, until: Time) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.refusals += 1;
            peer.next_offer = until;
        }
    }

    pub(super) fn on_accepted(&mut self, id: NodeId) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.refusals = 0;
        }
    }

    /// Makes all peers candidates again.
    pub(super) fn reset_decisions(&mut self) {
        for peer in self.peers.values_mut() {
            (peer.next_offer, peer.refusals, peer.served_in) = (Time::ZERO, 0, None);
        }
    }

    pub(super) fn get(&self, id: NodeId) -> Option<&MeasuredPeer> {
        self.peers.get(&id)
    }

    pub(super) fn contains(&self, id: NodeId) -> bool {
        self.peers.contains_key(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeId, &MeasuredPeer)> {
        self.peers.iter().map(|(&id, peer)| (id, peer))
    }

    /// The largest measured RTT, as an estimate of the network's diameter.
    pub(super) fn diameter_us(&self) -> u32 {
        self.peers
            .values()
            .map(|peer| peer.rtt_us)
            .max()
            .unwrap_or(0)
    }

    /// Compares the measurements younger than `age` with the `paths` over the mesh.
    pub(super) fn stretch(
        &self,
        now: Time,
        age: Duration,
        k_milli: u32,
        paths: &ShortestPaths,
    ) -> MeshSums {
        let mut sums = MeshSums::default();
        for (id, peer) in self.iter().filter(|(_, peer)| peer.at + age > now) {
            let Some(path_us) = paths.us(id.folded()) else {
                continue;
            };
            sums.pairs += 1;
            sums.late += u32::from(path_us > rule::allowed_us(k_milli, peer.rtt_us));
            let stretch_milli = rule::stretch_milli(path_us, peer.rtt_us);
            sums.stretch_max_milli = sums.stretch_max_milli.max(stretch_milli);
        }
        sums
    }
}
