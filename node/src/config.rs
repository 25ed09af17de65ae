//! Configuration: settings of the operator, with the origin of each value.
//!
//! Order, the later wins: defaults < profile < `/etc/opus` < `~/.config/opus` < `--config` <
//! `owner.toml` < `OPUS_*` < flags. In each directory, `opus.toml` overrides `joined.toml`.
//! [`layers`] merges these by key and keeps the origin of each value; [`keys`] is the one table of
//! all keys; `build` makes the typed [`Config`] that the daemon reads.
//! An unknown key is a warning with the nearest known one, and a refusal only with `--strict`; a
//! value that does not fit its key is always refused.

mod build;
mod directories;
mod document;
pub mod filter;
pub mod keys;
mod kind;
pub mod layers;
pub mod owner;
mod paths;
pub mod preflight;
pub mod prices;
mod profile;
pub mod programs;
mod rule;
#[cfg(test)]
mod tests;
pub(crate) mod text;
pub mod units;

use std::{collections::BTreeSet, net::SocketAddr, path::PathBuf, time::Duration};

use libp2p::{Multiaddr, PeerId, multiaddr::Protocol};

pub use self::{
    directories::{BaseDirectories, JOINED_FILE, SYSTEM_CONFIG_DIR, socket_in},
    layers::{Layers, Origin, Settled, Sources},
    prices::LinkPrices,
    profile::Profile,
    programs::{Apps, Program, RunPolicy, Trusted},
    rule::{Block, Rule},
};
use crate::{gateway::Gate, names};

/// The typed configuration of the daemon, created by [`Config::load`].
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is one switch that an operator may turn"
)]
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// Name of the network. Nodes of different networks do not connect. `main` unless set.
    pub network: String,
    /// The site that the node is of, if the operator named one. Nodes of one site share clusters
    /// of the hierarchy, whatever the delays.
    pub site: Option<String>,
    /// Identity and state; exclusively this node's.
    pub data_dir: PathBuf,
    /// The Unix socket of opus-ipc.
    pub socket: PathBuf,
    /// Set of defaults.
    pub profile: Profile,
    /// Listen addresses; at least one.
    pub listen: Vec<Multiaddr>,
    /// Whether `listen` has its default value. The node skips default addresses that are unusable.
    pub listen_is_default: bool,
    /// UDP port for measurements between unconnected nodes; 0 is any free port. `None`: nodes dial
    /// to measure.
    pub ping_port: Option<u16>,
    /// Addresses to dial first, with or without a final `/p2p/ID`.
    pub bootstrap: Vec<Multiaddr>,
    /// Find neighbours in the local network.
    pub mdns: bool,
    /// Ask the router for a port.
    pub upnp: bool,
    /// Peer discovery by a distributed hash table.
    pub kademlia: Kademlia,
    /// Ask others whether this node can be reached.
    pub autonat_client: bool,
    /// Test for other nodes whether they can be reached.
    pub autonat_server: bool,
    /// Accept connections through circuit relays, and hole punching (`DCUtR`).
    pub relay_client: bool,
    /// Serve as a circuit relay while strangers can dial this node.
    pub relay_server: bool,
    /// Private addresses from other nodes that this node dials and passes on.
    pub private_addresses: PrivateAddresses,
    /// The knobs.
    pub limits: Limits,
    /// Costs of overlay links, added to their round trips.
    pub prices: LinkPrices,
    /// Price of a millisecond of an overlay's links, a second; 0: knobs keep their defaults.
    pub cost_price: f64,
    /// Offer to applications.
    pub market: Offer,
    /// Programs that run in slots.
    pub apps: Apps,
    /// Only these peers and address blocks, if any are named.
    pub allow: Vec<Rule>,
    /// Never these peers and address blocks.
    pub deny: Vec<Rule>,
    /// A 32-byte private network key in libp2p's key file format; QUIC is off then.
    pub psk_file: Option<PathBuf>,
    /// Where names of services are answered; `None`: nowhere.
    pub names: Option<names::Config>,
    /// Ports behind which services are.
    pub gateway: Vec<Gate>,
    /// Where the page and the metrics are served.
    pub metrics: Metrics,
    /// Addresses that may read `/metrics` from a listener on a network address.
    pub metrics_allow: Vec<Block>,
    /// The applications that the node works for.
    pub carry: opus_site::Carry,
    /// Owners that `carry = "own"` covers. `None`: the owners of specs deployed through this node.
    pub carry_owners: Option<BTreeSet<[u8; 32]>>,
    /// Filter and format of the log.
    pub log: Log,
    /// Longest time for a drain.
    pub drain: Duration,
}

/// Where the page and the metrics are served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metrics {
    /// Disabled.
    Off,
    /// On `127.0.0.1`, at the first free port from 4880 to 4889.
    Default,
    /// At this address. One outside loopback serves only `/metrics`.
    At(SocketAddr),
}

