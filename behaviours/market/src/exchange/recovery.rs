//! Tracks recovery from changes of the hierarchy: a new local agent, merged cells and failed cells.
//!
//! When a whole site fails, no node is left to announce it. The other cells learn that its cluster
//! has left the hierarchy and contact it once more. After three silent rounds it counts as failed.
//! Without such a hint, the timeout must be long enough for a failed agent to be replaced. A cell
//! that is still alive reports its book again, as after a partition.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::Time;

use super::{
    ctx::ExchangeCtx,
    wire::{HopPrices, Renew},
};
use crate::Cell;

/// Silent rounds after which a suspected cell counts as failed. A new agent also stops waiting for
/// a cell after this time.
const SUSPICION_ROUNDS: u32 = 3;

/// Rounds after which a new agent has received the prices of most cells.
const LEARNING_ROUNDS: u64 = 2;

/// Recently merged cells. Overflow: the remaining slots of further cells expire.
const MERGES_MAX: usize = 64;

/// Recoveries in progress.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    /// Set while a new agent recovers its holdings.
    learning: Option<Learning>,
    /// Recently merged cells, with their successor and the round of the merge.
    merges: BTreeMap<Cell, (Cell, u64)>,
    /// Suspected cells and the start of the suspicion; at most one per known cell.
    suspected: BTreeMap<Cell, Time>,
}

/// The progress of a new agent in recovering its holdings.
#[derive(Debug)]
struct Learning {
    /// The round in which recovery began.
    since: u64,
    /// Cells that were sent the holdings of their bidders in this cell.
    notified: BTreeSet<Cell>,
    /// Cells that have reported the holdings of the local bidders.
    reported: BTreeSet<Cell>,
}

impl Recovery {
    /// Starts recovering the holdings of the local bidders from the other cells.
    pub(crate) fn start_learning(&mut self, ctx: &ExchangeCtx) {
        self.learning = Some(Learning {
            since: ctx.local.round(),
            notified: BTreeSet::from([ctx.local.cell]),
            reported: BTreeSet::from([ctx.local.cell]),
        });
    }

    /// Advances a new agent's recovery by one round. It ends once all cells have reported, or after
    /// one epoch. Returns the newly known cells, which need a report from this cell.
    pub(crate) fn advance_learning(&mut self, ctx: &ExchangeCtx) -> Vec<Cell> {
        let round = ctx.local.round();
        let Some(learning) = &mut self.learning else {
            return Vec::new();
        };
        let mut new_cells = Vec::new();
        let mut complete = true;
        let (now, quiet) = (ctx.local.now, ctx.local.config.round * SUSPICION_ROUNDS);
        for (cell, view) in ctx.views.iter() {
            complete &= learning.reported.contains(&cell) || now - view.last_seen > quiet;
            if learning.notified.insert(cell) {
                new_cells.push(cell);
            }
        }
        let lasts = round.saturating_sub(learning.since);
        if lasts >= ctx.local.config.epoch_rounds || (complete && lasts >= LEARNING_ROUNDS) {
            self.learning = None;
        }
        new_cells
    }

    /// Records a cell's report in the progress of a new agent.
    pub(crate) fn on_report(&mut self, cell: Cell, renew: &Renew) {
        if renew.last
            && let Some(learning) = &mut self.learning
        {
            learning.reported.insert(cell);
        }
    }

    /// Records that `cell` merged into `successor`. Returns `false` if the announcement is
    /// implausible.
    pub(crate) fn record_merge(&mut self, ctx: &ExchangeCtx, cell: Cell, successor: Cell) -> bool {
        let own = ctx.local.cell;
        let known = successor == own || ctx.views.get(successor).is_some();
        // Two cells that name each other as successor would pass slots back and forth forever.
        let mutual = self
            .merges
            .get(&successor)
            .is_some_and(|&(back, _)| back == cell);
        if !ctx.local.leads || cell == own || cell == successor || !known || mutual {
            return false;
        }
        self.suspected.remove(&cell);
        if self.merges.len() < MERGES_MAX || self.merges.contains_key(&cell) {
            let since = ctx.local.round();
            self.merges.entry(cell).or_insert((successor, since)).0 = successor;
        }
        true
    }

    /// Returns the merges of the last epoch as pairs of cell and successor, and forgets all others.
    /// A merged cell that has published a new price is still alive.
    pub(crate) fn recent_merges(&mut self, ctx: &ExchangeCtx) -> Vec<(Cell, Cell)> {
        let (now, lasts) = (ctx.local.round(), ctx.local.config.epoch_rounds);
        self.merges.retain(|&cell, (_, since)| {
            now.saturating_sub(*since) <= lasts && ctx.views.asks(cell) == HopPrices::NEVER
        });
        self.merges
            .iter()
            .map(|(&cell, &(successor, _))| (cell, successor))
            .collect()
    }

    /// Starts the short timeout for a cell that may have failed.
    pub(crate) fn suspect(&mut self, ctx: &ExchangeCtx, cell: Cell) {
        self.suspected.entry(cell).or_insert(ctx.local.now);
    }

    /// Ends the suspicion of a cell that has a new agent, whose report must confirm the slots.
    pub(crate) fn on_agent_changed(&mut self, cell: Cell) {
        self.suspected.remove(&cell);
    }

    /// Removes the suspected cells that have replied.
    pub(crate) fn take_cleared(&mut self, ctx: &ExchangeCtx) -> Vec<Cell> {
        let cleared = self.suspected.extract_if(.., |&cell, since| {
            let view = ctx.views.get(cell);
            view.is_none_or(|view| view.last_seen > *since)
        });
        cleared.map(|(cell, _)| cell).collect()
    }

    /// Removes the suspected cells that have timed out.
    pub(crate) fn take_failed(&mut self, ctx: &ExchangeCtx) -> Vec<Cell> {
        let (now, lasts) = (ctx.local.now, ctx.local.config.round * SUSPICION_ROUNDS);
        let failed = self
            .suspected
            .extract_if(.., |_, since| now - *since >= lasts);
        failed.map(|(cell, _)| cell).collect()
    }

    /// Returns whether a new agent is still recovering its holdings, and must not buy.
    pub(crate) const fn is_learning(&self) -> bool {
        self.learning.is_some()
    }
}
