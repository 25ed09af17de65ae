//! The selling side of an agent: the book of its cell and the prices that follow from it.
//!
//! The seller reads the local bidders, whose release prices need no message, but never changes
//! them.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{OverlayId, Time, pack::Few};

use self::book::Book;
use super::{
    buyers::Buyers,
    calls::Key,
    command::Limit,
    ctx::ExchangeCtx,
    wire::{
        COUNT_MAX, Give, Payload, Price, Quote, RATES, Rates, ReleaseOffer, ReleaseReport, Slots,
    },
};
use crate::{Bidder, Cell, Money};

mod book;
mod certificate;
mod report;
pub(super) mod sale;
mod sell;
mod transfer;

/// The slots of this agent's cell.
#[derive(Debug, Default)]
pub(crate) struct Seller {
    book: Book,
    epoch_prices: EpochPrices,
    /// Transfers that wait for their slots.
    transfers: Vec<PendingTransfer>,
    /// Regions whose holdings may differ from the book, and that get a report in the next round.
    /// At most one per holder and one per known cell.
    outdated: BTreeSet<Cell>,
    /// Other regions with slots in the book, and since when. At most one per slot.
    held_since: BTreeMap<Cell, Time>,
}

/// This cell's certificate prices.
#[derive(Debug)]
struct EpochPrices {
    epoch: u64,
    fixed: Rates,
    /// The highest unserved bid reported since the last price was fixed.
    unserved_bid: Money,
}

impl Default for EpochPrices {
    fn default() -> Self {
        Self {
            epoch: 0,
            fixed: [Money::NEVER; RATES],
            unserved_bid: Money::ZERO,
        }
    }
}

/// A transfer whose slots are not available yet.
#[derive(Clone, Copy, Debug)]
struct PendingTransfer {
    key: Key,
    give: Give,
    /// Time of the last repetition. A transfer that is no longer repeated was abandoned.
    repeated: Time,
}

impl Seller {
    /// Starts a term as agent, with the holders that the cell's leases show.
    pub(crate) fn open(&mut self, ctx: &mut ExchangeCtx, holders: Vec<(Bidder, u32)>) {
        let cell = ctx.local.cell;
        self.epoch_prices = EpochPrices::default();
        if let Some(view) = ctx.views.get(cell) {
            self.epoch_prices.fixed = view.fixed;
        }
        let known = ctx.views.take_over(cell, ctx.local.id);
        ctx.local.version = ctx.local.version.max(ctx.local.first_number()).max(known);
        for (bidder, slots) in holders {
            self.book.add(bidder, slots.min(COUNT_MAX));
            self.mark_outdated(bidder.home());
        }
    }

    /// Ends a term.
    pub(crate) fn close(&mut self) {
        self.book = Book::default();
        self.transfers.clear();
        self.outdated.clear();
        self.held_since.clear();
    }

    pub(crate) fn set_supply(&mut self, slots: u32, reserve: Money) {
        self.book.resize(slots.min(COUNT_MAX));
        self.book.reserve = reserve.clamped().max(Money::ZERO);
    }

    pub(crate) fn set_limits(&mut self, limits: BTreeMap<OverlayId, Limit>) {
        self.book.limits = limits;
    }

    /// Lowers the ask by one round's step.
    pub(crate) fn fade_ask(&mut self) {
        self.book.fade();
    }

    /// Computes the cell's current price and stores it in the local view.
    pub(crate) fn price(&mut self, ctx: &mut ExchangeCtx, buyers: &Buyers) -> Price {
        let quote = self.quote(ctx, buyers);
        let price = Price {
            cell: ctx.local.cell,
            agent: ctx.local.id,
            epoch: self.epoch_prices.epoch,
            fixed: self.epoch_prices.fixed,
            quote,
        };
        ctx.views.on_price(ctx.local.now, &price);
        price
    }

