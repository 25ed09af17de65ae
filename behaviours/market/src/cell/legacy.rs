//! What a cell leaves when it becomes part of another: its region's slots in other cells.
//!
//! Nodes take their own leases along ([`Desk::adopt`](super::Desk::adopt)). What the region holds
//! elsewhere only its agent knows, and others know the slots of its nodes by a name that is no
//! more. So *a cell tells of its end*: the agent that was, once it has heard whose node it is, says
//! to all near cells who the heir is, and to the heir what it has. Whoever misses that finds out as
//! if the agent had died: counts are compared, and leases lapse.

use opus_core::{NodeId, pack::Few};

use super::{
    Trader,
    standing::Standing,
    wire::{HELD_MAX, Heir, Message},
};
use crate::{
    Cell, Pair,
    exchange::{Command, wire::Slots},
};

/// What is told to the heir at most. Overflow: it hears of the rest from the cells.
const HELD_OF_CELL_MAX: usize = 16 * HELD_MAX;

/// What the agent of a cell knew when that ended.
#[derive(Debug)]
pub(super) struct Legacy {
    cell: Cell,
    /// In other cells.
    held: Vec<(Pair, Cell, u32)>,
    /// The agents of near cells.
    near: Vec<NodeId>,
}

impl Trader {
    /// We are no agent any more. If we sit in another cluster in that moment, ours has become part
    /// of it; else another one goes on with it.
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

    /// The agent of our cell has told its name.
    pub(super) fn hand_down(&mut self, agent: NodeId, heir: Cell) {
        let Some(legacy) = self.legacy.take().filter(|legacy| legacy.cell != heir) else {
            return;
        };
        let Legacy { cell, held, near } = legacy;
        let say = |held| {
            let held = Few(held);
            let into = heir;
            Message::Heir(Box::new(Heir { cell, into, held }))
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

    /// The agent of a cell says that this has become part of another: perhaps of ours.
    pub(super) fn on_heir(&mut self, from: NodeId, told: &Heir) {
        let (cell, heir) = (told.cell, told.into);
        // *Who introduced itself speaks for no slots of others*: the hub must have named it.
        if !self.leads || self.vouched.get(&cell) != Some(&from) {
            return;
        }
        for (_, cells) in self.replicas.values_mut() {
            // What may be in a cell may be where its nodes are.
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
