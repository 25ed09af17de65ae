//! The region's side of reconciliation: holdings change without a trade after crashes, partitions
//! and merges.
//!
//! Region and cell track changes through messages and agree as long as no agent fails. The cell's
//! count comes from signed leases and is authoritative. A region adopts it when the counts differ
//! while no trade is pending, or when the difference persists (`mismatch.rs`). A new agent recovers
//! all its holdings this way.
//!
//! A cell also reports lost slots immediately. Otherwise the region would pass them to other
//! bidders and spread the error, since rounds without trades are rare in a crisis.

use std::{collections::BTreeMap, ops::Bound};

use super::{Buyers, buyer::Buyer};
use crate::{
    Bidder, Cell,
    exchange::{
        command::Event,
        ctx::ExchangeCtx,
        wire::{COUNT_MAX, Gone, Renew, Slots},
    },
};

impl Buyers {
    /// Adopts the counts of a cell's report. Returns the counts that could not be adopted.
    pub(crate) fn adopt_report(
        &mut self,
        ctx: &mut ExchangeCtx,
        cell: Cell,
        renew: &Renew,
    ) -> Vec<(Bidder, Slots)> {
        let mut differs = Vec::new();
        for (bidder, slots) in self.reported_counts(ctx, cell, renew) {
            let Some(Slots(slots)) = slots else {
                continue;
            };
            if !self.adopt_count(ctx, bidder, cell, slots) {
                differs.push((bidder, Slots(slots)));
            } else if let Some(buyer) = self.by_bidder.get_mut(&bidder) {
                buyer.holding.set_unconfirmed(cell, false);
            }
        }
        differs
    }

    /// Adopts the counts of the local book. Bidders that it does not list hold no slots there.
    pub(crate) fn adopt_own_counts(
        &mut self,
        ctx: &mut ExchangeCtx,
        book: Vec<(Bidder, Option<Slots>)>,
    ) {
        let own = ctx.local.cell;
        let holders = self
            .by_bidder
            .iter()
            .filter(|(_, buyer)| buyer.holding.held_in(own) > 0);
        let mut counts: BTreeMap<_, _> = holders
            .map(|(&bidder, _)| (bidder, Some(Slots(0))))
            .collect();
        counts.extend(book);
        for (bidder, slots) in counts {
            if let Some(Slots(slots)) = slots {
                self.adopt_count(ctx, bidder, own, slots);
            }
        }
    }

    /// Returns the counts that `renew` reports for local bidders. Bidders in its range that it
    /// omits hold no slots.
    fn reported_counts(
        &self,
        ctx: &ExchangeCtx,
        cell: Cell,
        renew: &Renew,
    ) -> BTreeMap<Bidder, Option<Slots>> {
        let mut counts = BTreeMap::new();
        let after = renew.after.map_or(Bound::Unbounded, Bound::Excluded);
        let last = renew.counts.0.last().map(|&(bidder, _)| bidder);
        let until = match last {
            Some(bidder) if !renew.last => Bound::Included(bidder),
            Some(_) | None => Bound::Unbounded,
        };
        if renew
            .after
            .is_none_or(|after| last.is_none_or(|last| after < last))
        {
            let in_range = self.by_bidder.range((after, until));
            let held = in_range.filter(|(_, buyer)| buyer.holding.held_in(cell) > 0);
            counts.extend(held.map(|(&bidder, _)| (bidder, Some(Slots(0)))));
        }
        let reported = renew.counts.0.iter();
        counts.extend(
            reported
                .copied()
                .filter(|(bidder, _)| bidder.home() == ctx.local.cell),
        );
        counts
    }

