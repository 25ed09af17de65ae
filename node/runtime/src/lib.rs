//! One running node, without the process around it. The daemon runs one, and the lab hundreds.
//!
//! [`Runtime`] is the event loop, over any transport. It connects libp2p's swarm with the protocol
//! machines and the data plane. [`service`] serves local programs over `opus-ipc/1`, and sends
//! their [`direct`] messages. A [`tunnel`] leads a client to a replica. The other modules hold what
//! the service reports and stores.

pub mod admission;
pub mod components;
mod content_store;
pub mod direct;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
pub mod gateway_reports;
pub mod hosting;
pub mod ledger;
pub mod limits;
pub mod page;
pub mod permits;
pub mod programs;
mod runtime;
pub mod service;
pub mod specs;
mod spool;
mod stores;
mod survey;
mod sys;
pub mod tunnel;

pub use self::runtime::*;
pub use opus_relay::LineEstimate;
