//! What the roster of a closed network means for applications: guests, groups and names.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{NodeId, OverlayId};

use crate::{label::RESERVED_NAMES, peer::PeerName};

/// A summary of the roster, whose limits bound it. The default is that of an open network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RosterView {
    pub is_closed: bool,
    pub guests: BTreeSet<NodeId>,
    pub expelled: BTreeSet<NodeId>,
    /// The machines of each group. A group stays after its last machine.
    pub groups: BTreeMap<String, BTreeSet<NodeId>>,
    /// The names of machines, for messages. Each selects its machine.
    pub machine_names: BTreeMap<NodeId, String>,
    /// The short names that a machine bears or that a claim binds.
    pub names: BTreeMap<String, NameRecord>,
    /// The owners' keys that only expelled machines have claimed names for.
    pub expelled_owners: BTreeSet<[u8; 32]>,
    /// The applications that the network's key has retired.
    pub retired: BTreeSet<OverlayId>,
}

/// The meaning of one short name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NameRecord {
    /// The machine with this name. Only that machine can claim it.
    pub bearer: Option<NodeId>,
    /// The key of the application that the name means.
    pub owner: Option<[u8; 32]>,
    /// The machine whose claim is in force. `None` with an owner: the network's key has chosen it.
    pub claimant: Option<NodeId>,
    /// A statement of the network's key about the name needs a later time, in Unix seconds.
    pub changed_s: u64,
}

/// Why a machine cannot claim a name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameTaken {
    #[error("is reserved")]
    Reserved,
    #[error("is the name of a group")]
    Group,
    #[error("is the name of another machine, and only that one can use it")]
    Machine,
    #[error("belongs to another owner's key, which is at {0}")]
    Claimed(String),
    #[error("belongs to another owner's key")]
    OtherOwner,
}

impl RosterView {
    pub fn is_in_group(&self, node: NodeId, group: &str) -> bool {
        let machines = self.groups.get(group);
        machines.is_some_and(|machines| machines.contains(&node))
    }

    /// An empty group keeps its name, because audiences may still have it.
    pub fn has_group(&self, name: &str) -> bool {
        self.groups.contains_key(name)
    }

    /// Returns the name of `node`, or else its peer id.
    pub fn name_of(&self, node: NodeId) -> String {
        let name = self.machine_names.get(&node).cloned();
        name.unwrap_or_else(|| PeerName(node).to_string())
    }

    /// Returns the word for `node` in a command: its name if a shell leaves that alone.
    pub fn word_for(&self, node: NodeId) -> String {
        let is_plain = |name: &&String| {
            name.chars()
                .all(|c| c.is_alphanumeric() || "._-".contains(c))
                && !name.starts_with('-')
                && !RESERVED_NAMES.contains(&name.to_lowercase().as_str())
        };
        let name = self.machine_names.get(&node).filter(is_plain).cloned();
        name.unwrap_or_else(|| PeerName(node).to_string())
    }

    /// Returns the nodes that an audience may include in only one of the two views.
    pub fn moved_nodes(&self, other: &Self) -> BTreeSet<NodeId> {
        let mut moved = &(&self.guests ^ &other.guests) | &(&self.expelled ^ &other.expelled);
        for (one, other) in [(self, other), (other, self)] {
            for (group, machines) in &one.groups {
                let left = machines
                    .iter()
                    .filter(|&&node| !other.is_in_group(node, group));
                moved.extend(left);
            }
        }
        moved
    }

    /// Returns the owner to whom a claim binds `name`.
    pub fn owner_of(&self, name: &str) -> Option<[u8; 32]> {
        self.names.get(name)?.owner
    }

    /// Checks that `name` means the application of `owner`, or that `node` may claim it for that.
    /// `has_namesake`: another owner has an application of this name, with or without a claim.
    pub fn check_claim(
        &self,
        name: &str,
        owner: &[u8; 32],
        node: NodeId,
        has_namesake: bool,
    ) -> Result<(), NameTaken> {
        let record = self.names.get(name).copied().unwrap_or_default();
        match (record.owner, record.claimant, record.bearer) {
            (Some(known), ..) if known == *owner => Ok(()),
            (Some(_), Some(claimant), _) => Err(NameTaken::Claimed(self.name_of(claimant))),
            (Some(_), None, _) => Err(NameTaken::OtherOwner),
            (None, ..) if RESERVED_NAMES.contains(&name) => Err(NameTaken::Reserved),
            (None, _, Some(bearer)) if bearer == node => Ok(()),
            (None, _, Some(_)) => Err(NameTaken::Machine),
            // The network's key has freed a name that has a record, whatever still bears it.
            (None, _, None) if record.changed_s > 0 => Ok(()),
            (None, _, None) if self.has_group(name) => Err(NameTaken::Group),
            (None, _, None) if has_namesake => Err(NameTaken::OtherOwner),
            (None, _, None) => Ok(()),
        }
    }
}
