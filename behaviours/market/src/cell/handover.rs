//! The announcement that a cell has merged into another.
//!
//! Nodes take their own leases with them, but other cells still list the slots of the merged region
//! under the old cell ID. Once the former agent learns its new cell ID, it announces this
//! successor. Each cell then passes those slots to the successor's bidders and reports them.
//!
//! A cell that misses the announcement frees the slots when they lapse.

use std::collections::BTreeSet;

use opus_core::NodeId;

use super::{
    ctx::TraderCtx,
    position::HierarchyPosition,
    prices::PriceList,
    wire::{CellMerge, Message},
};
use crate::{Cell, exchange::Market};

/// The state that an agent keeps from a merged cell until it knows the successor.
#[derive(Debug)]
pub(super) struct Handover {
    cell: Cell,
    /// The agents of nearby cells, and of cells in which the region holds slots.
    agents: BTreeSet<NodeId>,
}

impl Handover {
    /// Saves the state of a cell whose agent, this node, has just lost its role.
    ///
    /// The cell has merged if this node is now in another cluster than `before`. Otherwise another
    /// agent continues the cell, and the result is `None`.
    pub(super) fn new(
        ctx: &TraderCtx,
        before: &HierarchyPosition,
        exchange: &Market,
        prices: &PriceList,
    ) -> Option<Self> {
        let (cell, cluster) = (ctx.cell_id()?, ctx.position.cell?);
        if before.cell.is_some_and(|former| former.id == cluster.id) {
            return None;
        }
        let near = prices.listed().filter(|listed| listed.near);
        let near = near.map(|listed| listed.price.agent);
        let hosts = exchange
            .held()
            .filter_map(|(_, of, _)| prices.vouched_agent(of));
        let agents = near.chain(hosts).filter(|&agent| agent != ctx.me).collect();
        Some(Self { cell, agents })
    }

    /// Returns the announcements to send, once `agent` has reported the ID of the new cell.
    pub(super) fn into_messages(self, agent: NodeId, successor: Cell) -> Vec<(NodeId, Message)> {
        let Self { cell, mut agents } = self;
        if cell == successor {
            return Vec::new();
        }
        agents.insert(agent);
        let merge = CellMerge {
            cell,
            into: successor,
        };
        let announcements = agents.into_iter().map(|to| (to, Message::Merge(merge)));
        announcements.collect()
    }
}
