//! What traders of different nodes say to each other, and the limits of it.

use opus_core::{
    Limits, Malformed, NodeId, Wire,
    pack::{self, Few, Pack, Reader, Writer},
    packed,
};
use opus_model::Place;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    Cell, Money, Pair,
    exchange::wire::{Price, Slots},
    ledger::{Head, Seal},
};

mod choice;
mod sums;

pub(super) use self::sums::Sums;
pub use self::{choice::Choice, sums::Verdict};

/// Pairs with slots of one node. Overflow: the agent puts a further one on another node.
pub(super) const TENANTS_MAX: usize = 64;
/// Applications whose demand is told of one node or cluster: the largest. Overflow: the others have
/// none there.
pub(super) const DEMANDS_MAX: usize = 64;
/// Cells in one message.
pub(super) const CELLS_MAX: usize = 32;
/// Cells that are taken off a board at once.
pub(super) const GONE_MAX: usize = 64;
/// Cells that an answer names. Overflow: the dearest are left out.
pub(super) const OFFERED_MAX: usize = 32;
/// Pairs of a cell that is no more and what they hold, in one message.
pub(super) const HELD_MAX: usize = 64;
/// Cells in which replicas that agree may be, for one application.
pub(super) const REPLICAS_MAX: usize = 5;
/// Applications whose cells are told at once. Overflow: the others in a later epoch.
pub(super) const SETS_MAX: usize = 16;
/// More slots than any demand asks for.
pub(super) const DEMAND_MAX: f32 = 16_777_216.0;

/// More than any application pays a second.
const COST_MAX: f32 = 1e12;

/// One message between two traders.
#[derive(Clone, Debug, PartialEq)]
pub enum Message {
    /// Between the markets of two cells.
    Trade(crate::exchange::Message),
    /// Before that, to an agent that no hub tells of our cell.
    Introduce(Price),
    /// A node to the agent of its cell.
    Offer(Box<Offer>),
    /// The agent to a node of its cell.
    Tenants(Box<Tenants>),
    /// The agent to a node of its cell: what do you have? It begins, or has not heard.
    Gather,
    /// To the hub above.
    Report(Box<Report>),
    /// From the hub above.
    Board(Box<Board>),
    /// A node to the agent of its cell: our ledger ends so after this epoch.
    Close {
        /// Which.
        epoch: u64,
        /// The end of the chain.
        head: Head,
    },
    /// The agent signs that.
    Sealed(Box<Seal>),
    /// The agent of a cell that has become part of another, to those who traded with it.
    Heir(Box<Heir>),
    /// A node to the agent of its cell: what could this application buy?
    Ask {
        /// Chosen by who asks.
        id: u64,
        /// The overlay of the application.
        app: u64,
    },
    /// The answer.
    Told {
        /// Of the question.
        id: u64,
        /// `None`: the agent does not trade yet.
        offers: Option<Box<Offers>>,
    },
}

/// A cell has become part of another.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Heir {
    /// Which.
    pub cell: Cell,
    /// Of which one.
    pub into: Cell,
    /// To the heir: what pairs of `cell` hold where.
    pub held: Few<(Pair, (Cell, Slots)), HELD_MAX>,
}

packed!(Heir { cell, into, held });

/// What an application has, and what one slot more would take.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Offers {
    /// Of which region.
    pub cell: Cell,
    /// Slots in all cells.
    pub slots: Slots,
    /// What the next one is worth a second; for a floor with its raise.
    pub next: Money,
    /// Slots that its users here could use.
    pub demand: f32,
    /// Of those of all regions. `None`: not known yet.
    pub among: Option<Among>,
    /// Slots that fit into its budget, if it has one and its price is known.
    pub fits: Option<Slots>,
    /// Where it has some first, then the cheapest.
    pub cells: Few<Offered, OFFERED_MAX>,
}

packed!(Offers {
    cell,
    slots,
    next,
    demand,
    among,
    fits,
    cells
});

/// What a cell is to an application.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offered {
    /// Which.
    pub cell: Cell,
    /// Slots that it has there.
    pub held: Slots,
    /// Round trip from its users; `None`: nobody knows.
    pub delay_us: Option<u32>,
    /// What a slot costs.
    pub ask: Money,
    /// The overlay of the application that would make room at that price.
    pub displaced: Option<u64>,
    /// Its replicas have to agree, and better do so without one here.
    pub barred: bool,
}

