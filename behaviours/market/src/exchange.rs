//! The exchange: the agents of cells trade slots until no trade increases utility.
//!
//! A *cell* is a cluster of nearby nodes, and its *region* is the users at those nodes. A *bidder*
//! is one application in one region. The agent of a cell keeps the book of the cell's slots. It
//! also manages the region's bidders: their marginal values and their holdings in each cell. There
//! is no coordinator, and no agent knows the whole market.
//!
//! # How it works
//!
//! - **Prices are hints.** A cell asks its reserve while a slot is free. Otherwise it asks the
//!   lowest *release price* of its holders: the cost of giving up a slot or moving it to another
//!   cell. Prices may be delayed or lost, so only a newer version replaces a known price.
//! - **Each trade has a verified gain.** Trades use two-phase commit. The buyer bids its values,
//!   and the cell asks its holders for their costs. A holder may bid in one further cell. Each
//!   participant votes from its current state and reserves the slots until `Commit` or `Abort`.
//! - **Trades commute.** A buyer takes no lock; its agent values the slots again when the vote
//!   arrives. Only one trade at a time may reduce a bidder's slots. Concurrent purchases only lower
//!   that loss, and moves keep the slot count. Each trade therefore gains at least the verified
//!   amount in any commit order.
//! - **Messages may be lost, duplicated or delayed.** Requests are repeated until answered and
//!   executed at most once. Every wait has a deadline, and a busy participant refuses immediately.
//! - **Swaps.** A move names its origin, and a holder that prefers the origin takes the freed slot.
//!   Two bidders of one agent swap cells without negotiation.
//! - **Stability.** A trade must gain more than [`Config::gain_min`] per slot, plus the cost of
//!   moving running slots. A refused bidder retries when the price changes, or with exponential
//!   backoff.
//! - **Certificates.** Any set of prices gives an upper bound on the utility of all allotments.
//!   Each epoch all agents evaluate the same prices, which bounds the distance to the optimum.
//! - **Failures.** The leases that nodes signed are authoritative, and a region's holdings are a
//!   versioned cache of the books. A new agent sells the slots that the leases leave free, and buys
//!   once the other cells have reported its bidders' holdings.
//!
//! The caller distributes prices ([`Event::Priced`], [`Command::Price`]), signs leases according to
//! the book, and computes marginal values from utility curves. See [`crate::cell`].
//!
//! # Structure
//!
//! [`Market`] dispatches to three parts: `seller` owns the book of the cell, `buyers` the bidders
//! of the region, and `recovery` tracks new agents and merged or failed cells. All parts receive
//! the shared `ctx`, which holds the clock, the known prices and the pending requests.
//!
//! # Limits
//!
//! - A trade displaces at most one bidder and moves one. The last ten-thousandth of the optimum may
//!   need longer chains.
//! - A crash can interrupt a holder's move. No slot is sold twice, but the holder is short of slots
//!   for some rounds.
//! - A dishonest cell can sell slots that do not exist, and a dishonest region can bid any value.
//!   Signatures identify them.
//! - Rounds and epochs follow a shared clock. Agents whose clocks differ by seconds still trade,
//!   but produce no certificate.
//!
//! Source: Opus 2 and 3.2.

mod buyers;
mod calls;
mod command;
mod config;
mod ctx;
mod explain;
mod local;
mod machine;
mod recovery;
mod seller;
mod tasks;
mod view;
pub mod wire;

pub use self::{
    command::{Certificate, Command, Event, Lead, Limit, Moved, Refusal},
    config::{BiddingConfig, Config},
    explain::{CellOption, Explanation},
    machine::Market,
    wire::Message,
};
