//! Feature `machines`: who is in the network, and what runs there. Times are seconds since 1970.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::Via;
use crate::body::bodies;

/// `network.machines`: one page of the machines of a closed network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct MachinesQuery {
    /// Whether to find out first which machines are online, which can take a few seconds.
    pub call: bool,
    /// The `next` of the previous page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
}

/// Result of `network.machines`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct MachineList {
    /// Admitted and expelled nodes.
    pub machines: Vec<MachineLine>,
    /// Present if more follow.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// Whether the node was restored or replaces a server, and no earlier member has reached it.
    pub in_doubt: bool,
    /// On the first page: the names of all groups, also of those without machines.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
}

/// One machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct MachineLine {
    /// Its peer id.
    pub peer: String,
    /// `member`, `locked_out` if all its inviters are expelled, `left` or `expelled`.
    pub state: String,
    /// The name that an inviter or the network's key has signed.
    pub name: Option<String>,
    /// Whether another machine has the same name, which then selects neither.
    pub name_shared: bool,
    /// Without a name: the host name that the machine states, which nobody has confirmed.
    pub host: Option<String>,
    /// The name under which programs at this node reach it, such as `nas.opus`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reach_name: Option<String>,
    /// Whether it has answered the latest roll call.
    pub online: bool,
    /// Its latest sign of life, unless it is online.
    pub last_seen: Option<u64>,
    /// The path of this node's connection to it, if there is one.
    pub path: Option<Via>,
    /// Its version of Opus, if that is known.
    pub version: Option<String>,
    /// Whether this node has just turned it away, because its version has an older wire.
    pub older: bool,
    /// The same for a newer wire, so that this node needs the upgrade.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub newer: bool,
    /// Whether it may admit nodes.
    pub inviter: bool,
    /// Its inviters that are not expelled. It is a member while one of them is.
    pub inviters: Vec<String>,
    /// The time of its admission.
    pub joined: Option<u64>,
    /// Whether the key's holder has taken it off the list.
    pub forgotten: bool,
    /// Whether the charter expels it.
    pub in_charter: bool,
    /// Whether a statement expels it.
    pub in_roster: bool,
    /// A new name, or forgetting it, needs a later time than this.
    pub changed: u64,
    /// Whether it is a guest.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub guest: bool,
    /// The groups that it is in.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
}

impl MachineLine {
    /// Returns whether it still belongs to the network, and so keeps its name for itself.
    pub fn is_current(&self) -> bool {
        !self.forgotten && !["left", "expelled"].contains(&self.state.as_str())
    }
}

/// `network.amend`: applies the given fields in their order, stores the result and spreads it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NetworkAmend {
    /// Whether the node replaces a server, and so has to learn what its members know.
    pub doubt: bool,
    /// Peer ids for which the node, an inviter, signs new certificates.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub confirm: Vec<String>,
    /// Statements that the network's key has signed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub statements: Vec<ByteBuf>,
    /// Whether the node states that it leaves the network.
    pub leave: bool,
}

/// `node.find`: the node that a name or a shortened id selects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeFind {
    /// A name, or a peer id or its start.
    pub peer: String,
    /// Whether the node will get a right. An id then needs all the letters that Opus prints.
    #[serde(default)]
    pub grants: bool,
}

/// Result of `node.find`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FoundNode {
    /// The whole peer id.
    pub peer: String,
}

/// Result of `node.running`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RunningApps {
    /// By their names.
    pub apps: Vec<RunningApp>,
}

/// Something that runs in the network, as its users see it. A live event is one entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RunningApp {
    /// `name.owner`.
    pub app: String,
    /// `site`, `program`, `event`, `service`, `store`, `stream` or `group`.
    pub kind: String,
    /// Its state, in words.
    pub state: String,
    /// The URLs of this node's gateways, and the addresses of its kept forwards.
    pub urls: Vec<String>,
    /// The URL that one of its replicas states.
    pub replica_url: Option<String>,
}

bodies!(
    MachinesQuery,
    MachineList,
    NetworkAmend,
    NodeFind,
    FoundNode,
    RunningApps
);

impl NetworkAmend {
    /// Adds an encoded statement.
    pub fn push(&mut self, statement: Vec<u8>) {
        self.statements.push(statement.into());
    }
}
