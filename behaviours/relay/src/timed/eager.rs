//! Eager peer selection for a flow in a multi-sender mesh, after Plumtree.
//!
//! Nodes forward the first copy of each frame to all mesh neighbours. A node prunes neighbours
//! whose copies keep arriving late, until the target number of eager peers remains. The remaining
//! edges form one tree of fastest paths per sender, or the union of two.
//!
//! After a gap, an unusual silence or the loss of an eager peer, a node grafts all neighbours and
//! prunes the slow ones again. A graft names the missing frame, and each neighbour sends its
//! recent frames from there on. A node that receives a graft from its own eager peer lacks that
//! frame too, and propagates the graft. It does so once per frame and at a limited rate, so grafts
//! cannot loop.
//!
//! Source: Opus 3.4, restricted flooding; the lazy and eager links of Leitao, Pereira, Rodrigues,
//! "Epidemic broadcast trees" (2007).

use std::time::Duration;

use opus_core::Time;

use crate::peer::PeerIndex;

/// Consecutive duplicates after which a neighbour is pruned.
const LATE_MAX: u16 = 16;
/// A prune expires after this time, in case the pruned path has become the faster one.
const PRUNE_LIFETIME: Duration = Duration::from_secs(60);
/// Time for frames in flight to drain after a prune. Later duplicates repeat the prune.
const PRUNE_GRACE: Duration = Duration::from_secs(5);

/// Minimum interval between grafts. Two mutual eager peers would otherwise graft forever.
pub(super) const GRAFT_INTERVAL_MIN: Duration = Duration::from_millis(200);

/// Minimum interval between propagated grafts. It stops a peer that grafts constantly from keeping
/// the whole mesh flooded.
const PROPAGATE_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// Prune or graft request from a mesh neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MeshRequest {
    Prune,
    Graft,
}

/// Prune and graft state of one flow, with at most one entry per mesh neighbour.
#[derive(Debug, Default)]
pub(crate) struct EagerPeers {
    /// Target number of eager peers.
    target: usize,
    neighbours: Vec<PeerIndex>,
    grafted_at: Option<Time>,
    /// The missing frame named in the last graft; 0 for none.
    missing: u64,
    /// The highest frame named in any graft.
    missing_max: u64,
    propagated_at: Option<Time>,
    suppliers: Vec<Supplier>,
    /// Neighbours that pruned this node, with the expiry of each prune.
    pruned_by: Vec<(PeerIndex, Time)>,
}

#[derive(Debug)]
struct Supplier {
    peer: PeerIndex,
    /// Consecutive frames that another neighbour delivered first.
    late: u16,
    pruned_at: Option<Time>,
}

impl EagerPeers {
    pub(crate) fn new(target: usize, neighbours: Vec<PeerIndex>) -> Self {
        Self {
            target,
            neighbours,
            ..Self::default()
        }
    }

    pub(crate) fn set_target(&mut self, target: usize) {
        self.target = target;
    }

    /// Records a copy from `peer`. Returns whether to send it a prune.
    pub(crate) fn on_copy(&mut self, now: Time, peer: PeerIndex, is_first: bool) -> bool {
        if !self.neighbours.contains(&peer) {
            // A former neighbour's last frames are still arriving.
            return false;
        }
        let eager_count = self
            .suppliers
            .iter()
            .filter(|supplier| supplier.pruned_at.is_none())
            .count();
        let at = self
            .suppliers
            .iter()
            .position(|supplier| supplier.peer == peer);
        let at = at.unwrap_or_else(|| {
            let supplier = Supplier {
                peer,
                late: 0,
                pruned_at: None,
            };
            self.suppliers.push(supplier);
            self.suppliers.len() - 1
        });
        let supplier = &mut self.suppliers[at];
        if is_first {
            supplier.late = 0;
            return false;
        }
        supplier.late = supplier.late.saturating_add(1);
        let is_pruned = supplier.pruned_at.is_some();
        let is_ignored = supplier
            .pruned_at
            .is_some_and(|pruned| now.since(pruned) > PRUNE_GRACE);
        let is_redundant = supplier.late >= LATE_MAX && eager_count > self.target;
        let is_due = is_ignored || (!is_pruned && is_redundant);
        if is_due {
            supplier.pruned_at = Some(now);
        }
        is_due
    }

