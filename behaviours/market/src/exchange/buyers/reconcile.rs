//! The holdings of a region are a cache of the cells' books.
//!
//! A region changes its counts with each trade that it takes part in. All other changes reach it in
//! a cell's report, which has absolute counts and a version. The region adopts a report immediately
//! unless it already reflects a newer version. It never guesses a count, and a new agent recovers
//! all its holdings from reports.
//!
//! Pending trades make a count a range. The cell accounts for those that it knows. The region adds
//! transfers that were promised to it, and leaves a difference that a pending trade may explain.

use std::{
    collections::BTreeMap,
    ops::{Bound, RangeBounds},
};

use super::{Buyers, buyer::Buyer};
use crate::{
    Bidder, Cell,
    exchange::{
        command::Event,
        ctx::ExchangeCtx,
        wire::{Renew, SlotRange, Slots},
    },
};

/// The bidders that a report covers.
type Covered = (Bound<Bidder>, Bound<Bidder>);

impl Buyers {
    /// Adopts the counts of a cell's report. Returns those that are still uncertain.
    pub(crate) fn adopt_report(
        &mut self,
        ctx: &mut ExchangeCtx,
        cell: Cell,
        renew: &Renew,
    ) -> Vec<(Bidder, Slots)> {
        let after = renew.after.map_or(Bound::Unbounded, Bound::Excluded);
        let until = match renew.counts.0.last() {
            Some(&(bidder, _)) if !renew.last => Bound::Included(bidder),
            Some(_) | None => Bound::Unbounded,
        };
        let counts = renew.counts.0.iter().copied();
        let counts = counts.filter(|(bidder, _)| bidder.home() == ctx.local.cell);
        let counts = counts.collect();
        self.adopt_counts(ctx, cell, counts, (after, until))
    }

    /// Adopts the counts of the local book.
    pub(crate) fn adopt_own_counts(
        &mut self,
        ctx: &mut ExchangeCtx,
        counts: BTreeMap<Bidder, SlotRange>,
    ) {
        let all = (Bound::Unbounded, Bound::Unbounded);
        self.adopt_counts(ctx, ctx.local.cell, counts, all);
    }

    /// Covered bidders that `counts` omits hold no slots. Returns the uncertain counts.
    fn adopt_counts(
        &mut self,
        ctx: &mut ExchangeCtx,
        cell: Cell,
        mut counts: BTreeMap<Bidder, SlotRange>,
        covered: Covered,
    ) -> Vec<(Bidder, Slots)> {
        for (bidder, buyer) in &self.by_bidder {
            if buyer.holding.held_in(cell) > 0 && covered.contains(bidder) {
                counts.entry(*bidder).or_default();
            }
        }

        let mut uncertain = Vec::new();
        for (bidder, range) in counts {
            if !self.adopt_count(ctx, bidder, cell, range) {
                uncertain.push((bidder, range.max));
            }
        }
        uncertain
    }

    /// Adopts a cell's count. Returns whether the holding is then known to equal the book.
    fn adopt_count(
        &mut self,
        ctx: &mut ExchangeCtx,
        bidder: Bidder,
        cell: Cell,
        mut range: SlotRange,
    ) -> bool {
        let is_full = self.by_bidder.len() >= ctx.local.config.bidders_max;
        if is_full && !self.by_bidder.contains_key(&bidder) {
            return false;
        }
        let buyer = self.by_bidder.entry(bidder);
        let buyer = buyer.or_insert_with(|| Buyer::unvalued(ctx.local.round()));
        let from = buyer.holding.held_in(cell);
        let is_changing = buyer.trades_in(cell) || ctx.is_changing(bidder, cell);
        let conceded = ctx.conceded(bidder, cell);

        // The book may already show a change that the holding will follow when its trade ends.
        if range.min.0 > from && is_changing {
            range.min = Slots(0);
        }
        if range.max.0 < from {
            range.max.0 += conceded;
        }

        let to = buyer.holding.corrected(cell, range);
        if to < from {
            // Slots that do not exist cannot be moved. An abort needs the count that it reserved.
            self.abort_moves_from(ctx, bidder, cell);
        }
        if let Some(buyer) = self.by_bidder.get_mut(&bidder) {
            buyer.holding.adopt(cell, range);
        }
        if to != from {
            ctx.local.event(Event::Corrected {
                bidder,
                cell,
                from,
                to,
            });
        }

        // Equal counts may still differ by a change that only one side has applied.
        range.min == range.max && range.max.0 == to && !is_changing && conceded == 0
    }

    /// Stops or resumes trading the slots in `cell`. Its next report confirms them too.
    pub(crate) fn set_unconfirmed(&mut self, cell: Cell, unconfirmed: bool) {
        for buyer in self.by_bidder.values_mut() {
            buyer.holding.set_unconfirmed(cell, unconfirmed);
        }
    }

    /// Writes off all slots in a cell that has failed or merged.
    pub(crate) fn lose_cell(&mut self, cell: Cell) {
        for buyer in self.by_bidder.values_mut() {
            buyer.holding.lose(cell);
        }
    }
}
