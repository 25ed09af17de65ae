//! The cell's side of reconciliation: it reports to each region the slots of its bidders.
//!
//! A cell normally reports once per epoch. It reports every round until both agree if either side
//! has a new agent, the region could not adopt the last report, or the region abandoned a transfer.
//! The slots of a region that stays silent expire.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::pack::Few;

use super::Seller;
use crate::{
    Bidder, Cell,
    exchange::{
        calls::{Call, Caller, Timeout},
        ctx::{ExchangeCtx, QUIET_ROUNDS},
        wire::{BIDDERS_MAX, Gone, Payload, Renew, Slots},
    },
};

impl Seller {
    /// Reports to `home` every round until it agrees with the book.
    pub(crate) fn mark_disputed(&mut self, home: Cell) {
        self.disputed.insert(home);
    }

    /// Sends reports to the regions that may disagree with the book.
    pub(crate) fn report_to_disputed(&mut self, ctx: &mut ExchangeCtx) {
        for home in std::mem::take(&mut self.disputed) {
            if ctx.is_silent(home) || !self.report_to(ctx, home) {
                self.disputed.insert(home);
            }
        }
    }

    /// Handles the result of a `Renew`. `differs` is set if the region still disagrees or did not
    /// reply.
    pub(crate) fn on_report_result(&mut self, call: &Call, differs: bool) {
        if differs && matches!(call.body, Payload::Renew(_)) {
            self.disputed.insert(call.to);
        }
    }

    /// Schedules a report to a region for the time when the count has been stable long enough to be
    /// adopted.
    pub(super) fn schedule_report(&mut self, ctx: &ExchangeCtx, home: Cell) {
        let due = ctx.local.round() + QUIET_ROUNDS + 1;
        self.scheduled.insert(home, due);
    }

    /// Sends the scheduled reports that are due.
    pub(crate) fn send_scheduled_reports(&mut self, ctx: &mut ExchangeCtx) {
        let round = ctx.local.round();
        let scheduled = std::mem::take(&mut self.scheduled);
        let (due, later) = scheduled.into_iter().partition(|(_, at)| *at <= round);
        self.scheduled = later;
        let due: BTreeMap<Cell, u64> = due;
        for home in due.into_keys() {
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

    /// Reports to one region. Returns `false` if some counts are unsettled.
    pub(crate) fn report_to(&mut self, ctx: &mut ExchangeCtx, home: Cell) -> bool {
        let round = ctx.local.round();
        let counts = self.counts(home, ctx.quiet());
        let sure = counts.iter().all(|(_, slots)| slots.is_some());
        let mut after = None;
        let mut rest = counts.as_slice();
        loop {
            let (some, left) = rest.split_at(rest.len().min(BIDDERS_MAX));
            let body = Payload::Renew(Renew {
                round,
                after,
                last: left.is_empty(),
                counts: Few(some.to_vec()),
            });
            ctx.call(home, body, Caller::Hint, Timeout::Purchase);
            after = some.last().map(|&(bidder, _)| bidder);
            rest = left;
            if rest.is_empty() {
                return sure;
            }
        }
    }

    /// Notifies a remote region that some of its slots in this cell do not exist.
    pub(crate) fn send_loss(&mut self, ctx: &mut ExchangeCtx, gone: Gone) {
        let home = gone.bidder.home();
        ctx.call(
            home,
            Payload::Gone(gone),
            Caller::Notification,
            Timeout::Delivery,
        );
        self.schedule_report(ctx, home);
    }

    /// Frees the slots of regions that have been silent for too long. A new agent does not know all
    /// cells yet, so the timeout of an unknown region starts when its slots are first seen.
    pub(crate) fn expire_silent_regions(&mut self, ctx: &ExchangeCtx) {
        let (now, own) = (ctx.local.now, ctx.local.cell);
        let lasts = ctx.local.config.round * ctx.local.config.lapse_rounds;
        let before = std::mem::take(&mut self.unknown_since);
        for (bidder, _) in self.book.holders() {
            let home = bidder.home();
            if home != own && ctx.views.get(home).is_none() {
                let seen = before.get(&home).copied().unwrap_or(now);
                self.unknown_since.insert(home, seen);
            }
        }
        let silent = |home: Cell| {
            let last_seen = ctx.views.get(home).map(|view| view.last_seen);
            let last_seen = last_seen.or_else(|| self.unknown_since.get(&home).copied());
            home != own && last_seen.is_some_and(|last_seen| now - last_seen > lasts)
        };
        let holders = self.book.holders().map(|(bidder, _)| bidder.home());
        let lapsed: BTreeSet<Cell> = holders.filter(|&home| silent(home)).collect();
        self.free_regions(|home| lapsed.contains(&home));
    }

    /// Stops reporting to cells that are no longer known.
    pub(crate) fn forget_disputes(&mut self, ctx: &ExchangeCtx) {
        self.disputed.retain(|&cell| ctx.views.get(cell).is_some());
    }

    /// The slots of each bidder of `home`. A count is `None` if it changed after round `quiet` or
    /// may still change.
    pub(crate) fn counts(&self, home: Cell, quiet: u64) -> Vec<(Bidder, Option<Slots>)> {
        let counts = self.book.counts(home, quiet);
        let waits = |bidder| {
            let mut transfers = self.transfers.iter();
            transfers.any(|waits| waits.give.bidder == bidder || waits.give.to == Some(bidder))
        };
        counts
            .map(|(bidder, slots)| (bidder, slots.filter(|_| !waits(bidder))))
            .collect()
    }
}
