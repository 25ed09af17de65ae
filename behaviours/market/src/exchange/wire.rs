//! What agents say to each other, and the limits of it.
//!
//! A message is a head, a kind of one byte, and its packed body ([`opus_core::pack`]). Numbers are
//! clamped and lists bounded while they are unpacked: *check at the edge, trust inside*.

use opus_core::{
    Malformed, NodeId, Wire,
    pack::{self, Few, Pack, Reader, Writer},
    packed,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub use self::savings::{SAVINGS_MAX, Savings};
use crate::{Cell, Money, Pair};

mod savings;

/// Prices by how often who leaves may still move somebody else: not at all, or once.
///
/// More is not told: prices that lean on each other's old values rise for ever (*count to
/// infinity*), and buyers believe that a full market has room.
pub const HOPS: usize = 2;
/// The same, and one further that only certificates use: whatever it is, they hold.
pub const PRICES: usize = HOPS + 1;
/// Most slots that one trade moves to its buyer.
pub const SLOTS_MAX: usize = 16;
/// Holders that are asked at once.
pub const ASKED_MAX: usize = 4;
/// The buyer, whom it displaces, and whom these were chosen from.
pub const PATH_MAX: usize = 1 + 2 * ASKED_MAX;
/// Pairs in one message of exits.
pub const EXITS_MAX: usize = 20;
/// Pairs in one message of counts.
pub const PAIRS_MAX: usize = 64;
/// Other cells that a pair names as better for it.
pub const LIKED_MAX: usize = 16;
/// Most slots that a peer may speak of.
pub const COUNT_MAX: u32 = 1 << 24;

/// One message between the agents of two cells.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The sender's cell.
    pub cell: Cell,
    /// The number of the request, by who asked.
    pub serial: u64,
    /// All requests of the sender below this number are over.
    pub floor: u64,
    /// The content.
    pub body: Body,
}

/// The content of a message. The first five are requests, each answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Region to cell: for how much its pairs would leave.
    Exits(Exits),
    /// Buyer to cell.
    Bid(Box<Bid>),
    /// Cell to the region of a holder: would it give slots away?
    Prepare(Box<Prepare>),
    /// Region to cell: own slots change their owner, or are free.
    Give(Give),
    /// Cell to region: so many slots its pairs hold here.
    Renew(Renew),
    /// To `Bid` or `Prepare`.
    Vote(Box<Vote>),
    /// Down: the trade stands, with so many slots.
    Commit(Commit),
    /// Down: the trade is off.
    Abort,
    /// Back up: it is done.
    Done(Few<(Pair, Slots), SLOTS_MAX>),
    /// Up: I voted yes, what became of it?
    Outcome,
    /// Cell to region: slots of a pair are gone with their node.
    Gone(Gone),
}

/// A number of slots; clamped to [`COUNT_MAX`] when it is read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slots(pub u32);

impl Pack for Slots {
    fn pack(&self, to: &mut Writer) {
        self.0.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        u32::unpack(from).map(|count| Self(count.min(COUNT_MAX)))
    }
}

/// A price for each number of hops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prices(pub [Money; PRICES]);

impl Prices {
    /// Not for sale.
    pub const NEVER: Self = Self([Money::NEVER; PRICES]);

    /// Where the price stands that trades go by.
    pub(crate) const LAST: usize = HOPS - 1;

    /// The one that trades go by.
    pub const fn last(&self) -> Money {
        self.0[Self::LAST]
    }
}

impl Pack for Prices {
    fn pack(&self, to: &mut Writer) {
        for price in &self.0 {
            price.pack(to);
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let mut prices = [Money::ZERO; PRICES];
        for price in &mut prices {
            *price = Money::unpack(from)?;
        }
        Ok(Self(prices))
    }
}

/// What the pairs of a region would pay or take in a cell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exits {
    /// The most that one without a slot would pay, if that is more than is asked.
    pub wish: Money,
    /// Those whose price is news.
    pub exits: Few<Exit, EXITS_MAX>,
}

packed!(Exits { wish, exits });

