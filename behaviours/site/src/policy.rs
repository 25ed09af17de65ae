//! The owner's policy and limits on work for other nodes.

use std::collections::BTreeSet;

use opus_core::NodeId;

/// Upload limit below which an uplink is *narrow*: 1 Mbit/s. The connections of a cluster's
/// members would fill it.
pub const NARROW_BYTES_PER_S: u64 = 125_000;

/// The applications that a node works for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Carry {
    /// Forwards for no other node.
    Nothing,
    /// As [`Carry::Attached`], for the applications of [`Lending::owners`] only.
    Own,
    /// Forwards for applications that have a local program.
    Attached,
    /// Forwards for any application.
    #[default]
    All,
}

impl Carry {
    /// The names in the configuration, from the most generous policy to the least.
    pub const NAMES: [&'static str; 4] = ["all", "attached", "own", "nothing"];

    /// Parses a name from the configuration.
    pub fn parse(name: &str) -> Option<Self> {
        let all = [Self::All, Self::Attached, Self::Own, Self::Nothing];
        all.into_iter().find(|carry| carry.name() == name)
    }

    /// Returns the name used in the configuration.
    pub const fn name(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::Attached => "attached",
            Self::Own => "own",
            Self::Nothing => "nothing",
        }
    }
}

/// Restriction on work for other nodes when the monthly volume or the memory is nearly exhausted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Restraint {
    /// No restriction.
    #[default]
    None,
    /// Current work continues; new work for others is refused.
    NoNewWork,
    /// Children are handed over, and all other work for others ends.
    Shed,
}

/// The owner's policy and the node's spare capacity. The driver reports it about once a second.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lending {
    /// The applications that the node works for.
    pub carry: Carry,
    /// Public keys of the owners that [`Carry::Own`] covers.
    pub owners: BTreeSet<[u8; 32]>,
    /// Upload limit in bytes per second, headers included; `None`: no limit.
    pub up_limit: Option<u64>,
    /// Whether `up_limit` is only the default of the node's profile. The owner chose no limit then,
    /// and the node applies it only to streams that flow.
    pub up_is_default: bool,
    /// Whether components of other owners run here. Otherwise a default limit exempts local
    /// sources.
    pub hosts_others: bool,
    /// Connected peers whose traffic counts against neither `up_limit` nor the line: on loopback,
    /// or in the local network unless the owner has set a limit.
    pub exempt: BTreeSet<NodeId>,
    /// Recent upload that counts against the limit, bytes per second.
    pub up_used: u64,
    /// Restriction due to the monthly volume and the memory limit.
    pub restraint: Restraint,
}

/// The reason why a node takes part in an overlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Participation {
    /// A program of the node's owner is attached.
    Attached,
    /// The node relays for a plan of another node, or is a helper.
    Plan,
    /// A component that runs in a slot of the market is attached.
    Slots,
}

/// A line's rate, without small changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LineRate {
    /// Bytes per second.
    pub(crate) bytes_per_s: u64,
    /// Whether the line was full at this rate. Otherwise it has carried it, or is presumed to.
    pub(crate) is_measured: bool,
}
