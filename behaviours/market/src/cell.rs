//! The role of a node in its cell.
//!
//! The [`exchange`](crate::exchange) trades slots between cells but knows neither nodes nor
//! applications. Dicast elects the agents of cells but knows no prices. The [`Trader`] runs on
//! every node and connects the two. It has up to three roles:
//!
//! - A *member* offers its slots to the agent of its cell and reports local demand. It signs
//!   leases, gives notice before they end, and bills them.
//! - The *agent* of a cell adds up the supply and demand of its members and computes marginal
//!   values. It runs the exchange and places the tenants on nodes. A new agent starts from the
//!   leases of the members.
//! - A *price hub* is the agent of a cluster above level 1. It distributes prices between cells and
//!   adds up their certificates.
//!
//! Messages carry state instead of changes, so the next message repairs a lost one.
//!
//! # Structure
//!
//! [`Trader`] dispatches to parts that own their state and receive the shared `ctx`: `member`,
//! `agent`, `valuation`, `replicas`, `prices` and `hubs`. A part returns the messages and exchange
//! commands that it needs, and the trader delivers them.
//!
//! # Limits
//!
//! The agent trusts the supply and demand that members report. Members trust the agent, but sign
//! their own leases. A hub can hide cells. Floors and ceilings are split by demand that is up to
//! one epoch old, so the regions together may have one slot too many or too few for that time.
//!
//! Source: Opus 2, 3.2 and 3.3.

mod agent;
mod budget;
mod clock;
mod command;
mod config;
mod ctx;
mod distance;
mod handover;
mod hub;
mod hubs;
mod lease_table;
mod member;
mod placement;
mod position;
mod prices;
mod query;
mod replicas;
mod sample;
mod terms;
mod trader;
mod valuation;
pub mod why;
mod wire;

pub use self::{
    command::{Command, Event},
    config::Config,
    position::{HierarchyPosition, HubRole},
    terms::AppTerms,
    trader::Trader,
    wire::{AppFilter, CellQuote, DemandRange, ListedCell, Message, Offers, OptimalityGap},
};