/// For how much a pair would leave its slots in a cell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exit {
    /// Which pair.
    pub pair: Pair,
    /// For one slot.
    pub exits: Prices,
    /// Cells that cost it less delay, and how much less a slot; the dearest saving first.
    pub liked: Few<(Cell, Money), LIKED_MAX>,
}

packed!(Exit { pair, exits, liked });

/// What a slot of a cell costs. The larger version is the newer, whichever way it came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quote {
    /// Rises with each change of the cell's book.
    pub version: u64,
    /// Below this the cell leaves slots idle.
    pub reserve: Money,
    /// At least the reserve.
    pub asks: Prices,
    /// Slots that are free; of none, somebody has to make room.
    pub free: Slots,
    /// Who would make room at that price; `None` while a slot is free, or if none is for sale.
    pub leaves: Option<Pair>,
    /// Where holders would rather be.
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

/// How many prices a cell names in one epoch.
pub const RATES: usize = 3;

/// The prices of one epoch; [`Money::NEVER`]: not named yet.
pub type Rates = [Money; RATES];

/// The price of a cell as all others hear it, by dicast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Price {
    /// Whose.
    pub cell: Cell,
    /// Who speaks for it.
    pub agent: NodeId,
    /// The epoch of `fixed`.
    pub epoch: u64,
    /// Prices that stand for the whole epoch in its certificate, each named later than the one
    /// before; any would do.
    pub fixed: Rates,
    /// What a slot costs at this moment.
    pub quote: Quote,
}

impl Pack for Price {
    fn pack(&self, to: &mut Writer) {
        self.cell.pack(to);
        self.agent.pack(to);
        self.epoch.pack(to);
        for price in &self.fixed {
            price.pack(to);
        }
        self.quote.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(Self {
            cell: Pack::unpack(from)?,
            agent: Pack::unpack(from)?,
            epoch: Pack::unpack(from)?,
            fixed: [
                Pack::unpack(from)?,
                Pack::unpack(from)?,
                Pack::unpack(from)?,
            ],
            quote: Pack::unpack(from)?,
        })
    }
}

/// A trade: the cell of who began it, and its number there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Trade {
    /// Whose agent coordinates it.
    pub cell: Cell,
    /// Of its first request.
    pub serial: u64,
}

packed!(Trade { cell, serial });

/// A cell that gets slots back if the trade stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// Which.
    pub cell: Cell,
    /// What an idle slot there is worth.
    pub reserve: Money,
}

packed!(Origin { cell, reserve });

/// A buyer wants slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bid {
    /// Of which trade it is a part.
    pub trade: Trade,
    /// Who buys.
    pub pair: Pair,
    /// What each further slot is worth to it here, falling.
    pub values: Few<Money, SLOTS_MAX>,
    /// From this price on another cell is better.
    pub stop: Money,
    /// How many more may be moved to make room: below [`HOPS`].
    pub hops: u8,
    /// Who may not be asked, since the trade concerns it already.
    pub path: Few<Pair, PATH_MAX>,
    /// If the trade began as a move: where from.
    pub origin: Option<Origin>,
}

packed!(Bid {
    trade,
    pair,
    values,
    stop,
    hops,
    path,
    origin
});

/// A holder is asked for slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prepare {
    /// The bid, with `pair` still the buyer; `stop` is the most that the holder may ask.
    pub bid: Bid,
    /// Whose slots.
    pub holder: Pair,
}

packed!(Prepare { bid, holder });

/// The answer to a bid or to a question of a cell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vote {
    /// What each slot costs, rising; none: refused.
    pub costs: Few<Money, SLOTS_MAX>,
    /// Why not more.
    pub why: Why,
    /// Of a cell: what slots cost after this.
    pub quote: Option<Quote>,
    /// Of a region: for how much the pair leaves after this.
    pub exits: Option<Prices>,
}

packed!(Vote {
    costs,
    why,
    quote,
    exits
});

/// Why a vote names no more slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Why {
    /// Nobody gives more at this price.
    Short,
    /// Another trade holds what this one needs.
    Busy,
    /// The pair or the cell is not here.
    Gone,
    /// A new agent does not know its counts yet.
    Epoch,
    /// No node of the cell serves the application.
    Unserved,
}

