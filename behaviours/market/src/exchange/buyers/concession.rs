//! The state of one concession: a request to a local bidder to release slots.

use crate::{Bidder, Cell, Money, exchange::wire::Bid};

/// A request to release slots of a local bidder.
#[derive(Debug)]
pub(crate) struct Concession {
    pub(super) bid: Bid,
    pub(super) holder: Bidder,
    /// The requesting cell.
    pub(super) cell: Cell,
    /// Slots reserved for this trade.
    pub(super) bound: u32,
    pub(super) method: ReleaseMethod,
    pub(super) stage: ConcessionStage,
}

/// The way in which a holder releases slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReleaseMethod {
    /// It gives them up.
    Drop,
    /// It takes the slots that the trade itself frees.
    Swap { to: Cell },
    /// It buys slots in cell `to` with request `call`. Each costs `extra_cost` more than staying,
    /// excluding the price.
    Move {
        to: Cell,
        call: u64,
        extra_cost: Money,
    },
}

/// The progress of a concession.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConcessionStage {
    /// The target cell of the move has not replied yet.
    Asking,
    /// The holder voted yes in this round.
    Offered { round: u64 },
    /// The trade is committed for `slots` slots, but their replacements have not arrived.
    Leaving { slots: u32 },
}

impl Concession {
    /// The requesting cell.
    pub(crate) const fn requester(&self) -> Cell {
        self.cell
    }

    /// The number of slots that this concession may make `bidder` give up.
    pub(crate) fn drops(&self, bidder: Bidder) -> Option<u32> {
        let is_offered =
            self.method == ReleaseMethod::Drop && self.stage != ConcessionStage::Asking;
        (is_offered && self.holder == bidder).then_some(self.bound)
    }

    /// The slots of `bidder` in `cell` that this concession has reserved.
    pub(crate) fn bound_of(&self, bidder: Bidder, cell: Cell) -> u32 {
        if (self.holder, self.cell) == (bidder, cell) {
            self.bound
        } else {
            0
        }
    }

    /// The holder and the cell in which it would get replacement slots.
    pub(crate) fn leads_to(&self) -> Option<(Bidder, Cell)> {
        match self.method {
            ReleaseMethod::Swap { to } | ReleaseMethod::Move { to, .. } => Some((self.holder, to)),
            ReleaseMethod::Drop => None,
        }
    }

    /// Returns whether the vote has been waiting for a decision since before `round`.
    pub(crate) const fn waits_since(&self, round: u64) -> bool {
        matches!(self.stage, ConcessionStage::Offered { round: since } if since < round)
    }
}
