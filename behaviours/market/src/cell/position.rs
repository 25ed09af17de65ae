//! The part of the dicast hierarchy that a trader needs.

use opus_core::{ClusterRef, NodeId};
use opus_model::OptionalPosition;

/// A node's position in the dicast tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HierarchyPosition {
    /// The level-1 cluster that this node is a member of.
    pub cell: Option<ClusterRef>,
    /// The agent of that cluster.
    pub agent: Option<NodeId>,
    /// The last known number of its members.
    pub size: u32,
    /// If this node is the agent: the members, in ascending order.
    pub members: Vec<NodeId>,
    /// If this node is the agent: the agent of the parent cluster, which is its price hub.
    pub hub: Option<NodeId>,
    /// The clusters above level 1 that this node is the agent of, by ascending level.
    pub hub_roles: Vec<HubRole>,
    /// This node's network coordinate.
    pub place: OptionalPosition,
}

/// A cluster above level 1 that this node is the agent of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HubRole {
    /// The level of the cluster; at least 2.
    pub level: u8,
    /// The agent and member index of each child cluster. The index survives a change of agent.
    pub children: Vec<(NodeId, u8)>,
    /// The agent of the parent cluster.
    pub hub: Option<NodeId>,
}

impl HierarchyPosition {
    /// Returns whether `now` differs by more than the normal drift of a coordinate.
    pub fn has_changed(&self, now: &Self) -> bool {
        let Self {
            cell,
            agent,
            size,
            members,
            hub,
            hub_roles,
            place,
        } = now;
        self.place.has_moved(*place)
            || (cell, agent, size, hub) != (&self.cell, &self.agent, &self.size, &self.hub)
            || (members, hub_roles) != (&self.members, &self.hub_roles)
    }
}
