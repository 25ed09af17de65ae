//! One running node, without the process around it. The daemon runs one, and the lab hundreds.
//!
//! [`Runtime`] is the event loop, over any transport. It connects libp2p's swarm with the protocol
//! machines and the data plane. A [`tunnel`] leads a client to a replica, and [`direct`] sends
//! messages to one member. The other modules hold what `opus-api` reports and stores.

pub mod admission;
pub mod components;
pub mod content_store;
pub mod direct;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
pub mod gateway_reports;
pub mod hosting;
pub mod ledger;
pub mod limits;
pub mod links;
pub mod permits;
pub mod programs;
mod runtime;
pub mod specs;
pub mod spool;
pub mod stores;
pub mod survey;
pub mod sys;
pub mod tunnel;

pub use self::runtime::*;
pub use opus_relay::LineEstimate;
