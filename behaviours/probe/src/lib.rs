//! Measures paths and links between nodes, on behalf of all overlays of a node.
//!
//! # Paths
//!
//! A measurement is a few consecutive pings. It uses an existing connection, or else datagrams. A
//! peer that answers no datagram is dialled, and datagrams to it are suspended for a while. After
//! several such peers in a row, the node suspends all datagram pings. The first round trip on a
//! connection includes stream setup, so it counts only while there is no other sample.
//!
//! The last 64 pings per peer yield the minimum and the smoothed round-trip time, and
//! the loss count. Fresh results are served from the cache, and concurrent requests share one
//! measurement. Measurements are rate-limited because each may cost a dial. A *watched* peer, such
//! as a tree neighbour, is pinged periodically outside that limit. The caller is notified when its
//! delay changes or it stops replying.
//!
//! Each counted round trip refits the node's network coordinate (Vivaldi with height, see
//! `opus_model::coordinate`). Every ping and pong carries the sender's coordinate.
//!
//! # Links
//!
//! A *monitored* link is one that carries frames. It is sampled by probe pairs (see [`outage`]) or
//! by the acknowledgements of its frames. The node publishes its loss, outage and delay
//! ([`state`]), together with its outcome in each 100 ms slot ([`ring`]). A [`map::LinkMap`] merges
//! the reports of all nodes and finds shared-risk groups ([`correlate`]).
//!
//! # Modules
//!
//! `machine` dispatches to the parts: `measure` (measurements in progress), `watch` (watched
//! peers), `datagram` (limits for datagram pings), `locator` (the coordinate), `table` and `path`
//! (ping history), and `monitor` (monitored links). `wire` defines the messages.
//!
//! The probe does not choose which peers to measure. Only watched peers and monitored links cause
//! traffic without a request.
//!
//! # Limitations
//!
//! - Round trips include queueing in both nodes, so a busy node appears further away. For building
//!   trees this is desirable.
//! - The transport repairs losses, so a *lost* ping is one that arrived too late.
//! - A peer can delay its pongs to appear further away. Random nonces stop it from appearing
//!   closer.
//! - Datagram pings are rate-limited per peer and in total, but never penalised, because anyone can
//!   replay them.
//! - Shared outages rarer than 1 % are found only through topology hints.
//!
//! Source: Opus 3.1 and 3.2 (few probes, approximate knowledge), 3.4 (correlation of failures).

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod command;
mod config;
pub mod correlate;
mod datagram;
pub mod delay;
pub mod hint;
mod locator;
pub mod loss;
mod machine;
pub mod map;
mod measure;
mod monitor;
pub mod outage;
mod path;
pub mod ring;
pub mod state;
mod table;
mod watch;
mod wire;

pub use crate::{
    command::{Command, Estimate, Event, Frames, PathStats, Refusal, TransportSample},
    config::{Config, DatagramConfig, MeasureConfig},
    machine::Probe,
    wire::Message,
};
