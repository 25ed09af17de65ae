//! Feature `reach`: the rules of `allow`, the LANs of other machines, and the names of hosts.

use serde::{Deserialize, Serialize};

use crate::body::bodies;

/// `reach.allow`: adds or removes rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReachAllow {
    /// An audience, with peer ids for machines.
    pub who: String,
    /// A block or one address in this machine's LAN. `None`: this machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lan: Option<String>,
    /// Such as `22 6000-6010 53/udp` or `all`. Only a removal may omit them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<String>,
    /// Whether to remove.
    #[serde(default)]
    pub remove: bool,
}

/// `reach.route`: adds or removes the LAN of another machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReachRoute {
    /// A block or one address. A removal also takes the addresses that it has here.
    pub lan: String,
    /// The peer id of the machine that leads there. Only a removal may omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// The addresses that it gets here, if they differ.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local: Option<String>,
    /// Whether to remove.
    #[serde(default)]
    pub remove: bool,
}

/// The result of `reach.show`, `reach.allow` and `reach.route`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReachView {
    /// Whether the node has the device of `reach on`.
    pub on: bool,
    /// The block of all machines and services.
    pub block: String,
    /// This machine's address in it.
    pub address: String,
    /// This machine's name, with its zone.
    pub name: String,
    /// Who may reach this machine and its LAN.
    pub rules: Vec<RuleLine>,
    /// The LANs that this machine reaches.
    pub lans: Vec<LanLine>,
}

/// A rule of `allow`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleLine {
    /// A peer id, a group, `members` or `anyone`.
    pub who: String,
    /// `None`: this machine.
    pub lan: Option<String>,
    /// As in [`ReachAllow::ports`].
    pub ports: String,
}

/// The LAN of another machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LanLine {
    /// Its block there.
    pub lan: String,
    /// The peer id of that machine.
    pub via: String,
    /// Its block here.
    pub local: String,
}

/// `reach.names`: lists the hosts in pages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReachNames {
    /// The number of hosts to omit. An empty page is the end.
    pub skip: u32,
    /// A revision that the caller has, and for which the page is empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unless: Option<u64>,
}

/// The result of `reach.names`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPage {
    /// Changes with the list, and starts again with the node.
    pub revision: u64,
    /// Some of the hosts.
    pub hosts: Vec<HostLine>,
}

/// A machine or a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostLine {
    /// Its IPv4 address.
    pub address: String,
    /// Without their zone, the best one first.
    pub names: Vec<String>,
}

/// `reach.find`: tells whether a tunnel to these ports of a name leads to a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReachFind {
    /// A host, or a name without a zone.
    pub name: String,
    /// As in [`ReachAllow::ports`]. `None`: the first port of a service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<String>,
}

/// The result of `reach.find`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundHost {
    /// A form whose meaning cannot change: a host, or the full name of a service that has the
    /// ports. `None`: the name is for applications to resolve.
    pub host: Option<String>,
}

bodies!(
    ReachAllow, ReachRoute, ReachView, ReachNames, HostPage, ReachFind, FoundHost
);
