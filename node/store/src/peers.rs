//! What a copy has heard of the other members, and the detection of files from the past.
//!
//! A voter that returns with an older file has forgotten votes and entries. Each message therefore
//! carries a [`Stamp`] that counts its file's syncs, and the highest one seen of the recipient. A
//! copy whose earlier run had more syncs than its file is in [doubt](crate::trust).
//!
//! Limitations: only a member that has run all the while remembers the stamp.

use std::{collections::BTreeMap, time::Duration};

use opus_core::NodeId;

use crate::{raft::CopyId, wire::Stamp};

/// A member that was silent for this long counts as down: four heartbeats.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Between near hosts, a leader may be silent for this long. That outlasts a pause of 1.3 s.
const LEADER_SILENCE_MIN: Duration = Duration::from_millis(2_300);
/// Timeouts grow with round trips up to this one.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);
/// Nodes that are remembered. Overflow: the longest silent one is forgotten.
const PEERS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Peers(BTreeMap<NodeId, HeardPeer>);

#[derive(Clone, Copy, Debug)]
struct HeardPeer {
    copy: CopyId,
    stamp: Option<Stamp>,
    heard_at: Duration,
    /// The last two. One alone may include a dial or a pause.
    round_trips: [Duration; 2],
}

impl Peers {
    /// Records a message of `copy`. Errors: the higher stamp of another run of that copy.
    pub(crate) fn hear(
        &mut self,
        now: Duration,
        node: NodeId,
        copy: CopyId,
        stamp: Option<Stamp>,
    ) -> Result<(), Stamp> {
        let highest = self.stamp(node, copy);
        let peer = HeardPeer {
            copy,
            stamp: highest.max(stamp),
            heard_at: now,
            round_trips: self.0.get(&node).map_or_default(|it| it.round_trips),
        };
        self.0.insert(node, peer);

        if self.0.len() > PEERS_MAX {
            let oldest = self.0.iter().min_by_key(|(_, peer)| peer.heard_at);
            let oldest = oldest.map(|(node, _)| *node);
            self.0.retain(|node, _| Some(*node) != oldest);
        }

        match highest.zip(stamp) {
            Some((highest, stamp)) if is_outdated(stamp, highest) => Err(highest),
            Some(_) | None => Ok(()),
        }
    }

    /// Records the time of a request that `node` answers at once.
    pub(crate) fn time(&mut self, node: NodeId, round_trip: Duration) {
        if let Some(peer) = self.0.get_mut(&node) {
            peer.round_trips = [peer.round_trips[1], round_trip.min(ROUND_TRIP_MAX)];
        }
    }

    /// That of the farthest among `nodes`.
    pub(crate) fn round_trip(&self, nodes: &[NodeId]) -> Duration {
        let peers = nodes.iter().filter_map(|node| self.0.get(node));
        let trips = peers.map(|peer| peer.round_trips[0].min(peer.round_trips[1]));
        trips.max().unwrap_or_default()
    }

    /// After this time without a majority, a leader may have a successor, and takes no writes.
    /// Followers stay loyal for as long. A heartbeat waits for the reply to the previous one.
    pub(crate) fn leader_silence_max(round_trip: Duration) -> Duration {
        LEADER_SILENCE_MIN + 2 * round_trip
    }

    pub(crate) fn stamp(&self, node: NodeId, copy: CopyId) -> Option<Stamp> {
        self.0.get(&node).filter(|peer| peer.copy == copy)?.stamp
    }

    /// The copy at `node`, if that was heard recently.
    pub(crate) fn live_copy(&self, now: Duration, node: NodeId) -> Option<CopyId> {
        let peer = self.0.get(&node)?;
        (now.saturating_sub(peer.heard_at) < SILENCE_MAX).then_some(peer.copy)
    }

    pub(crate) fn node_of(&self, copy: CopyId) -> Option<NodeId> {
        let found = self.0.iter().find(|(_, peer)| peer.copy == copy);
        found.map(|(node, _)| *node)
    }
}

/// Whether `seen` comes from another run that had synced more than `own`.
pub(crate) const fn is_outdated(own: Stamp, seen: Stamp) -> bool {
    let (Stamp(own_syncs, own_run), Stamp(seen_syncs, seen_run)) = (own, seen);
    own_run != seen_run && own_syncs < seen_syncs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_file_is_noticed_but_reordering_and_new_copies_are_not() {
        let mut peers = Peers::default();
        let node = NodeId::from_index(1);
        let mut hear = |copy, stamp| peers.hear(Duration::ZERO, node, copy, Some(stamp));

        assert_eq!(hear(7, Stamp(10, 1)), Ok(()));
        assert_eq!(hear(7, Stamp(9, 1)), Ok(()));
        assert_eq!(hear(7, Stamp(9, 2)), Err(Stamp(10, 1)));
        assert_eq!(hear(7, Stamp(10, 3)), Ok(()));
        assert_eq!(hear(8, Stamp(1, 4)), Ok(()));

        assert_eq!(peers.live_copy(Duration::ZERO, node), Some(8));
        assert_eq!(peers.live_copy(SILENCE_MAX, node), None);
    }
}
