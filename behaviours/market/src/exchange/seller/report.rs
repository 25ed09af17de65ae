//! Reports: the cell tells each region how many slots its bidders have in the book.
//!
//! A cell reports once per epoch, and whenever its book changes without a trade. It repeats a
//! report in each round until the region has confirmed exact counts. The slots of a region that
//! stays silent expire.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::pack::Few;

use super::Seller;
use crate::{
    Bidder, Cell,
    exchange::{
        calls::{Caller, Timeout},
        ctx::ExchangeCtx,
        wire::{BIDDERS_MAX, COUNT_MAX, Payload, Renew, SlotRange, Slots},
    },
};

impl Seller {
    /// Schedules a report to `home` for the next round.
    pub(crate) fn mark_outdated(&mut self, home: Cell) {
        self.outdated.insert(home);
    }

    /// Sends the scheduled reports, except to silent regions.
    pub(crate) fn report_to_outdated(&mut self, ctx: &mut ExchangeCtx) {
        self.outdated.remove(&ctx.local.cell);
        let due = self.outdated.iter().filter(|&&home| !ctx.is_silent(home));
        for home in due.copied().collect::<Vec<_>>() {
            self.report_to(ctx, home);
        }
    }

    /// Reports to all regions with slots in this cell.
    pub(crate) fn report_to_all(&mut self, ctx: &mut ExchangeCtx) {
        let homes: BTreeSet<_> = self
            .book
            .holders()
            .map(|(bidder, _)| bidder.home())
            .collect();
        for home in homes {
            if home != ctx.local.cell {
                self.report_to(ctx, home);
            }
        }
    }

    /// Reports to one region. A report that cannot be sent is scheduled for the next round.
    pub(crate) fn report_to(&mut self, ctx: &mut ExchangeCtx, home: Cell) {
        self.outdated.remove(&home);
        let counts: Vec<_> = self.counts(home).into_iter().collect();
        let mut after = None;
        let mut rest = counts.as_slice();
        loop {
            let (some, left) = rest.split_at(rest.len().min(BIDDERS_MAX));
            let body = Payload::Renew(Renew {
                version: ctx.local.next_version(),
                after,
                last: left.is_empty(),
                counts: Few(some.to_vec()),
            });
            let call = ctx.call(home, body, Caller::Report, Timeout::Purchase);
            if call.is_none() {
                return self.mark_outdated(home);
            }
            after = some.last().map(|&(bidder, _)| bidder);
            rest = left;
            if rest.is_empty() {
                return;
            }
        }
    }

    /// Frees the slots of regions that have been silent for too long. Only a region with slots has
    /// a reason to send, so its silence starts no earlier than its first slot in this book.
    pub(crate) fn expire_silent_regions(&mut self, ctx: &ExchangeCtx) {
        let now = ctx.local.now;
        let before = std::mem::take(&mut self.held_since);
        let homes = self.book.holders().map(|(bidder, _)| bidder.home());
        for home in homes.filter(|&home| home != ctx.local.cell) {
            let since = before.get(&home).copied().unwrap_or(now);
            self.held_since.insert(home, since);
        }

        let lapsed = self.held_since.iter().filter(|&(&home, &since)| {
            let view = ctx.views.get(home);
            let last_seen = view.map_or(since, |view| view.last_seen.max(since));
            now - last_seen > ctx.local.config.lapse()
        });
        let lapsed: BTreeSet<Cell> = lapsed.map(|(&home, _)| home).collect();
        self.free_regions(|home| lapsed.contains(&home));
    }

    /// Stops reporting to cells that are no longer known.
    pub(crate) fn forget_outdated(&mut self, ctx: &ExchangeCtx) {
        self.outdated.retain(|&cell| ctx.views.get(cell).is_some());
    }

    /// The slots of each bidder of `home`, widened by the pending trades and transfers.
    pub(crate) fn counts(&self, home: Cell) -> BTreeMap<Bidder, SlotRange> {
        let mut counts = BTreeMap::new();
        for (bidder, slots) in self.book.holders() {
            if bidder.home() == home {
                let (min, max) = (Slots(self.book.askable_of(bidder)), Slots(slots));
                counts.insert(bidder, SlotRange { min, max });
            }
        }
        for give in self.transfers.iter().map(|pending| pending.give) {
            // Any peer can order a transfer of slots that it does not have.
            if let Some(to) = give.to.filter(|to| to.home() == home)
                && self.book.slots_of(give.bidder) >= give.slots.0
            {
                let range: &mut SlotRange = counts.entry(to).or_default();
                range.max = Slots(range.max.0.saturating_add(give.slots.0).min(COUNT_MAX));
            }
        }
        counts
    }
}
