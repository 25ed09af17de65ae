//! Commands from the local node to dicast, and events from dicast to the node.

use opus_core::{ClusterRef, Contact, Hint, NodeId};
use opus_model::Position;

use crate::{
    aggregate::{KeyError, KeyId, KeySpec, Sample},
    label::Label,
};

/// A name under which the directory stores contacts. The node provides the directory, whose records
/// other nodes store. Any peer can write them, so results are only hints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DirectoryName {
    /// The root cluster.
    Root,
    /// A level-1 cluster with members of this label.
    Label(Label),
}

/// A request from the local node. A refused command yields [`Event::Refused`].
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Joins a tree through the seeds, or founds one without seeds.
    Start {
        /// Echoed in a refusal.
        id: u64,
        /// Nodes that may be in the tree.
        seeds: Vec<Contact>,
    },
    /// Supplies further nodes that may be in the tree, from the directory or from connections.
    Found {
        /// Echoed in a refusal.
        id: u64,
        /// The directory name, or `None` for contacts from another source.
        name: Option<DirectoryName>,
        /// Unverified contacts. Only the first eight are used, and a contact with an oversized
        /// address hint is ignored.
        contacts: Vec<Contact>,
    },
    /// Reports the result for one target of [`Event::Measure`].
    Measured {
        /// Id of the event.
        id: u64,
        /// The target.
        peer: NodeId,
        /// Round-trip time in microseconds, or `None` if the target is unreachable.
        rtt_us: Option<u32>,
    },
    /// Sets this node's value of a key.
    Set {
        /// Echoed in a refusal.
        id: u64,
        /// The key, whose spec need not be known yet.
        key: KeyId,
        /// The value, which is clamped to the key's range.
        sample: Sample,
    },
    /// Withdraws this node's value of a key.
    Unset {
        /// Echoed in a refusal.
        id: u64,
        /// The key.
        key: KeyId,
    },
    /// Defines a key for the whole tree. Only the node that defined it first may change it.
    Spec {
        /// Echoed in a refusal.
        id: u64,
        /// The key.
        key: KeyId,
        /// Its specification.
        spec: KeySpec,
    },
    /// Sets this node's site label, which co-locates the site's nodes. Must precede
    /// [`Command::Start`].
    Label {
        /// Echoed in a refusal.
        id: u64,
        /// The label, or `None` for a node without a site.
        label: Option<Label>,
    },
    /// Updates this node's network coordinate.
    Coordinate(Position),
    /// Updates the addresses at which peers can dial this node.
    Hint(Hint),
    /// Sets whether arbitrary peers can dial this node.
    Reachable(bool),
    /// Leaves the tree.
    Leave,
}

/// A notification to the local node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A command could not be carried out.
    Refused {
        /// Id of the command.
        id: u64,
        /// The cause.
        reason: Refusal,
    },
    /// This node joined the given level-1 cluster.
    Joined(ClusterRef),
    /// This node left the tree.
    Left,
    /// Requests delay measurements, to be reported with [`Command::Measured`].
    Measure {
        /// Echoed in each result.
        id: u64,
        /// At most eight.
        targets: Vec<Contact>,
    },
    /// Addresses of a peer that is about to be dialled.
    Address(Contact),
    /// Requests contacts that may lead to the tree, preferably connected peers.
    WantSeeds,
    /// A connected peer did not reply in time. A dead connection blocks new dials, so the node
    /// should check it and close it if it stays silent. Emitted at most every 5 s per peer.
    Unresponsive(NodeId),
    /// Requests a directory lookup. The node replies with [`Command::Found`] if it gets a result.
    Want(DirectoryName),
    /// Requests a directory write. The machine repeats it, so a record need only outlive one
    /// publication interval.
    Publish {
        /// The directory name.
        name: DirectoryName,
        /// One to four nodes that accept join requests for the cluster.
        contacts: Vec<Contact>,
    },
    /// A node joined this node's cluster.
    MemberUp(Contact),
    /// A node left this node's cluster.
    MemberDown(NodeId),
    /// This node's level-1 cluster has a new agent.
    AgentChanged(Contact),
    /// Enough members accused this level-1 agent of misreporting, and this node reassigned or took
    /// its role.
    AgentRemoved(NodeId),
    /// The root cluster or its agent changed.
    RootChanged(ClusterRef),
}

/// Why a command was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The machine is already running.
    Started,
    /// The machine has not started.
    NotStarted,
    /// No measurement with this id is in progress.
    UnknownMeasurement,
    /// The spec is invalid.
    Spec(KeyError),
    /// Key 0 is the built-in member count.
    BuiltIn,
    /// Another node defined the key first.
    Owned(NodeId),
    /// The key table is full.
    KeysFull,
    /// The value is NaN or does not match the key's function.
    Sample,
    /// This node has no value of the key.
    NoValue,
}
