//! The edges of a multi-sender overlay at this node.

use opus_core::{NodeId, Time};

use crate::{config, context::Ctx, peer::PeerIndex, timed::eager::EagerPeers};

/// This node's view of the mesh.
#[derive(Debug, Default)]
pub(super) struct Mesh {
    neighbours: Vec<PeerIndex>,
    /// The previous neighbours, which may still send until `until`.
    former: Vec<PeerIndex>,
    until: Time,
    /// Target number of eager peers per flow.
    copies: usize,
}

/// Result of [`Mesh::set_neighbours`].
#[derive(Debug)]
pub(super) struct MeshChange {
    pub(super) added: Vec<PeerIndex>,
    /// Neighbours from before the previous change. The caller removes their edge references
    /// once it has updated the flows.
    pub(super) released: Vec<PeerIndex>,
}

impl Mesh {
    /// Replaces the neighbours. Returns `None` if they are unchanged.
    pub(super) fn set_neighbours(
        &mut self,
        ctx: &mut Ctx<'_>,
        neighbours: &[NodeId],
    ) -> Option<MeshChange> {
        let mut peers: Vec<PeerIndex> = Vec::new();
        for &id in neighbours.iter().take(config::CHILDREN_MAX) {
            let peer = ctx.peers.intern(id, ctx.config);
            peers.extend(peer.filter(|peer| !peers.contains(peer)));
        }
        if self.neighbours == peers {
            // A repeated list must not end the grace period of the former neighbours.
            return None;
        }
        for &peer in &peers {
            ctx.peers.add_edge(peer);
        }
        let before = std::mem::replace(&mut self.neighbours, peers);
        let mut added = self.neighbours.clone();
        added.retain(|peer| !before.contains(peer));
        // Former neighbours may still send, so they are released at the next change.
        let released = std::mem::replace(&mut self.former, before);
        self.until = ctx.now + config::GRACE;
        Some(MeshChange { added, released })
    }

    /// Sets the target number of eager peers.
    pub(super) fn set_copies(&mut self, copies: usize) {
        self.copies = copies;
    }

    pub(super) fn neighbours(&self) -> &[PeerIndex] {
        &self.neighbours
    }

    /// Initial prune and graft state for a new flow.
    pub(super) fn eager_peers(&self) -> EagerPeers {
        EagerPeers::new(self.copies, self.neighbours.clone())
    }

    pub(super) fn may_send(&self, now: Time, peer: PeerIndex) -> bool {
        self.neighbours.contains(&peer) || (now < self.until && self.former.contains(&peer))
    }

    /// All peers that the mesh holds an edge reference to.
    pub(super) fn held(self) -> impl Iterator<Item = PeerIndex> {
        self.neighbours.into_iter().chain(self.former)
    }
}
