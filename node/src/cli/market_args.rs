//! The arguments of `market` and `app grant`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::args::finite;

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

/// Options of `market`.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct MarketArgs {
    /// Without a subcommand, shows the market.
    #[command(subcommand)]
    pub(super) command: Option<MarketCommand>,
}

/// The subcommands of `market`.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum MarketCommand {
    /// Print a line whenever the price or the free slots of the cell change
    Watch {
        /// Exit after N changes
        #[arg(long, value_name = "N")]
        count: Option<u64>,
    },
    /// Register an application's demand at this node, until interrupted
    Want {
        /// Application, as name or name.owner
        app: String,
        /// Demand, in slots; one slot's worth is the load that a program can serve in it
        #[arg(value_parser = finite)]
        slots: f64,
    },
}
