//! Shared options, and the options of the basic subcommands.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

/// Options of all subcommands.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct Global {
    #[arg(help = "Unix socket of the node [env: OPUS_SOCKET]")]
    #[arg(long, global = true, value_name = "PATH")]
    pub(super) socket: Option<String>,
    #[arg(help = "Name of the network [env: OPUS_NETWORK] [default: main]")]
    #[arg(long, global = true, value_name = "NAME")]
    pub(super) network: Option<String>,
    #[arg(help = "Directory with the node's identity and state [env: OPUS_DATA_DIR]")]
    #[arg(long, global = true, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// Additional configuration file; overrides the default files
    #[arg(long, global = true, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    /// Print the result as one JSON document
    #[arg(long, global = true)]
    pub(super) json: bool,
}

/// Settings on the command line.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct NodeArgs {
    /// Set a configuration key, such as limits.memory="1 GiB"
    #[arg(long, value_name = "KEY=VALUE")]
    pub(super) set: Vec<String>,
    /// Treat unknown keys as errors
    #[arg(long)]
    pub(super) strict: bool,
}

/// Options of `run`.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct RunArgs {
    /// Settings on the command line.
    #[command(flatten)]
    pub(super) node: NodeArgs,
    /// Set of defaults: home, server or isolated
    #[arg(long, value_name = "NAME")]
    pub(super) profile: Option<String>,
    /// Listen address; may be repeated
    #[arg(long, value_name = "MULTIADDR")]
    pub(super) listen: Vec<String>,
    /// Address of a node to connect to first; may be repeated
    #[arg(long, value_name = "MULTIADDR")]
    pub(super) bootstrap: Vec<String>,
    /// Discover nodes in the local network
    #[arg(long, overrides_with = "no_mdns")]
    pub(super) mdns: bool,
    /// Disable discovery in the local network
    #[arg(long)]
    pub(super) no_mdns: bool,
    /// Do not ask the router to forward a port
    #[arg(long)]
    pub(super) no_upnp: bool,
    /// Key file of a private network
    #[arg(long, value_name = "FILE")]
    pub(super) psk_file: Option<PathBuf>,
    #[arg(help = "Log filter, such as info,opus_overlay=debug")]
    #[arg(long, value_name = "FILTER")]
    pub(super) log: Option<String>,
    /// Log format: text or json
    #[arg(long, value_name = "FORMAT")]
    pub(super) log_format: Option<String>,
}

/// Options of `status`.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct StatusArgs {
    /// Show the node's addresses, limits and traffic instead of the machines and what runs
    #[arg(long)]
    pub(super) all: bool,
    /// Exit with 5 unless the node is healthy
    #[arg(long)]
    pub(super) check: bool,
    /// Refresh every second until interrupted
    #[arg(short, long)]
    pub(super) watch: bool,
}

/// Options of `dicast`.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct DicastArgs {
    /// Without a subcommand, shows the hierarchy.
    #[command(subcommand)]
    pub(super) command: Option<DicastCommand>,
    /// Show only this key, by name or number
    pub(super) key: Option<String>,
    /// Part of the hierarchy to aggregate over [default: root]
    #[arg(long)]
    pub(super) scope: Option<TreeScope>,
    /// Aggregate over the node's cluster at this level
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=6))]
    pub(super) level: Option<u8>,
    /// Also list the values of cluster members and of neighbouring clusters at each level
    #[arg(long)]
    pub(super) parts: bool,
}

/// The subcommands of `dicast`.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum DicastCommand {
    /// Define a custom key for the whole network
    Define(DefineArgs),
    /// Set this node's value of a key while the command runs
    Set(SetArgs),
}

/// Options of `dicast define`.
#[derive(Args, Clone, Debug)]
pub(super) struct DefineArgs {
    /// Key name, such as my-app.queue: a-z, then a-z 0-9 . _ -
    pub(super) name: String,
    /// Aggregate: count, sum, mean, weighted-mean, variance, min, max, quantiles, top-1 to top-16
    #[arg(long, value_name = "WORD")]
    pub(super) function: String,
    /// Minimum value at a node
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = finite)]
    pub(super) min: f64,
    /// Maximum value at a node
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = finite)]
    pub(super) max: f64,
    /// Allowed error of the aggregate [default: 0]
    #[arg(long, value_name = "N", value_parser = finite)]
    pub(super) eps: Option<f64>,
    /// Propagate changes immediately
    #[arg(long)]
    pub(super) eager: bool,
    /// Allow approximate values within a node's own cluster
    #[arg(long)]
    pub(super) inexact: bool,
    /// Treat --eps as three standard deviations, not as a hard bound
    #[arg(long)]
    pub(super) statistical: bool,
    /// Maximum delay of a change within --eps, in milliseconds [default: 60000]
    #[arg(long, value_name = "MS")]
    pub(super) age: Option<u64>,
}