packed!(Offered {
    cell,
    held,
    delay_us,
    ask,
    displaced,
    barred
});

/// What a node has, wants, and is used for.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Offer {
    /// The cell in whose name we heard from an agent last, and of how many nodes it was then.
    pub cell: Option<(Cell, u32)>,
    /// All slots.
    pub slots: Slots,
    /// Where it stands.
    pub place: Place,
    /// Below this price they rather idle.
    pub reserve: Money,
    /// Which applications may have its slots.
    pub choice: Choice,
    /// Slots that each application could use for the requests that come in here.
    pub demand: Few<Demand, DEMANDS_MAX>,
    /// Whose its slots are.
    pub tenants: Few<(Pair, Slots), TENANTS_MAX>,
}

packed!(Offer {
    cell,
    slots,
    place,
    reserve,
    choice,
    demand,
    tenants
});

/// Slots that an application could use. Clamped when it is read.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Demand {
    /// The overlay of the application.
    pub app: u64,
    /// How many.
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

/// What slots cost an application that has a budget. Clamped when it is read.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Spent {
    /// Its overlay.
    pub app: u64,
    /// Slots that it has.
    pub slots: f32,
    /// What they cost together, a second.
    pub cost: f32,
}

impl Spent {
    /// What one slot would cost.
    pub(super) fn of_one(app: u64, price: Money) -> Self {
        Self {
            app,
            slots: 1.0,
            cost: super::member::narrow(opus_model::money::value(price.0.into())),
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

/// What the slots of a node are for from here on.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tenants {
    /// The name of the cell in the market.
    pub cell: Cell,
    /// Nodes in it.
    pub size: u32,
    /// Its slots that nobody has.
    pub free: Slots,
    /// What a slot of the cell costs.
    pub price: Money,
    /// Who has how many; who is not named has none any more.
    pub seats: Few<(Pair, Slots), TENANTS_MAX>,
    /// The newest certificate that is known.
    pub verdict: Option<Verdict>,
    /// What the clock of all shows, milliseconds: that of the hub at the top.
    pub clock_ms: u64,
}

packed!(Tenants {
    clock_ms,
    cell,
    size,
    free,
    price,
    seats,
    verdict
});

/// A cell as others hear of it.
#[derive(Clone, Debug, PartialEq)]
pub struct Listed {
    /// What it asks, and who speaks for it.
    pub price: Price,
    /// Where it stands.
    pub place: Place,
    /// Whether it hears of those who hear this: they need not introduce themselves.
    pub near: bool,
    /// All its slots.
    pub slots: Slots,
    /// Thousandths of the time that the hub above it did not hear from it.
    pub silent: u16,
}

packed!(Listed {
    price,
    place,
    near,
    slots,
    silent
});

/// An application whose replicas have to agree, and the cells in which it may have them.
pub(super) type Replicas = (u64, Few<Cell, REPLICAS_MAX>);

/// What a cluster tells the hub above: a cell of itself, a hub of its cheapest.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    /// Of the cluster that speaks.
    pub level: u8,
    /// Its agent has heard of no other cell yet.
    pub begins: bool,
    /// In place of those of the last report.
    pub cells: Few<Listed, CELLS_MAX>,
    /// Once an epoch.
    pub sums: Option<Sums>,
    /// With the sums: slots that applications could use in the whole cluster.
    pub demand: Few<Demand, DEMANDS_MAX>,
    /// With the sums: what applications with a budget have there. Overflow: the cheapest are left
    /// out, and keep the ceiling that they had.
    pub spent: Few<Spent, DEMANDS_MAX>,
}

packed!(Report {
    level,
    begins,
    cells,
    sums,
    demand,
    spent
});

/// Where a cluster stands among all who could use slots of an application. *All clusters stand in a
/// row*: each cuts its part out of floors and ceilings, and the parts are whole slots and together
/// all there are.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Among {
    /// Slots that the application could use in the clusters before it.
    pub before: f32,
    /// The same with those in it: where the next one begins.
    pub end: f32,
    /// The same in all clusters.
    pub total: f32,
}