    /// Starts a graft for frame `missing` and returns its recipients.
    ///
    /// Unpruned neighbours are included. They may depend on this node for their frames, and the
    /// graft shows them that they lack the frame too.
    pub(crate) fn graft(&mut self, now: Time, missing: u64) -> Vec<PeerIndex> {
        if self
            .grafted_at
            .is_some_and(|grafted| now.since(grafted) < GRAFT_INTERVAL_MIN)
        {
            return Vec::new();
        }
        self.grafted_at = Some(now);
        self.missing = missing;
        self.missing_max = self.missing_max.max(missing);
        for supplier in &mut self.suppliers {
            supplier.pruned_at = None;
            supplier.late = 0;
        }
        self.neighbours.clone()
    }

    /// Whether this node has pruned any neighbour.
    pub(crate) fn has_pruned(&self) -> bool {
        self.suppliers
            .iter()
            .any(|supplier| supplier.pruned_at.is_some())
    }

    /// The frame to name in a graft.
    pub(crate) const fn missing(&self) -> u64 {
        self.missing
    }

    /// Returns the neighbours to which a graft from `peer` propagates. If `peer` is an eager peer,
    /// this node will lack the frame too.
    pub(crate) fn propagate_graft(
        &mut self,
        now: Time,
        peer: PeerIndex,
        missing: u64,
    ) -> Vec<PeerIndex> {
        let mut from = self.suppliers.iter();
        let is_eager = from.any(|supplier| supplier.peer == peer && supplier.pruned_at.is_none());
        let is_soon = self
            .propagated_at
            .is_some_and(|at| now.since(at) < PROPAGATE_INTERVAL_MIN);
        if !is_eager || is_soon || missing <= self.missing_max {
            return Vec::new();
        }
        let grafted = self.graft(now, missing);
        if !grafted.is_empty() {
            self.propagated_at = Some(now);
        }
        grafted
    }

    /// The request to send to `peer`.
    pub(crate) fn request_for(&self, peer: PeerIndex) -> MeshRequest {
        let pruned = self.suppliers.iter().find(|supplier| supplier.peer == peer);
        if pruned.is_some_and(|supplier| supplier.pruned_at.is_some()) {
            MeshRequest::Prune
        } else {
            MeshRequest::Graft
        }
    }

    /// Handles a prune or graft from `peer`.
    pub(crate) fn on_request(&mut self, now: Time, peer: PeerIndex, request: MeshRequest) {
        self.pruned_by
            .retain(|&(other, until)| other != peer && until > now);
        if request == MeshRequest::Prune {
            self.pruned_by.push((peer, now + PRUNE_LIFETIME));
        }
    }

    /// Whether `peer` has an unexpired prune in effect.
    pub(crate) fn is_pruned_by(&self, now: Time, peer: PeerIndex) -> bool {
        let mut stopped = self.pruned_by.iter();
        stopped.any(|&(other, until)| other == peer && until > now)
    }

    /// Removes a disconnected or former neighbour. Returns whether it was an eager peer.
    pub(crate) fn forget(&mut self, peer: PeerIndex) -> bool {
        self.pruned_by.retain(|&(other, _)| other != peer);
        let at = self
            .suppliers
            .iter()
            .position(|supplier| supplier.peer == peer);
        at.is_some_and(|at| self.suppliers.remove(at).pruned_at.is_none())
    }

