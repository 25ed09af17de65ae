//! The table `[state]` of an application with a replicated store.

use std::time::Duration;

use opus_core::NodeId;
use serde::{Deserialize, Serialize};

use crate::{error::SpecError, peer::PeerName};

/// Maximum hosts of a store. Each further pair makes every write slower.
pub const STATE_HOSTS_MAX: usize = 7;
/// Maximum of [`StateTable::former`]: the hosts of three moves that were all interrupted.
pub const STATE_FORMER_MAX: usize = 3 * STATE_HOSTS_MAX;
/// Default and maximum of [`StateTable::bytes_max`].
pub const STATE_BYTES_DEFAULT: u64 = 64 << 20;
pub const STATE_BYTES_MAX: u64 = 1 << 30;
/// Maximum of [`StateTable::generation`]. Each takes 2^40 revisions, so all stay below 2^53.
pub const STATE_GENERATION_MAX: u64 = 1 << 13;

/// The owner's choices for a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateTable {
    /// Starts at 1, and rises with each restore.
    pub generation: u64,
    /// The Raft group. It is drawn for each generation, so that simultaneous commands cannot found
    /// one group twice. Below 2^53.
    pub group: u64,
    /// The nodes that vote.
    pub hosts: Vec<PeerName>,
    /// The nodes that may vote until a move is complete: the founder and earlier hosts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<PeerName>,
    /// The node of the owner's last command. Its programs need no permit.
    pub node: PeerName,
    /// Maximum age of a read. `None`: any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staleness_ms: Option<u64>,
    /// The quota.
    pub bytes_max: u64,
}

impl StateTable {
    /// Returns the maximum age of a read.
    pub fn staleness(&self) -> Duration {
        self.staleness_ms
            .map_or(Duration::MAX, Duration::from_millis)
    }

    /// Returns whether `node` votes once all moves are complete.
    pub fn has_host(&self, node: NodeId) -> bool {
        self.hosts.contains(&PeerName(node))
    }

    /// Returns the hosts, and then the former ones.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        let former = self.former.iter().filter(|node| !self.hosts.contains(node));
        self.hosts.iter().chain(former).map(|node| node.0)
    }

    /// Returns whether `node` may have a copy.
    pub fn has_member(&self, node: NodeId) -> bool {
        self.members().any(|member| member == node)
    }

    /// Validates every field. Errors: [`SpecError`], which names the field.
    pub fn check(&self) -> Result<(), SpecError> {
        let is_repeated = |index| self.hosts[..index].contains(&self.hosts[index]);

        let (field, problem) = if !(1..=STATE_HOSTS_MAX).contains(&self.hosts.len()) {
            ("hosts", format!("must name 1 to {STATE_HOSTS_MAX} nodes"))
        } else if (0..self.hosts.len()).any(is_repeated) {
            ("hosts", "names a node twice".to_owned())
        } else if self.former.len() > STATE_FORMER_MAX {
            let problem = "is full; complete the last move first";
            ("former", problem.to_owned())
        } else if !(1..=STATE_GENERATION_MAX).contains(&self.generation) {
            let problem = format!("must be from 1 to {STATE_GENERATION_MAX}");
            ("generation", problem)
        } else if !(1..=STATE_BYTES_MAX).contains(&self.bytes_max) {
            ("bytes_max", "must be from 1 byte to 1 GiB".to_owned())
        } else {
            return Ok(());
        };

        Err(SpecError::field(format!("state.{field}"), problem))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AppKind, Spec};

    fn table() -> StateTable {
        let node = |index| PeerName(NodeId::from_index(index));
        StateTable {
            generation: 1,
            group: 9,
            hosts: vec![node(1), node(2)],
            former: vec![node(2), node(3)],
            node: node(3),
            staleness_ms: None,
            bytes_max: STATE_BYTES_DEFAULT,
        }
    }

    #[test]
    fn table_survives_encoding_and_bad_values_are_refused() {
        let mut spec = Spec::new("api", AppKind::Service, 1).unwrap();
        spec.state = Some(Box::new(table()));
        assert_eq!(Spec::from_cbor(&spec.to_cbor().unwrap()).unwrap(), spec);
        assert_eq!(table().members().count(), 3);

        let changes: [fn(&mut StateTable); 4] = [
            |state| state.hosts.clear(),
            |state| state.hosts.push(state.hosts[0]),
            |state| state.generation = 0,
            |state| state.bytes_max = STATE_BYTES_MAX + 1,
        ];
        for change in changes {
            change(spec.state.insert(Box::new(table())));
            assert!(spec.check().is_err(), "{:?}", spec.state);
        }
    }
}
