//! Feature `network`: the codes and members of a closed network. Times are seconds since 1970.

use serde::{Deserialize, Serialize};

use crate::body::bodies;

/// `network.update`: applies the given fields in their order, and stores the result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkUpdate {
    /// A charter that the network key has signed.
    #[serde(with = "serde_bytes", skip_serializing_if = "Option::is_none")]
    pub charter: Option<Vec<u8>>,
    /// The permit that makes the node an inviter.
    #[serde(with = "serde_bytes", skip_serializing_if = "Option::is_none")]
    pub permit: Option<Vec<u8>>,
    /// A new code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub invite: Option<NewInvitation>,
    /// The id of a code that ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cancel: Option<String>,
}

/// A code, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewInvitation {
    /// The hash of its ticket.
    #[serde(with = "serde_bytes")]
    pub digest: [u8; 32],
    /// Number of nodes that it admits.
    pub uses: u32,
    /// Its last valid second.
    pub expires: u64,
    /// The operator's note.
    pub label: Option<String>,
    /// Whether it admits guests instead of members.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub guest: bool,
}

/// Result of `network.show`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkView {
    /// This node, and then the nodes that it has admitted.
    pub members: Vec<NetworkMember>,
    /// This node's open codes.
    pub invitations: Vec<InvitationLine>,
    /// The expelled nodes of the network, up to 1,000.
    pub expelled: Vec<String>,
    /// The signer of this node's certificate. An inviter signs its own.
    pub inviter: Option<String>,
    /// The version of the charter.
    pub version: u64,
    /// An expelled node that neither the charter nor a statement lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unlisted: Option<String>,
}

/// A node in a [`NetworkView`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkMember {
    /// Its peer id.
    pub peer: String,
    /// `member` or `expelled`.
    pub state: String,
    /// The label of its code.
    pub label: Option<String>,
    /// The id of its code.
    pub invitation: Option<String>,
    /// The time of its admission.
    pub joined: u64,
}

/// An open code.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvitationLine {
    /// Its public name.
    pub id: String,
    /// The operator's note.
    pub label: Option<String>,
    /// Number of nodes that it still admits.
    pub uses_left: u32,
    /// Its last valid second.
    pub expires: u64,
}

bodies!(NetworkUpdate, NetworkView);
