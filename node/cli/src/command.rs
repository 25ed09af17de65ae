//! The subcommands. Scripts rely on their spelling (docs/reference/commands.md).

use clap::{Parser, Subcommand};

use super::{
    app_args::AppArgs,
    args::{
        CallArgs, ConfigArgs, DicastArgs, DrainArgs, EventsArgs, Global, IdArgs, NodeArgs,
        OverlaysArgs, RunArgs, StatusArgs,
    },
    backup::{BackupArgs, RestoreArgs},
    bridge::BridgeArgs,
    components::ComponentArgs,
    create::CreateArgs,
    expel::ExpelArgs,
    forward::ForwardArgs,
    gateway::GatewayArgs,
    help::COLUMNS_MAX,
    invite::{InviteArgs, JoinArgs},
    limit::LimitArgs,
    market::MarketArgs,
    members::MembersArgs,
    name::NameArgs,
    ping::PingArgs,
    prices::PricesArgs,
    publish::PublishArgs,
    resolve::ResolveArgs,
    share::ShareArgs,
    shares::SharesArgs,
    state::{SecretArgs, StateArgs},
    subscribe::SubscribeArgs,
    usage::UsageArgs,
};

/// The Opus node: a shared utility that hosts the overlays of many applications.
#[derive(Debug, Parser)]
#[command(name = "opus-node", about, max_term_width = COLUMNS_MAX)]
#[command(version = env!("VERSION_TEXT"))]
#[command(
    after_help = "Exit codes: 0 ok, 1 failed, 2 usage, 3 no node, 4 denied, 5 unhealthy, \
                  6 timed out."
)]
pub(super) struct Cli {
    /// Options of all subcommands.
    #[command(flatten)]
    pub(super) global: Global,
    /// The subcommand.
    #[command(subcommand)]
    pub(super) command: Command,
}

/// The subcommands of `opus-node`. Each visible one needs a group in `help.rs`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Run a node in the foreground
    Run(RunArgs),
    /// Create a closed network, and run its first node
    Create(CreateArgs),
    /// Join a network with an invitation code, and run a node
    Join(JoinArgs),
    /// Print an invitation code for this node's network
    Invite(InviteArgs),
    /// List, rename or confirm the machines of a closed network
    Members(MembersArgs),
    /// List the groups of a closed network, or change their machines
    Group(super::group::GroupArgs),
    /// Remove nodes from a closed network
    Expel(ExpelArgs),
    /// Take this node out of its network, and stop it
    Leave,
    /// Save the node's identity, keys, settings and state in one file
    Backup(BackupArgs),
    /// Bring a node back from a backup
    Restore(RestoreArgs),
    /// Show node status
    Status(StatusArgs),
    /// Show or change resource limits
    Limit(LimitArgs),
    /// Reload the configuration, like SIGHUP
    Reload,
    /// List connected peers
    Peers,
    /// Measure the path and the delay to another node
    Ping(PingArgs),
    /// Show the cluster hierarchy and network-wide aggregates
    Dicast(DicastArgs),
    /// Show slot prices, leases and the optimality gap
    Market(MarketArgs),
    /// List the node's overlays and their costs, or show one
    Overlays(OverlaysArgs),
    /// Show link prices, or override them until the node stops
    Prices(PricesArgs),
    /// Show slot usage and charges by application
    Usage(UsageArgs),
    /// Print events as they happen
    Events(EventsArgs),
    /// Show or create identities
    Id(IdArgs),
    /// Show or check the configuration
    Config(ConfigArgs),
    /// Deploy a static site or a wasi:http component, which willing nodes then host
    Deploy(super::deploy::DeployArgs),
    /// Create, read, change, export or restore the replicated store of a service
    State(StateArgs),
    /// Set, delete or list the secrets in a store, which its component gets as variables
    Secret(SecretArgs),
    /// Create, sign, deploy and inspect applications
    App(AppArgs),
    /// List the short names of applications, pin one here, or give it to another owner
    Name(NameArgs),
    /// Open ports of this machine, or its LAN, to other machines; or list the rules
    Allow(super::allow::AllowArgs),
    /// Let all programs reach machines as NAME.opus, add a machine's LAN, or list the names
    Reach(super::reach::ReachArgs),
    /// Reach machines and services through SOCKS5 or HTTP, without root
    Proxy(super::forward::proxy::ProxyArgs),
    /// Offer a local server to the network as a service
    Share(ShareArgs),
    /// Listen on local ports, and forward their clients to a service or a machine
    Forward(ForwardArgs),
    /// List, add or remove the URLs at which this node serves services to browsers
    Gateway(GatewayArgs),
    /// List or stop the shares and forwards that the node keeps
    Shares(SharesArgs),
    /// Send files and folders to machines or groups, and wait until all have them
    Send(super::send::SendArgs),
    /// Receive the files and folders that another machine sends
    Receive(super::receive::ReceiveArgs),
    /// Carry a UDP or TCP stream, such as RTP, MPEG-TS or SRT
    Bridge(BridgeArgs),
    /// Send a file or standard input to an application
    Publish(PublishArgs),
    /// Receive frames from an application
    Subscribe(SubscribeArgs),
    /// Find replicas of a service
    Resolve(ResolveArgs),
    /// Call an opus-ipc method by name
    Call(CallArgs),
    /// Enter the sandbox and run a component (internal)
    #[command(hide = true)]
    Component(ComponentArgs),
    /// Install or remove the system service
    Service(super::service::ServiceArgs),
    /// List the environment variables
    Env,
    /// Diagnose problems
    Doctor(NodeArgs),
    /// Leave all overlays gracefully, then stop
    Drain(DrainArgs),
    /// Print a shell completion script
    Completions {
        /// Target shell
        shell: clap_complete::Shell,
    },
}

impl Command {
    /// Whether its text shows names in place of keys. That of the others contains users' data, or
    /// is about the keys themselves.
    pub(super) const fn shows_names(&self) -> bool {
        if let Self::State(args) = self {
            return args.is_about_hosts();
        }
        !matches!(
            self,
            Self::Run(_)
                | Self::Create(_)
                | Self::Join(_)
                | Self::Invite(_)
                | Self::Id(_)
                | Self::Config(_)
                | Self::Secret(_)
                | Self::Name(_)
                | Self::Call(_)
        )
    }
}

#[cfg(test)]
mod tests;
