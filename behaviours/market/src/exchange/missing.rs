//! Cells that have left the hierarchy and may have failed.
//!
//! When a whole site fails, no node is left to announce it. The other cells learn that its cluster
//! has left the hierarchy and contact it once more. After three silent rounds they write off their
//! slots in that cell and free the slots of its region. The same applies to a cell whose agent now
//! represents another cell. Without such a hint, the timeout must be long enough for a failed agent
//! to be replaced.
//!
//! A cell that is still alive recovers by reconciliation, as after a partition.

use opus_core::NodeId;

use crate::{Cell, exchange::machine::Market};

/// Silent rounds after which a suspected cell counts as failed. A new agent also stops waiting for
/// a cell after this time.
pub(crate) const ROUNDS: u32 = 3;

impl Market {
    pub(crate) fn on_missing(&mut self, cell: Cell) {
        let known = self.views.get(cell).is_some();
        if self.local.leads && cell != self.local.cell && known {
            self.missing.entry(cell).or_insert(self.local.now);
            self.renew(cell);
        }
    }

    /// Handles a reply to a request for cell `asked` that names another cell. If it comes from the
    /// known agent of `asked`, that cell has no agent any more. It would never time out, so its
    /// slots would count forever.
    pub(crate) fn on_other_answer(&mut self, serial: u64, asked: Cell, from: NodeId) {
        if self.views.agent(asked) == Some(from) {
            self.missing.entry(asked).or_insert(self.local.now);
            self.lose_call(serial);
        }
    }

    /// Writes off suspected cells that have not replied in time.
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
