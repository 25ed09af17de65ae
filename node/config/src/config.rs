//! Configuration: settings of the operator, with the origin of each value.
//!
//! Order, the later wins: defaults < profile < `/etc/opus` < `~/.config/opus` < `--config` <
//! `owner.toml` < `OPUS_*` < flags. In each directory, `opus.toml` overrides `joined.toml`.
//! [`layers`] merges these by key and keeps the origin of each value; [`keys`] is the one table of
//! all keys; `build` makes the typed [`Config`] that the daemon reads.
//! An unknown key is a warning with the nearest known one, and a refusal only with `--strict`.
//! An invalid value is always refused.

mod build;
mod directories;
mod document;
mod error;
pub mod filter;
mod frontends;
mod gate;
mod key;
pub mod keys;
mod kind;
pub mod layers;
mod net;
mod origin;
pub mod owner;
mod paths;
pub mod preflight;
pub mod prices;
mod profile;
pub mod programs;
mod rule;
#[cfg(test)]
mod tests;
pub mod text;

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use libp2p::{Multiaddr, multiaddr::Protocol};
pub use opus_core::units;

pub use self::{
    directories::{BaseDirectories, JOINED_FILE, SYSTEM_CONFIG_DIR, socket_in},
    error::ConfigError,
    frontends::{DnsConfig, Frontends, Metrics},
    gate::{Gate, GateAccess, GateScheme, GateUrl},
    layers::{Layers, MergedConfig, Sources},
    net::{Kademlia, NatConfig, NetConfig, PrivateAddresses},
    origin::Origin,
    prices::LinkPrices,
    profile::Profile,
    programs::{Apps, HostingScope, Program, RunPolicy, Trusted},
    rule::{Block, Rule},
};

/// The typed configuration of the daemon, created by [`Config::load`].
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// Name of the network. Nodes of different networks do not connect. `main` unless set.
    pub network: String,
    /// Name of the node's site. Nodes of one site share clusters, regardless of delays.
    pub site: Option<String>,
    /// Directory of the identity and the state. No other node may use it.
    pub data_dir: PathBuf,
    /// The Unix socket of opus-ipc.
    pub socket: PathBuf,
    /// Set of defaults.
    pub profile: Profile,
    /// Listeners, discovery and access to other nodes.
    pub net: NetConfig,
    /// Resource limits.
    pub limits: Limits,
    /// Costs of overlay links, added to their round trips.
    pub prices: LinkPrices,
    /// Price per second of a millisecond of link cost. At 0, knobs keep their defaults.
    pub cost_price: f64,
    /// The node's offer in the market.
    pub market: MarketOffer,
    /// Programs that run in slots.
    pub apps: Apps,
    /// The hosted components that may call the HTTPS servers in their specs.
    pub outbound: HostingScope,
    /// Listeners for clients that are not nodes.
    pub frontends: Frontends,
    /// The applications that the node forwards traffic for.
    pub carry: CarryConfig,
    /// Filter and format of the log.
    pub log: Log,
    /// Time limit of a drain.
    pub drain: Duration,
}

/// The applications that a node forwards traffic for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CarryConfig {
    /// The value of `carry`.
    pub policy: opus_site::Carry,
    /// Owners that `carry = "own"` covers. `None`: the owners of specs deployed through this node.
    pub owners: Option<BTreeSet<[u8; 32]>>,
}

/// A node's offer in the market.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct MarketOffer {
    /// Number of slots for sale.
    pub slots: u32,
    /// Reserve price per slot-second.
    pub reserve: f64,
    /// Public key of the authority that grants weight to applications; `None`: all weigh the same.
    pub authority: Option<[u8; 32]>,
}

