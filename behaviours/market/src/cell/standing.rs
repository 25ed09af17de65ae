//! What a trader has to know of the hierarchy: who leads its cell, and whom it leads itself.

use opus_core::{ClusterRef, NodeId};
use opus_model::Place;

/// A node's place in the tree, as its dicast has it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// Our cell: the cluster of level 1 in which we sit.
    pub cell: Option<ClusterRef>,
    /// Its agent.
    pub agent: Option<NodeId>,
    /// How many nodes sit there, as far as we know.
    pub size: u32,
    /// If that is us: who sits there, rising.
    pub mates: Vec<NodeId>,
    /// If that is us: the agent of the cluster above, who tells of other cells.
    pub hub: Option<NodeId>,
    /// The clusters above level 1 whose agent we are, by rising level.
    pub posts: Vec<Post>,
    /// Where we stand.
    pub place: Place,
}

/// A cluster of clusters whose agent we are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Post {
    /// From 2.
    pub level: u8,
    /// The agents of the clusters that sit there, and the seat of each: whoever speaks for a
    /// cluster later has the same.
    pub seats: Vec<(NodeId, u8)>,
    /// The agent of the cluster above.
    pub hub: Option<NodeId>,
}

impl Standing {
    /// Whether `now` differs by more than the steps of a coordinate that never rests.
    pub fn has_changed(&self, now: &Self) -> bool {
        let place = self.place;
        let still = Self {
            place,
            ..now.clone()
        };
        place.has_moved(now.place) || *self != still
    }
}
