//! Commands and events of the exchange.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use opus_core::OverlayId;

use crate::{
    Bidder, Cell, Money,
    exchange::wire::{Price, RATES, Rates, Trade},
};

/// A request from the local node. A rejection is reported as [`Event::Refused`] with the same `id`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Makes this node the agent of a cell.
    Lead(Lead),
    /// Ends the agent role. A successor continues trading.
    Resign,
    /// Sets the cell's supply and reserve price.
    Slots {
        /// Total number of slots, at most [`crate::exchange::wire::COUNT_MAX`].
        slots: u32,
        /// Minimum price per slot.
        reserve: Money,
    },
    /// Sets the limits of applications that some nodes of the cell do not serve.
    Limits(BTreeMap<OverlayId, Limit>),
    /// Sets the marginal values of a local bidder.
    Table {
        /// Chosen by the caller.
        id: u64,
        /// The bidder. Its region must belong to this cell.
        bidder: Bidder,
        /// The value of each further slot in millionths per second, in descending order. At most
        /// 65,536 entries.
        marginals: Arc<[i64]>,
        /// Number of slots in the application's floor.
        floor: u32,
        /// Amount added to the bid for each slot of the floor.
        raise: Money,
        /// The delay cost of a slot in each cell that the bidder may use, sorted by cell.
        costs: Vec<(Cell, Money)>,
    },
    /// Sets a bidder's cost of moving a slot.
    Terms {
        /// Chosen by the caller.
        id: u64,
        /// The bidder.
        bidder: Bidder,
        /// Extra gain that a trade needs for each running slot that it moves: the cost of a move,
        /// spread over its expected lifetime.
        move_cost: Money,
    },
    /// Removes slots that left this cell together with their node.
    Lost {
        /// The holder of the slots.
        bidder: Bidder,
        /// Number of slots, capped at the holder's slots in this cell.
        slots: u32,
    },
    /// Adds slots that a joining node has already leased.
    Found {
        /// The holder of the slots.
        bidder: Bidder,
        /// Number of slots, capped at the free slots.
        slots: u32,
    },
    /// Reports that a cell has left the hierarchy and may have failed.
    Missing {
        /// The suspected cell.
        cell: Cell,
    },
    /// Reports that a cell has merged into another, together with its region, slots and holders.
    Merged {
        /// The cell that merged.
        cell: Cell,
        /// The successor, which has its nodes and users.
        successor: Cell,
    },
    /// Delivers the price of another cell.
    Price(Price),
    /// Stops or resumes starting trades, for example before a handover. Trades in progress
    /// complete.
    Pause(bool),
}

/// The slots available to an application that some nodes of the cell do not serve.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limit {
    /// Maximum number of slots without displacing other applications.
    pub slots: u32,
    /// Applications with slots on the nodes that serve it.
    pub rivals: BTreeSet<OverlayId>,
    /// Whether any node serves it.
    pub served: bool,
}

/// The initial state of a new agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lead {
    /// The agent's cell.
    pub cell: Cell,
    /// The shared clock, in milliseconds. It defines rounds and epochs, and gives later agents
    /// higher request and version numbers.
    pub clock_ms: u64,
    /// The holders of the cell's slots, according to the leases of its nodes.
    pub book: Vec<(Bidder, u32)>,
    /// The holdings of the cell's bidders, if known. With `None`, the agent recovers them from the
    /// other cells.
    pub held: Option<Vec<(Bidder, Cell, u32)>>,
}

/// An event for the local node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// This cell's price, for distribution to all agents.
    Priced(Price),
    /// A trade that this agent coordinates was committed.
    Traded {
        /// The ID of the trade.
        trade: Trade,
        /// The verified gain per second. The actual gain is at least this amount.
        gain: Money,
    },
    /// Slots of a local bidder moved.
    Moved(Moved),
    /// This agent's part of the certificate of the epoch that ended.
    Certified(Certificate),
    /// A bidder's slot count in a cell was corrected, for example after a crash or partition.
    Corrected {
        /// The bidder.
        bidder: Bidder,
        /// The cell that has the slots.
        cell: Cell,
        /// The previous count.
        from: u32,
        /// The corrected count.
        to: u32,
    },
    /// A bid failed because no node of the cell serves the application.
    Unserved {
        /// The bidder.
        bidder: Bidder,
        /// The cell that refused.
        cell: Cell,
    },
    /// A cell stopped responding. The slots that local bidders held there are lost.
    Silent(Cell),
    /// A command was refused; state is unchanged.
    Refused {
        /// The command's id.
        id: u64,
        /// The cause.
        reason: Refusal,
    },
}

/// One agent's part of an epoch's certificate. The sum of the bounds over all agents is an upper
/// bound on the utility of any allotment. A partial sum has no meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The epoch that ended.
    pub epoch: u64,
    /// This cell's certificate prices, or the reserve where it fixed none.
    pub prices: Rates,
    /// The value of the local bidders' slots minus delay costs and reserves, in millionths per
    /// second.
    pub utility: i128,
    /// The surplus of the local bidders plus the cell's revenue at each of the epoch's prices, in
    /// millionths per second. The lowest of the three global sums applies.
    pub bounds: [i128; RATES],
}

/// Slots of one bidder that a trade moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moved {
    /// The ID of the trade.
    pub trade: Trade,
    /// The holder of the slots.
    pub bidder: Bidder,
    /// The source cell; `None` for a purchase.
    pub from: Option<Cell>,
    /// The target cell; `None` if the slots were given up.
    pub to: Option<Cell>,
    /// Number of slots.
    pub slots: u32,
}

/// The reason why a command was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The bidder's region belongs to another cell, or this node is not an agent.
    #[error("the bidder belongs to the agent of another cell")]
    NotLocal,
    /// The bidder has no marginal values yet.
    #[error("unknown bidder")]
    Unknown,
    /// Later slots are worth more than earlier ones.
    #[error("marginal values must not increase")]
    Increasing,
    /// A list is too long, a value is out of range, or the cells are not sorted.
    #[error("marginal values or delay costs are too many, out of range or unsorted")]
    Table,
    /// The agent has reached its limit of bidders.
    #[error("too many bidders at this agent")]
    TooMany,
}