/// Resource limits; `None` is no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Memory of the process, bytes; `u64::MAX` is no limit.
    pub memory_bytes: u64,
    /// Established connections.
    pub connections: u32,
    /// Connections with one IP address.
    pub per_address: usize,
    /// Connections with one /24 (IPv4) or /56 (IPv6).
    pub per_block: usize,
    /// Maximum number of applications whose specs are stored.
    pub apps: usize,
    /// State and caches on disk, bytes; `u64::MAX` is no limit.
    pub disk_bytes: u64,
    /// Sent, bits per second.
    pub up_bits_per_s: Option<u64>,
    /// Received, bits per second.
    pub down_bits_per_s: Option<u64>,
    /// Sent and received in a calendar month, bytes.
    pub month_bytes: Option<u64>,
    /// Traffic limits that are a profile's defaults, and therefore exempt the local network.
    pub from_profile: ProfileLimits,
}

/// Marks the traffic limits that come from a profile rather than from the owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProfileLimits {
    /// `limits.up`.
    pub up: bool,
    /// `limits.down`.
    pub down: bool,
    /// `limits.month`.
    pub month: bool,
}

impl Limits {
    /// Whether the owner has set a limit on traffic.
    pub fn owner_limits_traffic(&self) -> bool {
        (self.up_bits_per_s.is_some() && !self.from_profile.up)
            || (self.down_bits_per_s.is_some() && !self.from_profile.down)
            || (self.month_bytes.is_some() && !self.from_profile.month)
    }
}

/// Filter and format of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Log {
    /// A filter of `tracing`, such as `info,opus_overlay=debug`.
    pub filter: String,
    /// Text or JSON.
    pub format: LogFormat,
}

/// The form of a log line, on standard error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable lines.
    Text,
    /// One JSON document per line.
    Json,
}

impl Config {
    /// Merges all sources. Also gives the merged values with their origins, and the warnings.
    ///
    /// Errors: [`ConfigError`].
    pub fn load(sources: &Sources) -> Result<(Self, MergedConfig), ConfigError> {
        let (mut reader, mut layers) = layers::SourceReader::read(sources);
        if reader.errors.is_empty() {
            let (config, _) = Self::of_layers(layers.clone(), &sources.directories)?;
            let data_dir = sources.owner_dir.as_ref().unwrap_or(&config.data_dir);
            layers.owner = reader.owner_file(data_dir);
        }
        if let Some(error) = reader.errors.into_iter().next() {
            return Err(error);
        }
        layers.unknown = reader.unknown;
        let (config, mut merged) = Self::of_layers(layers, &sources.directories)?;
        merged.warnings.splice(..0, reader.warnings);
        if let Some(first) = merged.warnings.first().filter(|_| sources.strict) {
            return Err(ConfigError::Strict(first.clone()));
        }
        // No error even under `--strict`: a program may be installed after the start.
        merged.warnings.extend(config.apps.missing_programs());
        Ok((config, merged))
    }

    /// Merges settings that were read before. Errors: values contradict each other.
    pub fn of_layers(
        layers: Layers,
        directories: &BaseDirectories,
    ) -> Result<(Self, MergedConfig), ConfigError> {
        let mut merged = layers.merge();
        let config = build::build(&mut merged, directories)?;
        Ok((config, merged))
    }

    /// Whether every listener is on loopback: such a node sends nothing elsewhere.
    pub fn is_loopback_only(&self) -> bool {
        self.net.listen.iter().all(is_loopback)
    }
}

/// Merges the valid settings, and returns the errors of the others. `owner.toml` is not read.
///
/// Clients use this to find a running node while the configuration for its next start is invalid.
pub fn load_leniently(sources: &Sources) -> (MergedConfig, Vec<ConfigError>) {
    let (mut reader, layers) = layers::SourceReader::read(sources);
    let mut merged = layers.merge();
    reader
        .errors
        .extend(build::default_paths(&mut merged, &sources.directories).err());
    (merged, reader.errors)
}

/// Whether an address begins with a loopback IP.
fn is_loopback(address: &Multiaddr) -> bool {
    match address.iter().next() {
        Some(Protocol::Ip4(ip)) => ip.is_loopback(),
        Some(Protocol::Ip6(ip)) => ip.is_loopback(),
        Some(Protocol::Memory(_)) => true,
        _ => false,
    }
}
