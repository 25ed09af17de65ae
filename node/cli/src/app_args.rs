//! The subcommands of `app`, and their options.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use super::args::finite;

/// Options of `app`.
#[derive(Args, Debug)]
pub(super) struct AppArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub(super) command: AppCommand,
}

/// The subcommands of `app`.
#[derive(Debug, Subcommand)]
pub(super) enum AppCommand {
    /// Create a commented template spec
    Init {
        /// Spec file to create
        file: PathBuf,
        /// Communication pattern
        #[arg(long, default_value = "multicast", ignore_case = true)]
        kind: AppKind,
        /// Application name [default: the file name]
        #[arg(long)]
        name: Option<String>,
    },
    /// Sign a spec with its owner's key; works offline
    Sign {
        /// Spec file
        file: PathBuf,
        /// Key file of the owner [default: the one that share and deploy create]
        #[arg(long, value_name = "FILE")]
        key: Option<PathBuf>,
        /// Output file for the signed spec
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
    /// Deploy a signed spec
    Deploy(SignedArgs),
    /// Deploy a newer version of a signed spec
    Update(SignedArgs),
    /// Change the knob of a running application
    Tune(TuneArgs),
    /// Retire an application
    Retire {
        /// Application, as name or name.owner
        app: String,
        /// Key file of the owner, or of the network if the owner's is lost [default: the one that
        /// share and deploy create]
        #[arg(long, value_name = "FILE")]
        key: Option<PathBuf>,
        /// Show the result without applying it
        #[arg(long)]
        dry_run: bool,
    },
    /// Print the output of an application's component at this node, or of all hosted replicas
    Logs(LogsArgs),
    /// Print the digest of a program, for specs and for apps.approved
    Digest {
        /// Program file
        file: PathBuf,
    },
    /// List known applications
    List,
    /// Grant weight to an application, as the network's authority
    Grant(GrantArgs),
    /// Print a permit that lets another node send, serve, receive, connect, read or write
    Permit(PermitArgs),
    /// List or change the machines and groups that may use an application
    Access(super::access::AccessChangeArgs),
    /// Bar a node from every role, whatever its permits and groups, and cut its connections
    Revoke(RevokeArgs),
    /// Bar an application from this node, and delete its content and its store here
    Ban {
        /// Application, as name or name.owner
        app: String,
        /// Ban it even if that deletes the only copy of its store
        #[arg(long)]
        yes: bool,
    },
    /// Let this node host a banned application again
    Unban {
        /// Application, as name or name.owner
        app: String,
    },
    /// Explain an application's slots, and the price of more
    Why {
        /// Application, as name or name.owner
        app: String,
    },
    /// Show an application and its overlay
    Show {
        /// Application, as name or name.owner
        app: String,
    },
}

/// Options of `app deploy` and `app update`.
#[derive(Args, Clone, Debug)]
pub(super) struct SignedArgs {
    /// Signed spec file
    pub(super) file: PathBuf,
    /// WebAssembly program to upload; other nodes fetch it from this one
    #[arg(long)]
    pub(super) program: Option<PathBuf>,
    /// Key file of the owner [default: the one that share and deploy create, or one beside
    /// the file]
    #[arg(long, value_name = "FILE")]
    pub(super) key: Option<PathBuf>,
    /// If the name has another owner, make a namesake that only its full name reaches
    #[arg(long)]
    pub(super) separate: bool,
    /// Show the result without applying it
    #[arg(long)]
    pub(super) dry_run: bool,
}

/// The kinds of applications.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum AppKind {
    /// One source, many sinks
    Multicast,
    /// Every member sends to all others
    MultiSender,
    /// One source, one sink
    Unicast,
    /// Replicas answer requests
    Service,
}

/// Options of `app tune`.
#[derive(Args, Clone, Debug)]
#[command(group(clap::ArgGroup::new("knob").required(true)))]
pub(super) struct TuneArgs {
    /// Application, as name or name.owner
    pub(super) app: String,
    /// For a tree: maximum ratio of a member's delay to its direct delay, 1 to 16
    #[arg(long, value_name = "A", group = "knob", allow_negative_numbers = true)]
    pub(super) alpha: Option<f64>,
    /// For a mesh: maximum ratio of any pair's delay to its direct delay, 1 to 16
    #[arg(long, value_name = "K", group = "knob", allow_negative_numbers = true)]
    pub(super) k: Option<f64>,
    /// Let the network choose the knob
    #[arg(long, group = "knob")]
    pub(super) auto: bool,
    /// Key file of the owner [default: the one that share and deploy create]
    #[arg(long, value_name = "FILE")]
    pub(super) key: Option<PathBuf>,
    /// Show the result without applying it
    #[arg(long)]
    pub(super) dry_run: bool,
}

/// Options of `app logs`.
#[derive(Args, Clone, Debug)]
pub(super) struct LogsArgs {
    /// Application, as name or name.owner
    pub(super) app: String,
    /// Keep printing new lines until interrupted
    #[arg(short, long)]
    pub(super) follow: bool,
}

/// Options of `app grant`.
#[derive(Args, Clone, Debug)]
pub(super) struct GrantArgs {
    /// Application, as name.owner
    pub(super) app: String,
    /// Maximum utility per second for one slot's worth of demand; 1 without a grant
    #[arg(long, default_value_t = 1.0, value_parser = finite)]
    pub(super) scale: f64,
    /// Highest priority tier of the floor, from 0 (must stay up) to 3
    #[arg(long, default_value_t = 2)]
    pub(super) tier: u8,
    /// Maximum floor, in slots
    #[arg(long, default_value_t = 0)]
    pub(super) floor: u32,
    /// Validity of the grant, in days
    #[arg(long, default_value_t = 90)]
    pub(super) days: u32,
    /// Key file of the authority
    #[arg(long, value_name = "FILE")]
    pub(super) key: PathBuf,
}

/// Options of `app permit`.
#[derive(Args, Clone, Debug)]
pub(super) struct PermitArgs {
    /// Application, as name or name.owner
    pub(super) app: String,
    /// Name or peer id of the node that gets the permit
    #[arg(long, value_name = "PEER")]
    pub(super) node: String,
    /// Role of that node; connect is for clients of a private service, read and write for a store
    #[arg(long, ignore_case = true)]
    #[arg(value_parser = ["send", "serve", "receive", "connect", "read", "write"])]
    pub(super) role: String,
    /// Key file of the owner [default: the one that share and deploy create]
    #[arg(long, value_name = "FILE")]
    pub(super) key: Option<PathBuf>,
    /// Expiry, as 2031-05-17 (end of that day, UTC) or 2031-05-17T18:00:00+02:00 [default: none]
    #[arg(long, value_name = "DATE")]
    pub(super) until: Option<String>,
    /// Serial of the spec, to sign offline [default: the serial in force at the node]
    #[arg(long, value_name = "N")]
    pub(super) serial: Option<u64>,
}

/// Options of `app revoke`.
#[derive(Args, Clone, Debug)]
pub(super) struct RevokeArgs {
    /// Application, as name or name.owner
    pub(super) app: String,
    /// Name or peer id of the node that loses its permits; may be repeated
    #[arg(long, value_name = "PEER", required = true)]
    pub(super) node: Vec<String>,
    /// Key file of the owner [default: the one that share and deploy create]
    #[arg(long, value_name = "FILE")]
    pub(super) key: Option<PathBuf>,
}
