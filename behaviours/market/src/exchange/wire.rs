//! Messages between agents, and their limits.
//!
//! A message consists of a header, a one-byte kind, and a packed body ([`opus_core::pack`]).
//! Decoding clamps numbers and bounds lists, so the rest of the crate can trust them.

use opus_core::{Malformed, NodeId, Wire, pack::Few, packed, packed_enum, serde_packed};

pub use self::savings::{SAVINGS_MAX, Savings};
pub use crate::slots::{COUNT_MAX, Slots};
use crate::{Bidder, Cell, Money};

mod savings;

/// Number of prices that trades use: one without a further move, and one with a single move.
///
/// With more hops, prices that depend on each other's old values would count to infinity, and
/// buyers would see free capacity in a full market.
pub const HOPS: usize = 2;
/// The prices for trades, plus one with a further hop for certificates, which are valid at any
/// price.
pub const PRICES: usize = HOPS + 1;
/// Maximum slots that one trade moves to its buyer.
pub const SLOTS_MAX: usize = 16;
/// Holders that a cell asks in parallel. Many have a single slot, so fewer would limit how fast a
/// flash crowd gets its slots.
pub const ASKED_MAX: usize = SLOTS_MAX;
/// Maximum length of a bid's path: the buyer and two sets of asked holders.
pub const PATH_MAX: usize = 1 + 2 * ASKED_MAX;
/// Bidders in one message of release prices.
pub const RELEASE_OFFERS_MAX: usize = 20;
/// Bidders in one message of slot counts.
pub const BIDDERS_MAX: usize = 64;
/// Preferred cells that one bidder may list.
pub const LIKED_MAX: usize = 16;

/// One message between the agents of two cells.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The sender's cell.
    pub cell: Cell,
    /// The number that the requester gave the request.
    pub serial: u64,
    /// All requests of the sender below this number are finished.
    pub floor: u64,
    /// The last version that the sender gave to a [`Quote`] or a [`Renew`].
    pub version: u64,
    /// The content.
    pub body: Payload,
}

/// The content of a message. The first five variants are requests and get a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// Region to cell: the release prices of its bidders.
    ReleaseReport(ReleaseReport),
    /// Buyer to cell.
    Bid(Box<Bid>),
    /// Cell to a holder's region: a request to release slots.
    Prepare(Box<Prepare>),
    /// Region to cell: transfers or frees slots.
    Give(Give),
    /// Cell to region: the slots of the region's bidders in the cell's book.
    Renew(Renew),
    /// The reply to `Bid` or `Prepare`.
    Vote(Box<Vote>),
    /// Requester to voter: the trade is committed.
    Commit(Commit),
    /// Requester to voter: the trade is cancelled.
    Abort,
    /// Confirms a commit or another request. After a buyer's commit, it lists the holders that take
    /// the slots which a move frees. After a `Renew`, it lists the counts that are still uncertain.
    Done(Few<(Bidder, Slots), SLOTS_MAX>),
    /// Voter to requester: a query for the outcome after a yes vote.
    Outcome,
}

/// A price for each number of hops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HopPrices(pub [Money; PRICES]);

impl HopPrices {
    /// Not for sale.
    pub const NEVER: Self = Self([Money::NEVER; PRICES]);

    /// Index of the price that trades use.
    pub(crate) const LAST: usize = HOPS - 1;

    /// The price that trades use.
    pub const fn last(&self) -> Money {
        self.0[Self::LAST]
    }
}

packed!(HopPrices(_));

/// A region's release prices and highest unserved bid for one cell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReleaseReport {
    /// The highest unserved bid, if it exceeds the cell's ask.
    pub unserved_bid: Money,
    /// The bidders whose release prices changed.
    pub offers: Few<ReleaseOffer, RELEASE_OFFERS_MAX>,
}

packed!(ReleaseReport {
    unserved_bid,
    offers
});

/// The prices at which a bidder would release its slots in a cell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReleaseOffer {
    /// The holder.
    pub bidder: Bidder,
    /// Release prices for one slot.
    pub release_prices: HopPrices,
    /// Cells with a lower delay cost and the saving per slot, largest saving first.
    pub liked: Few<(Cell, Money), LIKED_MAX>,
}

