//! What a member remembers for the limit on the neighbours of senders.

use opus_core::{NodeId, Time};

use crate::SenderLimit;

/// A member's state in an overlay that limits its senders.
#[derive(Debug)]
pub(super) struct SenderState {
    pub(super) limit: SenderLimit,
    /// The node's [`crate::Capacity::cap`] and [`crate::Capacity::keep`], before the limit.
    pub(super) cap: u8,
    pub(super) keep: u8,
    pub(super) is_root: bool,
    pub(super) detached_since: Option<Time>,
    /// The child that is being replaced, and the end of the wait for its successor.
    pub(super) replaced: Option<(NodeId, Time)>,
    pub(super) next_trial: Time,
}