    /// Replaces the neighbours. Returns whether an eager peer was removed.
    pub(crate) fn set_neighbours(&mut self, neighbours: &[PeerIndex]) -> bool {
        self.neighbours = neighbours.to_vec();
        let gone = self.suppliers.iter().map(|supplier| supplier.peer);
        let gone: Vec<PeerIndex> = gone.filter(|peer| !neighbours.contains(peer)).collect();
        self.pruned_by.retain(|(peer, _)| neighbours.contains(peer));
        gone.into_iter()
            .fold(false, |was_eager, peer| self.forget(peer) | was_eager)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Delivers each frame from peers 1, 2 and 3 in that order. Returns the pruned peers.
    fn flood(eager: &mut EagerPeers, from: u64, frames: u64) -> Vec<PeerIndex> {
        let mut pruned = Vec::new();
        for frame in from..from + frames {
            let now = Time::from_millis(frame * 10);
            for peer in 1..=3 {
                let stops = eager.on_copy(now, peer, peer == 1);
                pruned.extend(stops.then_some(peer));
            }
        }
        pruned
    }

    #[test]
    fn prunes_slow_peers_down_to_the_target() {
        let mut one = EagerPeers::new(1, vec![1, 2, 3]);
        assert_eq!(flood(&mut one, 0, 100), [2, 3]);
        let mut two = EagerPeers::new(2, vec![1, 2, 3]);
        assert_eq!(flood(&mut two, 0, 100).len(), 1);
        assert_eq!(one.request_for(2), MeshRequest::Prune);
        assert_eq!(one.request_for(1), MeshRequest::Graft);
    }

    #[test]
    fn losing_an_eager_peer_grafts_the_others() {
        let mut eager = EagerPeers::new(1, vec![1, 2, 3]);
        flood(&mut eager, 0, 100);
        assert!(eager.forget(1), "peer 1 was eager");
        let now = Time::from_secs(2);
        assert_eq!(eager.graft(now, 7), [1, 2, 3]);
        assert_eq!(eager.graft(now, 8), [], "grafts are rate-limited");
        assert_eq!(eager.request_for(2), MeshRequest::Graft);
    }

    #[test]
    fn propagates_graft_once_and_only_from_eager_peers() {
        let mut eager = EagerPeers::new(1, vec![1, 2, 3]);
        flood(&mut eager, 0, 100);
        let at = Time::from_secs;
        assert_eq!(
            eager.propagate_graft(at(1), 2, 50),
            [],
            "peer 2 is not eager"
        );
        assert_eq!(eager.propagate_graft(at(1), 1, 50), [1, 2, 3]);
        assert_eq!(
            eager.propagate_graft(at(20), 1, 50),
            [],
            "the graft looped back"
        );
        assert_eq!(eager.propagate_graft(at(20), 1, 51), [1, 2, 3]);
        assert_eq!(eager.propagate_graft(at(21), 1, 52), [], "too soon");
    }

    #[test]
    fn repeats_prune_until_the_peer_stops() {
        let mut eager = EagerPeers::new(1, vec![1, 2, 3]);
        assert_eq!(flood(&mut eager, 0, 100).len(), 2);
        assert_eq!(
            flood(&mut eager, 100, 300),
            [],
            "frames are still in flight"
        );
        assert_eq!(flood(&mut eager, 1_000, 1), [2, 3]);
    }

    #[test]
    fn former_neighbour_does_not_count_as_eager() {
        let mut eager = EagerPeers::new(2, vec![1, 2]);
        assert_eq!(
            flood(&mut eager, 0, 100),
            [],
            "the target is two eager peers"
        );
    }

    #[test]
    fn prune_lasts_a_minute_or_until_a_graft() {
        let mut eager = EagerPeers::new(1, vec![1, 2, 3]);
        let at = Time::from_secs;
        eager.on_request(at(1), 5, MeshRequest::Prune);
        assert!(eager.is_pruned_by(at(2), 5) && !eager.is_pruned_by(at(62), 5));
        eager.on_request(at(3), 5, MeshRequest::Graft);
        assert!(!eager.is_pruned_by(at(4), 5));
    }
}
