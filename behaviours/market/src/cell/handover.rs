//! Handover of a region's remote slots when its cell merges into another.
//!
//! Nodes take their own leases with them. Only the former agent knows the region's slots in other
//! cells, and other cells still list the merged nodes under the old cell ID. Once the former agent
//! learns its new cell ID, it announces this successor to all nearby cells and sends its holdings
//! to the successor's agent.
//!
//! A cell that misses the announcement recovers as after an agent crash: counts are reconciled and
//! leases expire.

use opus_core::{NodeId, pack::Few};

use super::{
    ctx::TraderCtx,
    position::HierarchyPosition,
    prices::PriceList,
    wire::{CellMerge, HELD_MAX, Message},
};
use crate::{
    Bidder, Cell,
    exchange::{Market, wire::Slots},
};

/// Holdings sent to the successor. Overflow: it learns the rest from the other cells.
const HELD_OF_CELL_MAX: usize = 16 * HELD_MAX;

/// The state that an agent keeps from a merged cell until it can hand it over.
#[derive(Debug)]
pub(super) struct Handover {
    cell: Cell,
    /// Holdings in other cells.
    held: Vec<(Bidder, Cell, u32)>,
    /// The agents of nearby cells.
    near: Vec<NodeId>,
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
        let held = exchange.held().filter(|&(_, of, _)| of != cell);
        let near = prices.listed().filter(|listed| listed.near);
        Some(Self {
            cell,
            held: held.take(HELD_OF_CELL_MAX).collect(),
            near: near.map(|listed| listed.price.agent).collect(),
        })
    }

    /// Returns the announcements to send, once `agent` has reported the ID of the new cell.
    pub(super) fn into_messages(self, agent: NodeId, successor: Cell) -> Vec<(NodeId, Message)> {
        let Self { cell, held, near } = self;
        if cell == successor {
            return Vec::new();
        }
        let merge = |held| {
            Message::Merge(Box::new(CellMerge {
                cell,
                into: successor,
                held: Few(held),
            }))
        };
        let recipients = near
            .into_iter()
            .filter(|&other| other != agent)
            .chain([agent]);
        let announcements = recipients.map(|to| (to, merge(Vec::new())));
        let held = held.into_iter().filter(|&(_, of, _)| of != successor);
        let held: Vec<_> = held
            .map(|(bidder, of, slots)| (bidder, (of, Slots(slots))))
            .collect();
        let holdings = held
            .chunks(HELD_MAX)
            .map(|chunk| (agent, merge(chunk.to_vec())));
        announcements.chain(holdings).collect()
    }
}