packed!(ReleaseOffer {
    bidder,
    release_prices,
    liked
});

/// The price of a slot in a cell. A higher version is newer, regardless of how it arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quote {
    /// Increases with each change of the cell's book.
    pub version: u64,
    /// Minimum price; below it, slots stay idle.
    pub reserve: Money,
    /// The asks by hop count, each at least the reserve.
    pub asks: HopPrices,
    /// Number of free slots. With 0, a holder must make room.
    pub free: Slots,
    /// The holder that would make room at this price. `None` if a slot is free or the cell is
    /// closed.
    pub leaves: Option<Bidder>,
    /// The cells that holders would prefer.
    pub liked: Savings,
}

packed!(Quote {
    version,
    reserve,
    asks,
    free,
    leaves,
    liked
});

/// Number of certificate prices per cell and epoch.
pub const RATES: usize = 3;

/// The certificate prices of one epoch. [`Money::NEVER`] marks a price that is not fixed yet.
pub type Rates = [Money; RATES];

/// The published price of a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Price {
    /// The cell.
    pub cell: Cell,
    /// Its agent.
    pub agent: NodeId,
    /// The epoch of `fixed`.
    pub epoch: u64,
    /// The certificate prices of the epoch, in the order in which they are fixed. Any values give a
    /// valid bound.
    pub fixed: Rates,
    /// The current price of a slot.
    pub quote: Quote,
}

packed!(Price {
    cell,
    agent,
    epoch,
    fixed,
    quote
});

/// The ID of a trade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Trade {
    /// The cell whose agent coordinates the trade.
    pub cell: Cell,
    /// The number of the trade's first request.
    pub serial: u64,
}

packed!(Trade { cell, serial });

/// The source cell of a move, which gets slots back if the trade commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The cell.
    pub cell: Cell,
    /// The value of an idle slot in that cell.
    pub reserve: Money,
}

packed!(Origin { cell, reserve });

/// A buyer's request for slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bid {
    /// The trade that the bid belongs to.
    pub trade: Trade,
    /// The buyer.
    pub bidder: Bidder,
    /// The value of each further slot in this cell, in descending order.
    pub values: Few<Money, SLOTS_MAX>,
    /// The price above which another cell is better.
    pub stop: Money,
    /// Number of further moves allowed to make room; below [`HOPS`].
    pub hops: u8,
    /// Bidders that already take part in the trade and must not be asked.
    pub path: Few<Bidder, PATH_MAX>,
    /// The source cell, if the trade began as a move.
    pub origin: Option<Origin>,
}

packed!(Bid {
    trade,
    bidder,
    values,
    stop,
    hops,
    path,
    origin
});

/// A request to a holder to release slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prepare {
    /// The buyer's bid. `stop` is the highest price that the holder may ask.
    pub bid: Bid,
    /// The holder.
    pub holder: Bidder,
}

packed!(Prepare { bid, holder });

/// The reply to a bid or to a request to release slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vote {
    /// The cost of each slot, in ascending order. Empty for a refusal.
    pub costs: Few<Money, SLOTS_MAX>,
    /// The reason why the vote offers no more slots.
    pub why: VoteReason,
    /// From a cell: its prices after this vote.
    pub quote: Option<Quote>,
    /// From a region: the holder's release prices after this vote.
    pub release_prices: Option<HopPrices>,
    /// From a region: whether the holder takes the slots that the trade frees at its origin.
    pub swaps: bool,
}

packed!(Vote {
    costs,
    why,
    quote,
    release_prices,
    swaps
});

/// The reason why a vote offers no more slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum VoteReason {
    /// No more slots are available at this price.
    Short,
    /// Another trade has reserved the slots.
    Busy,
    /// The bidder is unknown, or the cell has no slots.
    Gone,
    /// The agent is new and does not know the trade.
    Epoch,
    /// No node of the cell serves the application.
    Unserved,
}

packed_enum!(VoteReason, "unknown vote reason" {
    0 => Short,
    1 => Busy,
    2 => Gone,
    3 => Epoch,
    4 => Unserved,
});

