//! The table `[state]` of an application with a replicated store, and the permits for that store.

use std::time::Duration;

use opus_core::NodeId;
use serde::{Deserialize, Serialize};

use crate::{
    access::PermitRole,
    appref::overlay_of,
    error::SpecError,
    peer::PeerName,
    permit::{Permit, PermitClaim, PermitError},
};

/// Maximum hosts of a store. Each further pair makes every write slower.
pub const STATE_HOSTS_MAX: usize = 7;
/// Maximum of [`State::former`]: the hosts of three moves that were all interrupted.
pub const STATE_FORMER_MAX: usize = 3 * STATE_HOSTS_MAX;
/// Default and maximum of [`State::bytes_max`].
pub const STATE_BYTES_DEFAULT: u64 = 64 << 20;
pub const STATE_BYTES_MAX: u64 = 1 << 30;
/// Maximum of [`State::generation`]. Each takes 2^40 revisions, which JavaScript's numbers hold.
pub const STATE_GENERATION_MAX: u64 = 1 << 13;

/// The owner's choices for a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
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

/// What a permit allows at a store. Each right includes the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StateRight {
    /// Reading keys.
    Read,
    /// Changing keys.
    Write,
    /// Secrets, exports and founding. The owner's commands sign this for their own node.
    Own,
}

impl State {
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

impl StateRight {
    /// Returns the name used on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Own => "own",
        }
    }

    /// Returns the role that stands for this right in a permit's claim.
    pub const fn role(self) -> PermitRole {
        match self {
            Self::Read => PermitRole::Receive,
            Self::Write => PermitRole::Send,
            Self::Own => PermitRole::Serve,
        }
    }

    /// Returns the right of a claim for a store.
    pub const fn of(claim: &PermitClaim) -> Self {
        match claim.role {
            PermitRole::Receive => Self::Read,
            PermitRole::Send => Self::Write,
            PermitRole::Serve => Self::Own,
        }
    }
}

/// Returns the name for which the permits of an application's store are signed.
///
/// No application can have it, so a permit to connect does not open the store, nor the reverse.
pub fn store_name(app_name: &str) -> String {
    format!("{app_name}/state")
}

/// Returns the right that `permit` gives `node` at the store of the application `name`.
///
/// Needs no spec, and so leaves revocation and expiry to [`PermitClaim::check_current`].
///
/// Errors: [`PermitError`], the first mismatch.
pub fn state_right(
    permit: &Permit,
    name: &str,
    owner: &[u8; 32],
    network: &str,
    node: NodeId,
) -> Result<StateRight, PermitError> {
    let store = store_name(name);

    if permit.overlay() == overlay_of(name, owner) {
        Err(PermitError::OtherRole(permit.claim().role))
    } else if permit.overlay() != overlay_of(&store, owner) {
        Err(PermitError::OtherApp)
    } else if permit.claim().node != node {
        Err(PermitError::OtherNode)
    } else if permit.is_signed_by(owner, &store, network) {
        Ok(StateRight::of(permit.claim()))
    } else {
        Err(PermitError::Signature)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AppKind, Spec, owner_of};

    const SECRET: [u8; 32] = [7; 32];

    fn table() -> State {
        let node = |index| PeerName(NodeId::from_index(index));
        State {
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

        let changes: [fn(&mut State); 4] = [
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

    #[test]
    fn only_a_permit_for_the_store_and_the_node_gives_a_right() {
        let node = NodeId::from_index(1);
        let claim = PermitClaim {
            node,
            role: StateRight::Write.role(),
            serial: 1,
            until_s: None,
        };
        let right = |signed_name: &str, network, node| {
            let permit = Permit::sign(claim, signed_name, network, &SECRET);
            state_right(&permit, "api", &owner_of(&SECRET), "main", node)
        };
        let store = store_name("api");

        assert_eq!(right(&store, "main", node), Ok(StateRight::Write));
        assert!(right("api", "main", node).is_err());
        assert!(right(&store_name("other"), "main", node).is_err());
        assert!(right(&store, "other", node).is_err());
        assert!(right(&store, "main", NodeId::from_index(2)).is_err());
    }
}
