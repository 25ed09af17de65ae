//! What goes into the market machine from its own node, and what comes out.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use opus_core::OverlayId;

use crate::{
    Cell, Money, Pair,
    exchange::wire::{Price, RATES, Rates, Trade},
};

/// A wish of our own node. A refusal is [`Event::Refused`] with the same `id`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// This node is the agent of a cell from here on.
    Lead(Lead),
    /// It is not any more: its successor trades on.
    Resign,
    /// How many slots the nodes of the cell offer, and below which price they rather idle.
    Slots {
        /// All slots, at most [`crate::exchange::wire::COUNT_MAX`].
        slots: u32,
        /// Per slot.
        reserve: Money,
    },
    /// Some nodes of the cell do not serve these applications; they serve all others.
    Limits(BTreeMap<OverlayId, Limit>),
    /// What slots are worth to a pair of this cell.
    Table {
        /// Chosen by the caller.
        id: u64,
        /// Which pair; its region is of this cell.
        pair: Pair,
        /// What each further slot is worth per second, millionths, falling; at most 65,536.
        marginals: Arc<[i64]>,
        /// How many of the first slots the application's floor asks for.
        floor: u32,
        /// What is bid for each of these above its worth.
        raise: Money,
        /// What a slot loses by delay in each cell that the pair may use, rising by cell.
        costs: Vec<(Cell, Money)>,
    },
    /// What a pair pays for calm.
    Terms {
        /// Chosen by the caller.
        id: u64,
        /// Which pair.
        pair: Pair,
        /// What a trade must gain more for each running slot that it moves: the cost of a move,
        /// spread over the time that it should last.
        toll: Money,
    },
    /// Slots of our cell are gone with the node that had them: a pair holds so many fewer.
    Lost {
        /// Whose they were.
        pair: Pair,
        /// How many; more than it has here count as all.
        slots: u32,
    },
    /// A node has come with slots that a pair has already.
    Found {
        /// Whose they are.
        pair: Pair,
        /// How many; more than are free count as those.
        slots: u32,
    },
    /// A cell may be no more, and nobody speaks for it.
    Missing {
        /// Which.
        cell: Cell,
    },
    /// A cell has become part of another: so have its region, its slots, and who has these.
    Heir {
        /// Which is no more.
        cell: Cell,
        /// Which has its nodes and users.
        heir: Cell,
    },
    /// What a pair of such a cell holds elsewhere is our pair's.
    Inherited {
        /// Whose it is from here on.
        pair: Pair,
        /// Where.
        cell: Cell,
        /// How many.
        slots: u32,
    },
    /// The price of another cell, as dicast brought it.
    Heard(Price),
    /// Begin no trade until told otherwise, and go on with those that were begun: before a
    /// hand-over.
    Pause(bool),
}

/// What an application can have of a cell some of whose nodes do not serve it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limit {
    /// Slots at most, as long as others keep theirs.
    pub slots: u32,
    /// Applications that have slots where it could.
    pub rivals: BTreeSet<OverlayId>,
    /// Whether any node serves it.
    pub served: bool,
}

/// What a new agent knows of its cell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lead {
    /// Which cell.
    pub cell: Cell,
    /// Milliseconds of the clock that all agents share: rounds and epochs are counted by it, and
    /// whoever speaks for the cell later is known by higher numbers.
    pub clock_ms: u64,
    /// Whose slots are whose, by the leases of the cell's nodes.
    pub book: Vec<(Pair, u32)>,
    /// What the cell's pairs hold elsewhere, if its last agent told; else the cells will say.
    pub held: Option<Vec<(Pair, Cell, u32)>>,
}

/// What the market tells our own node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Our price: to be heard by all agents.
    Priced(Price),
    /// A trade that this agent coordinates stands.
    Traded {
        /// Which.
        trade: Trade,
        /// What it gains per second, as verified: the real gain is not less.
        gain: Money,
    },
    /// Slots of one of our pairs moved.
    Moved(Moved),
    /// An epoch ended: our part of its certificate.
    Certified(Certificate),
    /// A pair holds another number of slots in a cell than we knew: after a crash or a partition.
    Mended {
        /// Whose.
        pair: Pair,
        /// Where.
        cell: Cell,
        /// How many we knew of.
        from: u32,
        /// How many there are.
        to: u32,
    },
    /// A pair wanted slots in a cell, of which no node serves its application.
    Unserved {
        /// Which pair.
        pair: Pair,
        /// Where.
        cell: Cell,
    },
    /// A cell does not answer: what our pairs held there counts as lost.
    Silent(Cell),
    /// A command was refused; state is unchanged.
    Refused {
        /// The command's id.
        id: u64,
        /// Why.
        reason: Refusal,
    },
}

/// What one agent knows of an epoch. *The sum of all bounds is at least what any allotment is
/// worth*; it means something only if all agents are in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// Which epoch.
    pub epoch: u64,
    /// The prices of our cell in it; the reserve where it named none.
    pub prices: Rates,
    /// What our pairs' slots are worth, less delay and reserves, millionths per second.
    pub utility: i128,
    /// What our pairs could gain at each of the epoch's prices, and our cell earn; millionths per
    /// second. The least of the three sums counts.
    pub bounds: [i128; RATES],
}

/// Slots of one pair that a trade moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moved {
    /// As a part of this trade.
    pub trade: Trade,
    /// Whose.
    pub pair: Pair,
    /// Where from; `None`: bought.
    pub from: Option<Cell>,
    /// Where to; `None`: given up.
    pub to: Option<Cell>,
    /// How many.
    pub slots: u32,
}

/// Why a command was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Its region is of another cell, or this node leads none.
    #[error("the pair belongs to the agent of another cell")]
    NotOurs,
    /// No table for it so far.
    #[error("the pair is not known")]
    Unknown,
    /// Later slots are worth more than earlier ones.
    #[error("the value of further slots rises")]
    Rising,
    /// Too long, or cells out of order.
    #[error("the table is too long, or its cells are out of order")]
    Table,
    /// Too many pairs.
    #[error("too many pairs at this agent")]
    TooMany,
}
