//! Feature `relay`: `node.relay`, the use of a public node's circuit relay.

use serde::{Deserialize, Serialize};

use crate::body::bodies;

/// Result of `node.relay`. A node that does not relay has maxima of 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RelayStatus {
    /// Nodes behind routers that are reachable through this one.
    pub members: u64,
    /// The most that its limits allow.
    pub members_max: u64,
    /// Connections between other nodes that it carries.
    pub circuits: u64,
    /// The most that its limits allow.
    pub circuits_max: u64,
    /// Connected peers that relay too.
    pub other_relays: u64,
}

bodies!(RelayStatus);
