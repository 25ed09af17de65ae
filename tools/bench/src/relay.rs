//! Compares forwarding through a chain of servers with other systems on the same machine.
//!
//! A *line* consists of a publisher, `relays + 2` servers in a chain, and a subscriber. Links
//! between servers are encrypted, and the programs' local links are not. All lines run at once and
//! are measured in turn, in a rotating order. The result is the median of the per-round ratios,
//! because a busy machine slows both parts of a ratio.
//!
//! This needs the feature `relay`. Gossipsub and zenoh need features of their own names.
//!
//! Limitations: all servers share one machine, so throughput reflects the work of the whole line.
//! The CPU time of a middle server gives the cost of one hop. There is one stream and one
//! subscriber. Killing the benchmark with SIGKILL leaves external servers running.

#[cfg(feature = "relay")]
mod certs;
#[cfg(feature = "relay")]
mod drive;
#[cfg(feature = "gossipsub")]
mod gossipsub;
#[cfg(feature = "relay")]
mod host;
#[cfg(feature = "relay")]
mod ipc;
#[cfg(feature = "relay")]
mod line;
#[cfg(feature = "relay")]
mod nats;
#[cfg(feature = "relay")]
mod opus;
pub mod report;
#[cfg(feature = "relay")]
mod run;
#[cfg(feature = "zenoh")]
mod zenoh;

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use serde::Serialize;

#[cfg(feature = "relay")]
pub use self::run::run;
#[cfg(feature = "zenoh")]
pub use self::zenoh::route;

/// Options of `relay`.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// Write all results as JSON to a file
    #[arg(long, value_name = "OUT.json")]
    pub json: Option<PathBuf>,
    /// Measurements per line and payload size
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=100))]
    pub rounds: u16,
    /// Payload sizes, in bytes
    #[arg(
        long,
        value_delimiter = ',',
        default_values_t = [64, 1 << 10, 16 << 10],
        value_parser = clap::value_parser!(u32).range(1..=64 << 10)
    )]
    pub sizes: Vec<u32>,
    /// Numbers of servers between the first and the last
    #[arg(
        long,
        value_delimiter = ',',
        default_values_t = [1, 2, 4],
        value_parser = clap::value_parser!(u16).range(1..=16)
    )]
    pub relays: Vec<u16>,
    /// Systems to compare with Opus [default: all in this build]
    #[arg(long, value_enum, value_delimiter = ',')]
    pub beside: Vec<Side>,
}

/// A system that forwards frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    /// Opus
    #[value(skip)]
    Opus,
    /// nats-server with leaf nodes and TLS.
    Nats,
    /// libp2p's gossipsub with Noise.
    #[cfg(feature = "gossipsub")]
    Gossipsub,
    /// Routers of zenoh with TLS.
    #[cfg(feature = "zenoh")]
    Zenoh,
}

impl Side {
    /// The other systems that this build can measure.
    pub const BUILT: &[Self] = &[
        Self::Nats,
        #[cfg(feature = "gossipsub")]
        Self::Gossipsub,
        #[cfg(feature = "zenoh")]
        Self::Zenoh,
    ];

    /// Returns the name used in tables and options.
    pub fn name(self) -> &'static str {
        match self {
            Self::Opus => "opus",
            Self::Nats => "nats",
            #[cfg(feature = "gossipsub")]
            Self::Gossipsub => "gossipsub",
            #[cfg(feature = "zenoh")]
            Self::Zenoh => "zenoh",
        }
    }
}

/// Always fails, explaining how to build with the `relay` feature.
#[cfg(not(feature = "relay"))]
pub fn run(_: &Options) -> anyhow::Result<()> {
    anyhow::bail!(
        "this program was built without the other systems; \
         cargo run --release -p opus-bench --features relay -- relay"
    )
}
