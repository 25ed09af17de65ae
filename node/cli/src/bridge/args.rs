//! The options of `bridge`.

use std::path::PathBuf;

use clap::{ArgGroup, Args};

use super::address::Address;
use crate::{audience::AudienceArgs, session::SessionArgs};

/// Options of `bridge`.
#[derive(Args, Clone, Debug)]
#[command(group(ArgGroup::new("direction").required(true).args(["input", "out"])))]
pub(crate) struct BridgeArgs {
    /// Application, as name or name.owner; --in deploys it if necessary
    pub(super) app: String,
    #[arg(help = "Listen at udp://IP:PORT or tcp://IP:PORT, and send what arrives")]
    #[arg(long = "in", value_name = "ADDRESS")]
    pub(super) input: Option<Address>,
    #[arg(help = "Send frames to udp://IP:PORT, or to each client that connects to tcp://IP:PORT")]
    #[arg(long, value_name = "ADDRESS")]
    pub(super) out: Option<Address>,
    /// Also carry replies, as SRT needs, between one --in and one --out
    #[arg(long)]
    pub(super) both: bool,
    /// Deadline of frames in a new application, in milliseconds [default: 150]
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u32).range(1..=600_000))]
    pub(super) within: Option<u32>,
    /// Fraction of frames in time if it is new [default: 0.999; for TCP 1, which loses none]
    #[arg(long, value_name = "R", value_parser = fraction)]
    pub(super) reliability: Option<f64>,
    /// Sign the frames of a new application, and refuse an existing one without signatures
    #[arg(long)]
    pub(super) signed: bool,
    #[command(flatten)]
    pub(super) audience: AudienceArgs,
    /// The owner's key, created if missing [default: opus/owner.key in the configuration directory]
    #[arg(long, value_name = "FILE", conflicts_with = "permit")]
    pub(super) key: Option<PathBuf>,
    /// A permit for this node, from `opus-node app permit`
    #[arg(long, value_name = "PERMIT")]
    pub(super) permit: Option<String>,
    #[command(flatten)]
    pub(super) session: SessionArgs,
}

fn fraction(text: &str) -> Result<f64, &'static str> {
    let value = text.parse().ok().filter(|it| (0.0..=1.0).contains(it));
    value.ok_or("must be from 0 to 1, such as 0.999")
}
