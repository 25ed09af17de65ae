//! Hundreds of real nodes in one process, over an emulated network.
//!
//! Each node runs the real `opus-node` runtime: the libp2p swarm, Noise, yamux, the behaviours, the
//! data plane and IPC. Only the sockets are replaced, by [`EmulatedTransport`] and emulated
//! datagrams. Tests and the demo use tokio's paused clock, so the machine's speed causes no
//! timeout. In a [`Town`], most nodes are behind routers, and depend on real circuit relays.
//!
//! The *packet lab* ([`LabConfig::packets`]) is a town with QUIC in place of streams. Its packets
//! pass lines with a rate, a queue, loss and cross traffic, and wait for busy processors.
//!
//! Limitations: all nodes share one process, so a node cannot exhaust a machine of its own. Loss on
//! streams appears only as delay. Code that uses the system clock or other threads does not follow
//! virtual time.

mod bytes;
pub mod chain;
mod config;
mod emulated;
mod lab;
mod live;
mod mesh;
mod packets;
mod programs;
mod town;
mod tree;
mod trial;

pub use crate::{
    bytes::{Counted, LabBytes},
    config::{ClosedLab, LabConfig, LabError},
    emulated::{EmulatedStream, EmulatedTransport, NodeTraffic, OnLinks, Wires},
    lab::Lab,
    live::{run_live, run_paused},
    programs::{Door, joined},
    town::{Router, Town},
    tree::{SLACK_MS, TreeReport, TreeView},
    trial::{FeedTimes, IdleTraffic, ServiceTimes, TownTrial},
};
