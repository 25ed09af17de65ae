//! The state of one sale.

use crate::{Bidder, Cell, Money, exchange::wire::Bid};

/// A bid that this cell is handling.
#[derive(Debug)]
pub(crate) struct Sale {
    pub(super) bid: Bid,
    /// Holders that were not asked yet, in order of preference.
    pub(super) rest: Vec<(Money, Bidder)>,
    /// Free slots reserved for this sale.
    pub(super) free: u32,
    /// Holders that were asked.
    pub(super) shares: Vec<HolderShare>,
    /// The cost of each offered slot in ascending order, with the index of its share. Free slots
    /// have no share.
    pub(super) offer: Vec<(Money, Option<usize>)>,
    pub(super) stage: SaleStage,
}

/// The progress of a sale.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SaleStage {
    /// Some holders have not voted yet.
    Asking,
    /// The cell voted yes in this round.
    Offered { round: u64 },
}

/// A holder's part in a sale.
#[derive(Debug)]
pub(super) struct HolderShare {
    pub(super) holder: Bidder,
    /// The number of the request to the holder's region.
    pub(super) call: u64,
    /// Slots locked in the book for this sale.
    pub(super) asked: u32,
    pub(super) costs: Vec<Money>,
    /// Whether its vote is outstanding.
    pub(super) waiting: bool,
    /// Whether another trade had reserved the holder's slots.
    pub(super) busy: bool,
    /// Slots that the holder releases.
    pub(super) given: u32,
    /// Whether the holder moves to the origin of the buyer's move.
    pub(super) swaps: bool,
}

impl Sale {
    /// The buyer's cell.
    pub(crate) const fn requester(&self) -> Cell {
        self.bid.bidder.home()
    }

    /// Returns whether the vote has been waiting for a decision since before `round`.
    pub(crate) const fn waits_since(&self, round: u64) -> bool {
        matches!(self.stage, SaleStage::Offered { round: since } if since < round)
    }
}
