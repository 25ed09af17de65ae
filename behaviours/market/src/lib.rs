//! The market allocates the slots of all nodes to applications by price.
//!
//! A *cell* is a cluster of nearby nodes. [`exchange`] is the protocol by which the agents of cells
//! trade slots. [`cell`] is the role of each node in its cell: it reports demand, hosts leases and,
//! as the agent, runs the exchange. [`lease`] and [`ledger`] record the results.
//!
//! Source: Opus 3.2.

#![forbid(unsafe_code)]

pub mod cell;
pub mod exchange;
mod id;
pub mod lease;
pub mod ledger;
mod money;
mod slots;

pub use crate::{
    id::{Bidder, Cell, Region},
    money::Money,
    slots::Slots,
};
