//! The wiring between the machines of a node, and all machines of a node as one value.
//!
//! The machines do not call each other. [`wiring`] turns the events and the state of one machine
//! into commands for the others. The daemon delivers these commands to its libp2p behaviours.
//! [`Node`] delivers them in place, for the simulator and for tests.
//!
//! Both run one [`wiring::Wiring`], which polls the machines, starts dicast, and holds the node's
//! ends of service routing and of lending. This crate has no clock or I/O.

#![forbid(unsafe_code)]

mod envelope;
mod node;
pub mod wiring;

pub use crate::{
    envelope::{DicastEnvelope, Envelope, MarketEnvelope, Message, OverlayEnvelope},
    node::{
        Config, DicastNode, MarketNode, Node, NodeEvent, OverlayConfig, OverlayNode, Surroundings,
    },
    wiring::MachineCommand,
};
