//! Messages between traders, and their limits.

use opus_core::{
    Limits, Malformed, NodeId, Wire,
    pack::{Few, Pack, Reader, Writer},
    packed, packed_enum, serde_packed,
};
use opus_model::OptionalPosition;

use crate::{
    Bidder, Cell, Money,
    exchange::wire::{Price, Slots},
    ledger::{Head, Seal},
};

mod filter;
#[cfg(test)]
mod golden;
mod sums;

pub(super) use self::sums::CertificateSums;
pub use self::{filter::AppFilter, sums::OptimalityGap};

/// Tenants per node. Overflow: the agent places further tenants on other nodes.
pub(super) const TENANTS_MAX: usize = 64;
/// Applications in the demand report of a node or cluster. Overflow: the smallest demands are
/// omitted.
pub(super) const DEMANDS_MAX: usize = 64;
/// Cells in one message.
pub(super) const CELLS_MAX: usize = 32;
/// Cells removed by one board.
pub(super) const GONE_MAX: usize = 64;
/// Cells in the reply to a price query. Overflow: the most expensive are omitted.
pub(super) const OFFERED_MAX: usize = 32;
/// Cells in the replica set of one application.
pub(super) const REPLICAS_MAX: usize = 5;
/// Replica sets in one board. Overflow: the rest follow in a later epoch.
pub(super) const SETS_MAX: usize = 16;
/// Upper bound of any demand, in slots.
pub(super) const DEMAND_MAX: f32 = 16_777_216.0;

/// Upper bound of an application's cost per second.
const COST_MAX: f32 = 1e12;

/// One message between two traders.
#[derive(Clone, Debug, PartialEq)]
pub enum Message {
    /// A message of the exchange, between two agents.
    Trade(crate::exchange::Message),
    /// Agent to agent: the sender's price, before a first trade that no hub has prepared.
    Introduce(Price),
    /// Member to agent: supply and demand.
    Offer(Box<MemberOffer>),
    /// Agent to member: the assignment of the member's slots.
    Tenants(Box<Tenants>),
    /// Agent to member: requests an offer, because the agent is new or has received none.
    Gather,
    /// Child to hub.
    Report(Box<ClusterReport>),
    /// Hub to child.
    Board(Box<Board>),
    /// Member to agent: requests a seal for the member's ledger.
    Close {
        /// The epoch that ended.
        epoch: u64,
        /// The end of the chain.
        head: Head,
    },
    /// Agent to member: the requested seal.
    Sealed(Box<Seal>),
    /// The former agent of a merged cell to its trading partners.
    Merge(CellMerge),
    /// Member to agent: a price query for an application.
    Ask {
        /// Chosen by the sender.
        id: u64,
        /// The overlay of the application.
        app: u64,
    },
    /// The reply to `Ask`.
    AskReply {
        /// The ID of the query.
        id: u64,
        /// `None` if the agent does not trade yet.
        offers: Option<Box<Offers>>,
    },
}

/// Announces that a cell has merged into another.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CellMerge {
    /// The cell that merged.
    pub cell: Cell,
    /// Its successor.
    pub into: Cell,
}

packed!(CellMerge { cell, into });

/// An application's slots in one region, and the price of one more.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Offers {
    /// The cell of the region.
    pub cell: Cell,
    /// Slots in all cells.
    pub slots: Slots,
    /// The value per second of the next slot, including the raise for a floor.
    pub next: Money,
    /// The region's demand, in slots.
    pub demand: f32,
    /// The region's range of the global demand; `None` if not known yet.
    pub demand_range: Option<DemandRange>,
    /// Slots that the budget pays for, if there is a budget and the price is known.
    pub affordable: Option<Slots>,
    /// Cells with held slots first, then by ascending price.
    pub cells: Few<CellQuote, OFFERED_MAX>,
}

packed!(Offers {
    cell,
    slots,
    next,
    demand,
    demand_range,
    affordable,
    cells
});

/// One cell from the perspective of an application.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CellQuote {
    /// The cell.
    pub cell: Cell,
    /// Slots held in the cell.
    pub held: Slots,
    /// Round-trip time from the users, if known.
    pub delay_us: Option<u32>,
    /// The price of a slot.
    pub ask: Money,
    /// The overlay of the application that would make room at that price.
    pub displaced: Option<u64>,
    /// Whether the application's replica set excludes the cell.
    pub barred: bool,
}

packed!(CellQuote {
    cell,
    held,
    delay_us,
    ask,
    displaced,
    barred
});

