//! The most recently measured peers, to which the node fits its network coordinate.
//!
//! Vivaldi as published takes one step towards the latest peer and forgets earlier samples. A node
//! that measures a few dozen peers in its first seconds then ends up far from its true position.
//! This module keeps recent samples, and the coordinate is refitted to all of them each time.
//!
//! Source: Dabek et al. 2004, "Vivaldi". The window of samples is our addition; `opus_model::fit`
//! describes the fit.

use std::collections::VecDeque;

use opus_core::{NodeId, cache::prefetch_queue};
use opus_model::coordinate::Coordinate;

/// Maximum peers kept: enough for the descent of a three-level tree plus one round of exploration.
/// Overflow: the least recently measured is dropped.
const ANCHORS_MAX: usize = 24;

/// Recent peers with their coordinate and round-trip time in microseconds. Entries are keyed by
/// [`NodeId::folded`]; on a collision, the later peer replaces the earlier.
#[derive(Clone, Debug, Default)]
pub(crate) struct Anchors {
    recent: VecDeque<(u64, Coordinate, u32)>,
}

impl Anchors {
    /// Records a round trip. The minimum per peer counts, but it may rise by an eighth per sample,
    /// because routes change.
    pub(crate) fn record(&mut self, peer: NodeId, coordinate: Coordinate, rtt_us: u32) {
        let peer = peer.folded();
        let known = self.recent.iter().position(|(id, ..)| *id == peer);
        let before = known.and_then(|at| self.recent.remove(at));
        let min_us = before.map_or(rtt_us, |(_, _, before_us)| {
            rtt_us.min(before_us.saturating_add(before_us / 8))
        });
        if self.recent.len() >= ANCHORS_MAX {
            self.recent.pop_front();
        }
        self.recent.reserve_exact(1);
        self.recent.push_back((peer, coordinate, min_us));
    }

    /// Minimum round-trip time to `peer`, if it is an anchor.
    pub(crate) fn rtt_us(&self, peer: NodeId) -> Option<u32> {
        let peer = peer.folded();
        let found = self.recent.iter().rfind(|(id, ..)| *id == peer);
        found.map(|&(_, _, rtt_us)| rtt_us)
    }

    /// All anchors, least recently measured first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Coordinate, u32)> {
        self.recent.iter().map(|(_, at, rtt_us)| (at, *rtt_us))
    }

    pub(crate) fn prefetch(&self) {
        prefetch_queue(&self.recent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_oldest_anchor_and_tracks_minimum_round_trip() {
        let mut anchors = Anchors::default();
        let at = Coordinate::default();
        for index in 0..ANCHORS_MAX {
            anchors.record(NodeId::from_index(u32::try_from(index).unwrap()), at, 500);
        }
        let [first, second, new] = [0, 1, 99].map(NodeId::from_index);
        anchors.record(first, at, 700);
        anchors.record(new, at, 300);
        assert_eq!(anchors.rtt_us(first), Some(562));
        assert_eq!(anchors.rtt_us(second), None);
        assert_eq!(anchors.rtt_us(new), Some(300));
        assert_eq!(anchors.iter().count(), ANCHORS_MAX);
    }
}