/// A node's offer in the market.
#[derive(Clone, Copy, Debug, PartialEq)]
// RENAME-PUB Offer MarketOffer
pub struct Offer {
    /// Number of slots for sale.
    pub slots: u32,
    /// Reserve price per slot-second.
    pub reserve: f64,
    /// Public key of the authority that grants weight to applications; `None`: all weigh the same.
    pub authority: Option<[u8; 32]>,
}

/// Whether and how the node takes part in the hash table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kademlia {
    /// Disabled.
    Off,
    /// As a client until the node is known to be reachable, then as a server.
    Auto,
    /// Sends queries only.
    Client,
    /// Also answers queries.
    Server,
}

/// Private addresses (RFC 1918, CGNAT, ULA) that the node dials and passes on; never loopback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrivateAddresses {
    /// Addresses in the node's own subnets.
    Own,
    /// No private addresses.
    Never,
    /// All private addresses, as in a company network or a lab.
    Any,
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

/// Which traffic limits are a profile's defaults rather than the owner's choice.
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable lines.
    Text,
    /// One JSON document per line.
    Json,
}

/// The configuration is invalid. Nothing was started.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A configuration file cannot be read.
    #[error("cannot read {path}: {error}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The error of the system.
        error: std::io::Error,
    },
    /// A configuration file is not TOML.
    #[error("{path} is not TOML: line {line}: {problem}")]
    Toml {
        /// The file.
        path: PathBuf,
        /// The line, from 1.
        line: usize,
        /// The cause and the remedy.
        problem: String,
    },
    /// A value is invalid for its key.
    #[error(
        "{key} ({origin}{}): {problem}",
        line.map(|n| format!(", line {n}")).unwrap_or_default()
    )]
    Value {
        /// The key.
        key: String,
        /// Origin of the value.
        origin: Origin,
        /// The line, if the origin is a file.
        line: Option<usize>,
        /// The value, and the valid ones.
        problem: String,
    },
    /// A warning under `--strict`.
    #[error("refused by --strict: {0}")]
    Strict(String),
    /// Neither a home directory nor a flag names a directory for the state.
    #[error("there is no home directory for the node's state; give --data-dir DIR")]
    NoHome,
}

impl Config {
    /// Merges all sources. Also gives the merged values with their origins, and the warnings.
    ///
    /// Errors: [`ConfigError`].
    pub fn load(sources: &Sources) -> Result<(Self, Settled), ConfigError> {
        let (mut reader, mut layers) = layers::SourceReader::read(sources);
        if reader.errors.is_empty() {
            let (config, _) = Self::of_layers(layers.clone(), &sources.places)?;
            let data_dir = sources.owner_dir.as_ref().unwrap_or(&config.data_dir);
            layers.owner = reader.owner_file(data_dir);
        }
        if let Some(error) = reader.errors.into_iter().next() {
            return Err(error);
        }
        layers.unknown = reader.unknown;
        let (config, mut settled) = Self::of_layers(layers, &sources.places)?;
        settled.warnings.splice(..0, reader.warnings);
        if let Some(first) = settled.warnings.first().filter(|_| sources.strict) {
            return Err(ConfigError::Strict(first.clone()));
        }
        // No error even under `--strict`: a program may be installed after the start.
        settled.warnings.extend(config.apps.missing_programs());
        Ok((config, settled))
    }

    /// Merges settings that were read before. Errors: values contradict each other.
    pub fn of_layers(
        layers: Layers,
        places: &BaseDirectories,
    ) -> Result<(Self, Settled), ConfigError> {
        let mut settled = layers.settle();
        let config = build::build(&mut settled, places)?;
        Ok((config, settled))
    }

    /// Whether every listener is on loopback: such a node sends nothing elsewhere.
    pub fn is_loopback_only(&self) -> bool {
        self.listen.iter().all(is_loopback)
    }

    /// The peers among `allow`.
    pub fn allowed_peers(&self) -> BTreeSet<PeerId> {
        self.allow.iter().filter_map(Rule::peer).collect()
    }

    /// The peers among `deny`.
    pub fn denied_peers(&self) -> BTreeSet<PeerId> {
        self.deny.iter().filter_map(Rule::peer).collect()
    }
}

/// Merges the valid settings, and returns the errors of the others. `owner.toml` is not read.
///
/// Clients use this to find a running node while the configuration for its next start is invalid.
pub fn load_leniently(sources: &Sources) -> (Settled, Vec<ConfigError>) {
    let (mut reader, layers) = layers::SourceReader::read(sources);
    let mut settled = layers.settle();
    reader
        .errors
        .extend(build::default_paths(&mut settled, &sources.places).err());
    (settled, reader.errors)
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