/// A member's supply, demand and current tenants.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MemberOffer {
    /// The cell ID and size that the member last received from an agent.
    pub cell: Option<(Cell, u32)>,
    /// Total number of slots.
    pub slots: Slots,
    /// The member's network coordinate.
    pub place: OptionalPosition,
    /// Minimum price; below it, slots stay idle.
    pub reserve: Money,
    /// The applications that may lease the slots.
    pub choice: AppFilter,
    /// The demand of each application from requests that arrive at this node.
    pub demand: Few<Demand, DEMANDS_MAX>,
    /// The current tenants and their slots.
    pub tenants: Few<(Bidder, Slots), TENANTS_MAX>,
}

packed!(MemberOffer {
    cell,
    slots,
    place,
    reserve,
    choice,
    demand,
    tenants
});

/// The demand of one application. Clamped when decoded.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Demand {
    /// The overlay of the application.
    pub app: u64,
    /// Demand in slots.
    pub slots: f32,
}

impl Pack for Demand {
    fn pack(&self, to: &mut Writer) {
        self.app.pack(to);
        self.slots.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (app, slots) = <(u64, f32)>::unpack(from)?;
        let slots = slots.clamp(0.0, DEMAND_MAX);
        Ok(Self { app, slots })
    }
}

/// The spending of an application with a budget. Clamped when decoded.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Spent {
    /// The overlay of the application.
    pub app: u64,
    /// Slots held.
    pub slots: f32,
    /// Their total cost per second.
    pub cost: f32,
}

impl Spent {
    /// The spending for a single slot at `price`.
    pub(super) fn of_one(app: u64, price: Money) -> Self {
        Self {
            app,
            slots: 1.0,
            cost: narrow(opus_model::money::value(price.0.into())),
        }
    }
}

impl Pack for Spent {
    fn pack(&self, to: &mut Writer) {
        self.app.pack(to);
        self.slots.pack(to);
        self.cost.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (app, (slots, cost)) = <(u64, (f32, f32))>::unpack(from)?;
        Ok(Self {
            app,
            slots: slots.clamp(0.0, DEMAND_MAX),
            cost: cost.clamp(0.0, COST_MAX),
        })
    }
}

/// The agent's assignment of a member's slots.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tenants {
    /// The ID of the cell.
    pub cell: Cell,
    /// Number of nodes in the cell.
    pub size: u32,
    /// Number of free slots in the cell.
    pub free: Slots,
    /// The price of a slot in the cell.
    pub price: Money,
    /// The slots of each tenant. Tenants that are not listed lose their slots.
    pub assigned: Few<(Bidder, Slots), TENANTS_MAX>,
    /// The latest known optimality gap.
    pub verdict: Option<OptimalityGap>,
    /// The shared clock, in milliseconds. It originates at the root hub.
    pub clock_ms: u64,
}

packed!(Tenants {
    clock_ms,
    cell,
    size,
    free,
    price,
    assigned,
    verdict
});

/// An entry of a price list.
#[derive(Clone, Debug, PartialEq)]
pub struct ListedCell {
    /// The cell's price and agent.
    pub price: Price,
    /// The cell's network coordinate.
    pub place: OptionalPosition,
    /// Whether the cell also receives the recipient's price, which makes an introduction
    /// unnecessary.
    pub near: bool,
    /// Total number of slots in the cell.
    pub slots: Slots,
    /// Thousandths of epochs in which the cell did not report to its hub.
    pub silent: u16,
}

packed!(ListedCell {
    price,
    place,
    near,
    slots,
    silent
});

impl ListedCell {
    /// The estimated round-trip time from `place`, if both coordinates are known.
    pub(super) fn delay_us(&self, place: OptionalPosition) -> Option<u32> {
        (place.is_known() && self.place.is_known()).then(|| place.estimate_us(self.place))
    }
}

/// An application and its replica set.
pub(super) type Replicas = (u64, Few<Cell, REPLICAS_MAX>);

/// A cluster's report to its hub. A cell reports itself, and a hub its cheapest cells.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterReport {
    /// The level of the reporting cluster.
    pub level: u8,
    /// Whether the sender has received no prices yet.
    pub is_new: bool,
    /// Replaces the cells of the previous report.
    pub cells: Few<ListedCell, CELLS_MAX>,
    /// The certificate sums, once per epoch.
    pub sums: Option<CertificateSums>,
    /// With `sums`: the demand of the whole cluster.
    pub demand: Few<Demand, DEMANDS_MAX>,
    /// With `sums`: the spending of applications with a budget. Overflow: the cheapest are omitted
    /// and keep their previous ceiling.
    pub spent: Few<Spent, DEMANDS_MAX>,
}

packed!(ClusterReport {
    level,
    is_new,
    cells,
    sums,
    demand,
    spent
});

/// A cluster's range of an application's global demand, in slots.
///
/// The ranges of all clusters are adjacent and do not overlap. Each cluster derives its share of a
/// floor or ceiling from its range, so the shares are whole slots and add up exactly.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct DemandRange {
    /// Start of the range: the demand of all preceding clusters.
    pub before: f32,
    /// End of the range, and start of the next.
    pub end: f32,
    /// The demand of all clusters.
    pub total: f32,
}