    /// Returns the cell's current prices under a new version number.
    pub(crate) fn quote(&mut self, ctx: &mut ExchangeCtx, buyers: &Buyers) -> Quote {
        self.refresh_local_prices(ctx, buyers);
        let quote = Quote {
            version: ctx.local.next_version(),
            reserve: self.book.reserve,
            asks: self.book.asks(),
            free: Slots(self.book.free()),
            leaves: self.book.cheapest(),
            liked: self.book.liked(),
        };
        ctx.views.on_quote(ctx.local.cell, quote);
        quote
    }

    /// Updates the release prices of local bidders in the book.
    fn refresh_local_prices(&mut self, ctx: &ExchangeCtx, buyers: &Buyers) {
        for (bidder, prices) in buyers.release_prices_in(ctx.local.cell, &ctx.views) {
            self.book.set_release_prices(bidder, prices);
        }
    }

    /// Handles a region's report. A holder that is missing from the book reveals outdated holdings.
    pub(crate) fn on_release_report(
        &mut self,
        ctx: &mut ExchangeCtx,
        key: Key,
        cell: Cell,
        report: &ReleaseReport,
    ) {
        self.apply_release_report(cell, report, key.1);
        ctx.reply(key, Payload::Done(Few::default()));
        let known = |exit: &ReleaseOffer| self.book.holds(exit.bidder);
        if !report.offers.0.iter().all(known) {
            self.mark_outdated(cell);
        }
    }

    /// Applies the release prices of the bidders of `cell`. `serial` orders their reports.
    pub(crate) fn apply_release_report(&mut self, cell: Cell, report: &ReleaseReport, serial: u64) {
        self.epoch_prices.unserved_bid = self.epoch_prices.unserved_bid.max(report.unserved_bid);
        let matching = report.offers.0.iter();
        for exit in matching.filter(|exit| exit.bidder.home() == cell) {
            self.book.on_release_prices(exit, serial);
        }
    }

    /// Adds slots that a joining node has already leased. Returns whether the book changed.
    pub(crate) fn add_found(&mut self, bidder: Bidder, slots: u32) -> bool {
        let slots = slots.min(self.book.free());
        self.book.add(bidder, slots);
        slots > 0
    }

    /// Removes slots whose node left. Returns whether the book changed. Locked slots stay in the
    /// book until their trade ends; the cell is then oversold and sells no more.
    pub(crate) fn remove_lost(&mut self, bidder: Bidder, slots: u32) -> bool {
        let slots = slots.min(self.book.open_of(bidder));
        self.book.take(bidder, slots);
        slots > 0
    }

    /// Passes the unlocked slots of a merged cell's bidders to the successor's bidders. Returns
    /// whether the book changed.
    pub(crate) fn migrate_holders(&mut self, cell: Cell, successor: Cell) -> bool {
        let before = self.book.changes();
        let holders = self.book.holders();
        let theirs = holders.filter(|(bidder, _)| bidder.home() == cell);
        for (bidder, _) in theirs.collect::<Vec<_>>() {
            let slots = self.book.open_of(bidder);
            if slots > 0 {
                self.book.take(bidder, slots);
                // Add all removed slots, even if the cell is oversold.
                self.book.add(bidder.moved(successor), slots);
            }
        }
        self.book.changes() != before
    }

    /// Frees the unlocked slots of the regions that `of` selects.
    pub(crate) fn free_regions(&mut self, of: impl Fn(Cell) -> bool) {
        let theirs = self.book.holders().filter(|(bidder, _)| of(bidder.home()));
        for (bidder, _) in theirs.collect::<Vec<_>>() {
            let open = self.book.open_of(bidder);
            self.book.take(bidder, open);
            // The region may be alive, and then still counts these slots.
            self.mark_outdated(bidder.home());
        }
    }

    pub(crate) const fn book(&self) -> &Book {
        &self.book
    }

    #[cfg(test)]
    pub(crate) const fn book_mut(&mut self) -> &mut Book {
        &mut self.book
    }
}
