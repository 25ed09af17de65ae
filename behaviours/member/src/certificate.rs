//! Certificates: an inviter's permit, with its signature of the node that it admits.

use opus_apps::{Permit, Proof};
use opus_core::NodeId;
use serde::{Deserialize, Serialize};

/// The signature covers the mark of a guest, so that no guest can remove it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Certificate {
    Member(Proof),
    Guest { guest: Proof },
}

impl Certificate {
    /// `secret`: the ed25519 seed of the permit's node.
    pub(crate) fn sign(permit: Permit, node: NodeId, is_guest: bool, secret: &[u8; 32]) -> Self {
        let proof = Proof::sign(permit, &signed_bytes(node, is_guest), secret);
        if is_guest {
            Self::Guest { guest: proof }
        } else {
            Self::Member(proof)
        }
    }

    pub(crate) const fn is_guest(&self) -> bool {
        matches!(self, Self::Guest { .. })
    }

    /// Returns the inviter's permit, which is unverified.
    pub(crate) const fn permit(&self) -> &Permit {
        self.proof().permit()
    }

    /// Returns the inviter that it names.
    pub(crate) const fn inviter(&self) -> NodeId {
        self.permit().claim().node
    }

    /// Returns whether that inviter has signed it for `node`.
    pub(crate) fn covers(&self, node: NodeId) -> bool {
        self.proof().covers(&signed_bytes(node, self.is_guest()))
    }

    const fn proof(&self) -> &Proof {
        let (Self::Member(proof) | Self::Guest { guest: proof }) = self;
        proof
    }
}

fn signed_bytes(node: NodeId, is_guest: bool) -> Vec<u8> {
    let mark: &[u8] = if is_guest { b"guest" } else { b"" };
    [&node.0, mark].concat()
}
