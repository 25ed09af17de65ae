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
/// Nodes that are remembered. Overflow: the longest silent one is forgotten.
const PEERS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Peers(BTreeMap<NodeId, HeardPeer>);

#[derive(Clone, Copy, Debug)]
struct HeardPeer {
    copy: CopyId,
    stamp: Option<Stamp>,
    heard_at: Duration,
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
