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
    Trader,
    position::Standing,
    wire::{CellMerge, HELD_MAX, Message},
};
use crate::{
    Cell, Pair,
    exchange::{Command, wire::Slots},
};

/// Holdings sent to the successor. Overflow: it learns the rest from the other cells.
const HELD_OF_CELL_MAX: usize = 16 * HELD_MAX;

/// The state that an agent keeps from a merged cell until it can hand it over.
#[derive(Debug)]
pub(super) struct Legacy {
    cell: Cell,
    /// Holdings in other cells.
    held: Vec<(Pair, Cell, u32)>,
    /// The agents of nearby cells.
    near: Vec<NodeId>,
}

impl Trader {
    /// Saves the handover state when this node loses the agent role. If it is in another cluster at
    /// that moment, its cell has merged. Otherwise another agent continues the cell.
    pub(super) fn leave_legacy(&mut self, before: &Standing) {
        let was = before.cell.map(|cluster| cluster.id);
        let sits = self.standing.cell.map(|cluster| cluster.id);
        self.legacy = None;
        let Some((cell, _)) = self.cell.filter(|_| self.leads) else {
            return;
        };
        if sits.is_none() || sits == was {
            return;
        }
        let held = self.market.held().filter(|&(_, of, _)| of != cell);
        let near = self.listed.values().filter(|listed| listed.near);
        self.legacy = Some(Legacy {
            cell,
            held: held.take(HELD_OF_CELL_MAX).collect(),
            near: near.map(|listed| listed.price.agent).collect(),
        });
    }

    /// Sends the handover once the new agent has reported the cell ID.
    pub(super) fn hand_down(&mut self, agent: NodeId, heir: Cell) {
        let Some(legacy) = self.legacy.take().filter(|legacy| legacy.cell != heir) else {
            return;
        };
        let Legacy { cell, held, near } = legacy;
        let say = |held| {
            let held = Few(held);
            let into = heir;
            Message::Merge(Box::new(CellMerge { cell, into, held }))
        };
        for other in near.into_iter().filter(|&other| other != agent) {
            self.say(other, say(Vec::new()));
        }
        let held = held.into_iter().filter(|&(_, of, _)| of != heir);
        let held: Vec<_> = held.map(|(pair, of, n)| (pair, (of, Slots(n)))).collect();
        self.say(agent, say(Vec::new()));
        for some in held.chunks(HELD_MAX) {
            self.say(agent, say(some.to_vec()));
        }
    }

    /// Handles the announcement that a cell has merged into another, possibly this one.
    pub(super) fn on_heir(&mut self, from: NodeId, told: &CellMerge) {
        let (cell, heir) = (told.cell, told.into);
        // Only an agent that the hub listed may reassign slots. An introduction is not enough.
        if !self.leads || self.vouched.get(&cell) != Some(&from) {
            return;
        }
        for (_, cells) in self.replicas.values_mut() {
            // The successor takes the merged cell's place in replica sets.
            if let Some(at) = cells.iter().position(|&it| it == cell) {
                cells[at] = heir;
            }
        }
        self.looked = None;
        self.order(Command::Heir { cell, heir });
        let ours = self.cell() == Some(heir) && self.standing.mates.binary_search(&from).is_ok();
        let held = told.held.0.iter().filter(|_| ours);
        for &(pair, (of, Slots(slots))) in held.filter(|(pair, _)| pair.home() == cell) {
            let pair = pair.moved(heir);
            let all = self.listed.get(&of).map_or(0, |listed| listed.slots.0);
            let slots = slots.min(all);
            self.order(Command::Inherited {
                pair,
                cell: of,
                slots,
            });
        }
        self.seat_soon();
    }
}