/// The slot counts of a range of one region's bidders in the sending cell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renew {
    /// The version of the counts. It exceeds that of all earlier messages of the cell.
    pub version: u64,
    /// The range starts after this bidder, or at the beginning if `None`.
    pub after: Option<Bidder>,
    /// Whether the range is open-ended. Otherwise it ends at the last listed bidder.
    pub last: bool,
    /// The slots of each bidder, in ascending order of bidders. Unlisted bidders in the range hold
    /// no slots.
    pub counts: Few<(Bidder, SlotRange), BIDDERS_MAX>,
}

packed!(Renew {
    version,
    after,
    last,
    counts
});

/// The slots that a bidder has in a cell once the cell's pending trades and transfers have ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotRange {
    /// The count if all pending losses take place.
    pub min: Slots,
    /// The count if all pending transfers to the bidder take place.
    pub max: Slots,
}

packed!(SlotRange { min, max });

/// Commits a trade.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Commit {
    /// Number of slots, at most as many as were offered.
    pub slots: Slots,
    /// The buyer's release prices for these slots.
    pub release_prices: HopPrices,
}

packed!(Commit {
    slots,
    release_prices
});

/// Transfers slots to another bidder, or frees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Give {
    /// The current holder.
    pub bidder: Bidder,
    /// The new holder; `None` frees the slots.
    pub to: Option<Bidder>,
    /// Number of slots.
    pub slots: Slots,
}

packed!(Give { bidder, to, slots });

macro_rules! bodies {
    ($($kind:literal $name:ident),* ; $($bare:literal $word:ident),*) => {
        impl Payload {
            /// The byte that identifies the variant on the wire.
            pub const fn kind(&self) -> u8 {
                match self {
                    $(Self::$name(_) => $kind,)*
                    $(Self::$word => $bare,)*
                }
            }
        }

        packed_enum!(Payload, "unknown message kind" {
            $($kind => $name(body),)*
            $($bare => $word,)*
        });
    };
}

bodies!(
    0 ReleaseReport, 1 Bid, 2 Prepare, 3 Give, 4 Renew, 5 Vote, 6 Commit, 7 Done;
    8 Abort, 9 Outcome
);

packed!(Message {
    cell,
    serial,
    floor,
    version,
    body
});

serde_packed!(Message);

impl Wire for Message {
    /// Rejects unsorted values and costs, which clamping cannot repair.
    fn check(&mut self) -> Result<(), Malformed> {
        let ordered = match &self.body {
            Payload::Bid(bid) => bid.is_valid(ASKED_MAX * (1 + usize::from(bid.hops))),
            Payload::Prepare(prepare) => {
                let bid = &prepare.bid;
                bid.is_valid(ASKED_MAX * usize::from(bid.hops))
            }
            Payload::Vote(vote) => vote.costs.0.is_sorted(),
            Payload::ReleaseReport(_)
            | Payload::Give(_)
            | Payload::Renew(_)
            | Payload::Commit(_)
            | Payload::Done(_)
            | Payload::Abort
            | Payload::Outcome => true,
        };
        if ordered {
            Ok(())
        } else {
            Err(Malformed::Invalid("bid values or vote costs are invalid"))
        }
    }
}

impl Bid {
    /// Checks the hop count, the order of the values, and that the path has room for `added`
    /// holders.
    fn is_valid(&self, added: usize) -> bool {
        usize::from(self.hops) < HOPS
            && self.path.0.len() + added <= PATH_MAX
            && self.values.0.iter().rev().is_sorted()
    }

    /// Whether this is the move of a floor, whose slot must not wait for a tenant's notice.
    pub(crate) const fn is_for_free_slots(&self) -> bool {
        self.hops == 0 && self.path.0.len() == 1
    }
}

/// Counts the leading `values` that exceed their `costs` by more than `gain`. Values descend and
/// costs ascend.
pub(crate) fn worthwhile(
    values: &[Money],
    costs: impl IntoIterator<Item = Money>,
    gain: Money,
) -> usize {
    let pairs = values.iter().zip(costs);
    pairs
        .take_while(|&(&value, cost)| value - cost > gain)
        .count()
}

#[cfg(test)]
mod golden;
#[cfg(test)]
mod tests;