impl Pack for DemandRange {
    fn pack(&self, to: &mut Writer) {
        self.before.pack(to);
        self.end.pack(to);
        self.total.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (before, (end, total)) = <(f32, (f32, f32))>::unpack(from)?;
        let clamped = |slots: f32| slots.clamp(0.0, DEMAND_MAX);
        Ok(Self {
            before: clamped(before),
            end: clamped(end).max(clamped(before)),
            total: clamped(total),
        })
    }
}

/// A hub's update of a child's price list.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Board {
    /// The level of the hub's cluster.
    pub level: u8,
    /// Whether the update replaces the whole list.
    pub fresh: bool,
    /// New or changed cells.
    pub cells: Few<ListedCell, CELLS_MAX>,
    /// Removed cells.
    pub gone: Few<Cell, GONE_MAX>,
    /// Agents whose cluster has left the hierarchy, possibly because all its nodes failed.
    pub ended: Few<NodeId, GONE_MAX>,
    /// The optimality gap of the last epoch.
    pub verdict: Option<OptimalityGap>,
    /// With the gap: the recipient's range of each application's global demand.
    pub demand: Few<(u64, DemandRange), DEMANDS_MAX>,
    /// With the gap: the slots that each budget pays for. Omitted applications keep their ceiling.
    pub affordable: Few<(u64, Slots), DEMANDS_MAX>,
    /// With the gap: replica sets. Omitted applications keep their set until it expires.
    pub replicas: Few<Replicas, SETS_MAX>,
    /// See [`Tenants`].
    pub clock_ms: u64,
}

packed!(Board {
    clock_ms,
    level,
    fresh,
    cells,
    gone,
    ended,
    verdict,
    demand,
    affordable,
    replicas
});

impl Message {
    /// The cost of the message against the sender's rate limit.
    pub(super) const fn cost(&self) -> u32 {
        match self {
            Self::Trade(_)
            | Self::Introduce(_)
            | Self::Gather
            | Self::Sealed(_)
            | Self::AskReply { .. } => 1,
            Self::Offer(_)
            | Self::Tenants(_)
            | Self::Report(_)
            | Self::Board(_)
            | Self::Merge(_) => 4,
            Self::Ask { .. } | Self::Close { .. } => 16,
        }
    }

    /// Returns whether an honest node `from` could have sent this message.
    pub(super) fn is_plausible_from(&self, from: NodeId) -> bool {
        match self {
            Self::Introduce(price) => price.agent == from,
            Self::Trade(_)
            | Self::Offer(_)
            | Self::Tenants(_)
            | Self::Gather
            | Self::Report(_)
            | Self::Board(_)
            | Self::Close { .. }
            | Self::Sealed(_)
            | Self::Merge(_)
            | Self::Ask { .. }
            | Self::AskReply { .. } => true,
        }
    }
}

/// Converts an amount to the precision that messages carry.
#[expect(
    clippy::cast_possible_truncation,
    reason = "the precision of f32 is enough for demand"
)]
pub(super) const fn narrow(slots: f64) -> f32 {
    slots as f32
}

packed_enum!(Message, "unknown message kind" {
    0 => Trade(message),
    1 => Introduce(price),
    2 => Offer(offer),
    3 => Tenants(tenants),
    4 => Report(report),
    5 => Board(board),
    6 => Ask { id, app },
    7 => AskReply { id, offers },
    8 => Sealed(seal),
    9 => Close { epoch, head },
    10 => Gather,
    11 => Merge(merge),
});

serde_packed!(Message);

impl Wire for Message {
    /// Large enough for a full board.
    const LIMITS: Limits = Limits {
        bytes: 16 << 10,
        ..Limits::STRICT
    };

    /// Rejects unsorted tenants, which clamping cannot repair and no honest node sends.
    fn check(&mut self) -> Result<(), Malformed> {
        let is_sorted =
            |tenants: &[(Bidder, Slots)]| tenants.is_sorted_by(|(one, _), (other, _)| one < other);
        let valid = match self {
            Self::Trade(message) => return message.check(),
            Self::Offer(offer) => is_sorted(&offer.tenants.0),
            Self::Tenants(tenants) => is_sorted(&tenants.assigned.0),
            Self::Introduce(_)
            | Self::Gather
            | Self::Report(_)
            | Self::Board(_)
            | Self::Close { .. }
            | Self::Sealed(_)
            | Self::Merge(_)
            | Self::Ask { .. }
            | Self::AskReply { .. } => true,
        };
        if valid {
            Ok(())
        } else {
            Err(Malformed::Invalid("tenants out of order"))
        }
    }
}
