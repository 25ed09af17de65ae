//! Names and limits of the cluster hierarchy, which dicast builds and the market uses.

use crate::packed;

/// Maximum height of the cluster hierarchy. 6: with 16 members in each cluster, six levels hold 16
/// million nodes.
pub const LEVELS_MAX: u8 = 6;

/// A cluster during the term of one agent. Each change of agent increments the epoch, so two agents
/// never share a reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterRef {
    /// Drawn at random when the cluster is created.
    pub id: u64,
    /// Starts at 1.
    pub epoch: u32,
}

packed!(ClusterRef { id, epoch });

impl ClusterRef {
    /// A 16-bit hash that identifies the cluster in messages between its members. That is enough
    /// because a node belongs to few clusters.
    pub fn tag(self) -> u16 {
        let mixed = (self.id ^ u64::from(self.epoch)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        u16::try_from(mixed >> 48).expect("16 bits are left")
    }

    /// The same cluster under its next agent.
    #[must_use]
    pub const fn next(self) -> Self {
        Self {
            id: self.id,
            epoch: self.epoch.saturating_add(1),
        }
    }
}