impl Pack for Among {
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

/// What a hub tells those below: what changed of the cells that they may trade with.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Board {
    /// Of the cluster whose agent speaks.
    pub level: u8,
    /// Forget what was on it before.
    pub fresh: bool,
    /// New, or changed.
    pub cells: Few<Listed, CELLS_MAX>,
    /// Not there any more.
    pub gone: Few<Cell, GONE_MAX>,
    /// Agents of cells whose cluster has lost its seat: it may be dead, and all its nodes.
    pub ended: Few<NodeId, GONE_MAX>,
    /// Of the last epoch.
    pub verdict: Option<Verdict>,
    /// With the verdict: applications, and where the hearer stands among all who could use them.
    pub demand: Few<(u64, Among), DEMANDS_MAX>,
    /// With the verdict: applications, and how many slots fit into their budgets. Who is left out
    /// keeps what it had.
    pub fits: Few<(u64, Slots), DEMANDS_MAX>,
    /// With the verdict: applications that may have slots in some cells only. Who is left out keeps
    /// what it had for a while.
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
    fits,
    replicas
});

impl Message {
    /// Who pays how much of what a peer may say.
    pub(super) const fn cost(&self) -> u32 {
        match self {
            Self::Trade(_)
            | Self::Introduce(_)
            | Self::Gather
            | Self::Sealed(_)
            | Self::Told { .. } => 1,
            Self::Offer(_)
            | Self::Tenants(_)
            | Self::Report(_)
            | Self::Board(_)
            | Self::Heir(_) => 4,
            Self::Ask { .. } | Self::Close { .. } => 16,
        }
    }

    /// Whether an honest node of this name may say it.
    pub(super) fn is_of(&self, from: NodeId) -> bool {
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
            | Self::Heir(_)
            | Self::Ask { .. }
            | Self::Told { .. } => true,
        }
    }
}

macro_rules! messages {
    ($($kind:literal $name:ident),*) => {
        impl Pack for Message {
            fn pack(&self, to: &mut Writer) {
                match self {
                    $(Self::$name(body) => {
                        to.raw(&[$kind]);
                        body.pack(to);
                    })*
                    Self::Gather => to.raw(&[10]),
                    Self::Ask { id, app } => {
                        to.raw(&[6]);
                        (*id, *app).pack(to);
                    }
                    Self::Close { epoch, head } => {
                        to.raw(&[9]);
                        (*epoch, *head).pack(to);
                    }
                    Self::Told { id, offers } => {
                        to.raw(&[7]);
                        id.pack(to);
                        offers.pack(to);
                    }
                }
            }

            fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
                match from.byte()? {
                    $($kind => Pack::unpack(from).map(Self::$name),)*
                    6 => Pack::unpack(from).map(|(id, app)| Self::Ask { id, app }),
                    7 => Pack::unpack(from).map(|(id, offers)| Self::Told { id, offers }),
                    9 => Pack::unpack(from).map(|(epoch, head)| Self::Close { epoch, head }),
                    10 => Ok(Self::Gather),
                    _ => Err(Malformed::Invalid("no kind of message")),
                }
            }
        }
    };
}

messages!(0 Trade, 1 Introduce, 2 Offer, 3 Tenants, 4 Report, 5 Board, 8 Sealed, 11 Heir);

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
    /// A hub tells of all its cells at once.
    const LIMITS: Limits = Limits {
        bytes: 16 << 10,
        ..Limits::STRICT
    };

    /// What no clamp can mend: pairs out of order, which no honest node sends.
    fn check(&mut self) -> Result<(), Malformed> {
        let rises =
            |tenants: &[(Pair, Slots)]| tenants.is_sorted_by(|(one, _), (other, _)| one < other);
        let lawful = match self {
            Self::Trade(message) => return message.check(),
            Self::Offer(offer) => rises(&offer.tenants.0),
            Self::Tenants(tenants) => rises(&tenants.seats.0),
            Self::Introduce(_)
            | Self::Gather
            | Self::Report(_)
            | Self::Board(_)
            | Self::Close { .. }
            | Self::Sealed(_)
            | Self::Heir(_)
            | Self::Ask { .. }
            | Self::Told { .. } => true,
        };
        if lawful {
            Ok(())
        } else {
            Err(Malformed::Invalid("tenants out of order"))
        }
    }
}
