//! The signed specs that a node stores.

use std::collections::BTreeSet;

/// The stored specs. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Specs {}

impl Specs {
    /// Public keys of the owners whose specs were deployed through this node's socket.
    pub fn local_owners(&self) -> BTreeSet<[u8; 32]> {
        BTreeSet::new()
    }
}