impl Pack for Why {
    fn pack(&self, to: &mut Writer) {
        (*self as u8).pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        match from.byte()? {
            0 => Ok(Self::Short),
            1 => Ok(Self::Busy),
            2 => Ok(Self::Gone),
            3 => Ok(Self::Epoch),
            4 => Ok(Self::Unserved),
            _ => Err(Malformed::Invalid("no reason of a vote")),
        }
    }
}

/// What the pairs of one region hold in a cell: all between two of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renew {
    /// In which round that was so.
    pub round: u64,
    /// Of pairs after this one; `None`: from the first on.
    pub after: Option<Pair>,
    /// Whether it goes on to the last pair; else to the last that is named.
    pub last: bool,
    /// Who holds how many, rising; `None`: that is about to change. Who is not named holds none.
    pub counts: Few<(Pair, Option<Slots>), PAIRS_MAX>,
}

packed!(Renew {
    round,
    after,
    last,
    counts
});

/// The trade stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Commit {
    /// With so many slots; at most as many as were offered.
    pub slots: Slots,
    /// For how much the buyer would leave them.
    pub exits: Prices,
}

packed!(Commit { slots, exits });

/// Slots of one pair go to another, or are free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Give {
    /// Whose they are.
    pub pair: Pair,
    /// Whose they become.
    pub to: Option<Pair>,
    /// How many.
    pub slots: Slots,
}

packed!(Give { pair, to, slots });

/// Slots of a pair are no more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gone {
    /// Whose they were.
    pub pair: Pair,
    /// How many.
    pub slots: Slots,
    /// They never came: this region was to give them, and does not have them.
    pub given: Option<Cell>,
}

packed!(Gone { pair, slots, given });

macro_rules! bodies {
    ($($kind:literal $name:ident),* ; $($bare:literal $word:ident),*) => {
        impl Body {
            /// The byte that tells the kinds apart.
            pub const fn kind(&self) -> u8 {
                match self {
                    $(Self::$name(_) => $kind,)*
                    $(Self::$word => $bare,)*
                }
            }
        }

        impl Pack for Body {
            fn pack(&self, to: &mut Writer) {
                match self {
                    $(Self::$name(body) => {
                        to.raw(&[$kind]);
                        body.pack(to);
                    })*
                    $(Self::$word => to.raw(&[$bare]),)*
                }
            }

            fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
                match from.byte()? {
                    $($kind => Pack::unpack(from).map(Self::$name),)*
                    $($bare => Ok(Self::$word),)*
                    _ => Err(Malformed::Invalid("no kind of message")),
                }
            }
        }
    };
}

bodies!(
    0 Exits, 1 Bid, 2 Prepare, 3 Give, 4 Renew, 5 Vote, 6 Commit, 7 Done, 10 Gone;
    8 Abort, 9 Outcome
);

packed!(Message {
    cell,
    serial,
    floor,
    body
});

impl Serialize for Message {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        pack::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for Message {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        pack::deserialize(deserializer)
    }
}

impl Wire for Message {
    /// What no clamp can mend: values and costs out of order.
    fn check(&mut self) -> Result<(), Malformed> {
        let ordered = match &self.body {
            Body::Bid(bid) => bid.is_lawful(ASKED_MAX),
            Body::Prepare(prepare) => {
                let bid = &prepare.bid;
                bid.is_lawful(ASKED_MAX * usize::from(bid.hops))
            }
            Body::Vote(vote) => vote.costs.0.is_sorted(),
            Body::Exits(_)
            | Body::Give(_)
            | Body::Renew(_)
            | Body::Commit(_)
            | Body::Done(_)
            | Body::Abort
            | Body::Outcome
            | Body::Gone(_) => true,
        };
        if ordered {
            Ok(())
        } else {
            Err(Malformed::Invalid("values that rise, or costs that fall"))
        }
    }
}

impl Bid {
    /// So many holders may still be added to its path.
    fn is_lawful(&self, added: usize) -> bool {
        usize::from(self.hops) < HOPS
            && self.path.0.len() + added <= PATH_MAX
            && self.values.0.iter().rev().is_sorted()
    }
}

#[cfg(test)]
mod tests;
