//! The limits on an overlay's crowd.

use std::collections::BTreeSet;

use opus_core::NodeId;

/// What the node's owner and the application's owner allow in a crowd.
#[derive(Debug, Default)]
pub(crate) struct CrowdTerms {
    pub(super) is_leaf: bool,
    /// The owner's upload limit, bytes per second.
    pub(super) limit: Option<u64>,
    /// Bounded by the spec.
    pub(super) revoked: BTreeSet<NodeId>,
}