    /// Adopts a cell's count. Returns `false` if a change is in progress or the limit of bidders is
    /// reached.
    fn adopt_count(
        &mut self,
        ctx: &mut ExchangeCtx,
        bidder: Bidder,
        cell: Cell,
        slots: u32,
    ) -> bool {
        let full = self.by_bidder.len() >= ctx.local.config.bidders_max;
        let known = self.by_bidder.get(&bidder);
        let from = known.map_or(0, |buyer| buyer.holding.held_in(cell));
        if from == slots {
            self.end_promises(bidder, cell);
            return true;
        }
        let trades = known.map_or(full, |buyer| buyer.trades_in(cell));
        let fresh = known.is_some_and(|buyer| buyer.holding.is_fresh(cell));
        let (more, round) = (i64::from(from) - i64::from(slots), ctx.local.round());
        let waits = fresh && !self.mismatches.persists((bidder, cell), more, round);
        if trades || waits || ctx.has_pending_transfer(bidder, cell) {
            return false;
        }
        self.mismatches.remove((bidder, cell));
        // Slots that do not exist cannot be moved.
        self.abort_moves_from(ctx, bidder, cell);
        let holding = &mut self
            .by_bidder
            .entry(bidder)
            .or_insert_with(Buyer::unvalued)
            .holding;
        if holding.bound_in(cell) > slots {
            return false;
        }
        holding.end_promises(cell);
        if slots > from {
            holding.buy(slots - from);
            holding.arrive(cell, slots - from);
        } else {
            holding.drop_from(cell, from - slots);
        }
        ctx.local.event(Event::Corrected {
            bidder,
            cell,
            from,
            to: slots,
        });
        true
    }

    fn end_promises(&mut self, bidder: Bidder, cell: Cell) {
        if let Some(buyer) = self.by_bidder.get_mut(&bidder) {
            buyer.holding.end_promises(cell);
        }
    }

    /// Adds slots in `cell` that a local bidder received without a purchase.
    pub(crate) fn gain(&mut self, ctx: &mut ExchangeCtx, bidder: Bidder, cell: Cell, slots: u32) {
        let full = self.by_bidder.len() >= ctx.local.config.bidders_max;
        if slots == 0 || full && !self.by_bidder.contains_key(&bidder) {
            return;
        }
        let holding = &mut self
            .by_bidder
            .entry(bidder)
            .or_insert_with(Buyer::unvalued)
            .holding;
        let from = holding.held_in(cell);
        // The count comes from peers.
        let slots = slots.min(COUNT_MAX.saturating_sub(from));
        holding.buy(slots);
        holding.arrive(cell, slots);
        ctx.local.event(Event::Corrected {
            bidder,
            cell,
            from,
            to: from + slots,
        });
    }

    /// Removes lost slots from a local bidder. Slots in committed trades are left to the next
    /// reconciliation.
    ///
    /// Any peer can order a transfer of slots that it does not have. A failed transfer therefore
    /// removes at most the slots that this peer promised.
    pub(crate) fn remove_lost(&mut self, ctx: &mut ExchangeCtx, cell: Cell, gone: Gone) {
        let Gone {
            bidder,
            slots,
            given,
        } = gone;
        let Some(buyer) = self.by_bidder.get_mut(&bidder) else {
            return;
        };
        let slots = given.map_or(slots.0, |by| {
            buyer.holding.break_promise((cell, by), slots.0)
        });
        if slots == 0 {
            return;
        }
        self.abort_moves_from(ctx, bidder, cell);
        let Some(buyer) = self.by_bidder.get_mut(&bidder) else {
            return;
        };
        let from = buyer.holding.held_in(cell);
        let gone = slots.min(buyer.holding.free_in(cell));
        if gone > 0 {
            buyer.holding.drop_from(cell, gone);
            let to = from - gone;
            ctx.local.event(Event::Corrected {
                bidder,
                cell,
                from,
                to,
            });
        }
    }

    /// Stops trading the slots in `cell` until its new agent has confirmed them.
    pub(crate) fn mark_unconfirmed(&mut self, cell: Cell) {
        for buyer in self.by_bidder.values_mut() {
            buyer.holding.set_unconfirmed(cell, true);
        }
    }

    /// Writes off all slots in a failed cell.
    pub(crate) fn lose_cell(&mut self, cell: Cell) {
        for buyer in self.by_bidder.values_mut() {
            buyer.holding.lose(cell);
        }
    }

    /// Moves the unreserved holdings in a merged cell to its successor.
    pub(crate) fn migrate_holdings(&mut self, ctx: &ExchangeCtx, cell: Cell, successor: Cell) {
        for buyer in self.by_bidder.values_mut() {
            let slots = buyer.holding.free_in(cell);
            if slots == 0 {
                continue;
            }
            if successor == ctx.local.cell {
                // The joining nodes report these slots.
                buyer.holding.drop_from(cell, slots);
            } else {
                buyer.holding.leave(cell, slots);
                buyer.holding.arrive(successor, slots);
            }
        }
    }
}
