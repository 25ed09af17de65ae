//! Cells that may be no more, as the hierarchy says.
//!
//! Where a whole site dies nobody is left to say goodbye. The other cells hear that its cluster has
//! lost its seat, and ask it once more. If it says nothing for three rounds they do without it:
//! their slots there count as lost, and those that its region had here are free. The same holds for
//! a cell whose agent speaks for another one now. Without such a word only silence tells, and has
//! to last as long as a dead agent's successor may need.
//!
//! A cell that lives after all finds out by the next `Renew`, as after a partition.

use opus_core::NodeId;

use crate::{Cell, exchange::machine::Market};

/// Rounds of silence after which a cell that is said to be gone is, and a new agent does not wait
/// for it.
pub(crate) const ROUNDS: u32 = 3;

impl Market {
    pub(crate) fn on_missing(&mut self, cell: Cell) {
        let known = self.views.get(cell).is_some();
        if self.local.leads && cell != self.local.cell && known {
            self.missing.entry(cell).or_insert(self.local.now);
            self.renew(cell);
        }
    }

    /// Who speaks for another cell answers what we asked `asked`. If that is its agent as we know
    /// it, nobody speaks for the cell any more: *it would never fall silent*, and our slots there
    /// would count for ever.
    pub(crate) fn on_other_answer(&mut self, serial: u64, asked: Cell, from: NodeId) {
        if self.views.agent(asked) == Some(from) {
            self.missing.entry(asked).or_insert(self.local.now);
            self.lose_call(serial);
        }
    }

    /// Each round: does without those that have not answered.
    pub(crate) fn end_missing(&mut self) {
        let (now, lasts) = (self.local.now, self.local.config.round * ROUNDS);
        let views = &self.views;
        self.missing
            .retain(|&cell, since| views.get(cell).is_some_and(|view| view.heard <= *since));
        let over = self
            .missing
            .iter()
            .filter(|(_, since)| now - **since >= lasts);
        for cell in over.map(|(&cell, _)| cell).collect::<Vec<_>>() {
            self.missing.remove(&cell);
            self.on_silent(cell);
            self.free(|home| home == cell);
        }
    }
}
