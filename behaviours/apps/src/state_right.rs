//! The permits for an application's store.

use opus_core::NodeId;

use crate::{
    access::PermitRole,
    appref::overlay_of,
    permit::{Permit, PermitClaim, PermitError},
};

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
    use crate::owner_of;

    const SECRET: [u8; 32] = [7; 32];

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