/// Options of `dicast set`.
#[derive(Args, Clone, Debug)]
pub(super) struct SetArgs {
    /// Key name
    pub(super) name: String,
    /// Value of this node
    #[arg(allow_negative_numbers = true, value_parser = finite)]
    pub(super) value: f64,
    /// Weight in a weighted mean, 0 to 1
    #[arg(long, value_name = "N", value_parser = finite)]
    pub(super) weight: Option<f64>,
    /// Keep the value until interrupted
    #[arg(long)]
    pub(super) hold: bool,
}

/// Parses a finite number.
pub(super) fn finite(text: &str) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|_| "not a number".to_owned())?;
    let finite = number.is_finite().then_some(number);
    finite.ok_or_else(|| "not a finite number".to_owned())
}

/// The part of the hierarchy that an aggregate covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum TreeScope {
    /// This node only
    Own,
    /// The node's cluster
    Cluster,
    /// The node's cluster at the level given by --level
    Above,
    /// All nodes
    Root,
}

impl From<TreeScope> for opus_ipc::message::Scope {
    fn from(scope: TreeScope) -> Self {
        match scope {
            TreeScope::Own => Self::Own,
            TreeScope::Cluster => Self::Cluster,
            TreeScope::Above => Self::Above,
            TreeScope::Root => Self::Root,
        }
    }
}

/// Options of `overlays`.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct OverlaysArgs {
    /// Show only the overlay of this application, as name or name.owner
    pub(super) app: Option<String>,
    /// Draw the whole tree, with each member's delay to its parent and its rates
    #[arg(long, requires = "app")]
    pub(super) tree: bool,
}

/// Options of `events`.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct EventsArgs {
    /// Run until interrupted (default)
    #[arg(short, long, conflicts_with = "count")]
    pub(super) follow: bool,
    /// Exit after N events
    #[arg(long, value_name = "N")]
    pub(super) count: Option<u64>,
    /// Minimum level: error, warn, info, debug, trace
    #[arg(long)]
    pub(super) level: Option<String>,
    /// Show only events of this kind
    #[arg(long)]
    pub(super) kind: Option<String>,
}

/// Options of `drain`.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct DrainArgs {
    /// Time limit, in milliseconds
    #[arg(long, value_name = "MS")]
    pub(super) ms: Option<u64>,
}

/// Options of `id`.
#[derive(Args, Debug)]
pub(super) struct IdArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub(super) command: IdCommand,
}

/// The subcommands of `id`.
#[derive(Debug, Subcommand)]
pub(super) enum IdCommand {
    /// Show the identity of the node, or of a key file
    Show {
        /// Read this key file instead of the node's
        #[arg(long, value_name = "FILE")]
        key: Option<PathBuf>,
        /// Settings on the command line.
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Create a key file; an existing file is never overwritten
    New {
        /// Create the key of a private network instead of an identity
        #[arg(long)]
        psk: bool,
        /// File to create
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
}

/// Options of `config`.
#[derive(Args, Debug)]
pub(super) struct ConfigArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub(super) command: ConfigCommand,
}

/// The subcommands of `config`.
#[derive(Debug, Subcommand)]
pub(super) enum ConfigCommand {
    /// Print the effective configuration
    Show {
        /// Show the source of each value
        #[arg(long)]
        origin: bool,
        /// The options of `run` to take into account.
        #[command(flatten)]
        run: RunArgs,
    },
    /// Validate the configuration from all sources
    Check {
        /// The options of `run` to take into account.
        #[command(flatten)]
        run: RunArgs,
    },
}

/// Options of `call`.
#[derive(Args, Clone, Debug)]
pub(super) struct CallArgs {
    /// Method name, such as node.status
    pub(super) method: String,
    /// Parameters as a JSON object; write byte strings as {"hex": "00ff"}
    #[arg(default_value = "{}")]
    pub(super) params: String,
    /// Exit after N items of a stream
    #[arg(long, value_name = "N")]
    pub(super) count: Option<u64>,
    /// Timeout, in milliseconds
    #[arg(long, value_name = "MS")]
    pub(super) timeout: Option<u64>,
}
