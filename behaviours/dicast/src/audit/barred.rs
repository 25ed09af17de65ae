//! Nodes that may not hold an agent role because they were caught misreporting.

use std::time::Duration;

use opus_core::{BoundedQueue, NodeId, Time, pack::Few};

use crate::wire::BARRED_MAX;

/// Duration of a bar.
const BAR_DURATION: Duration = Duration::from_secs(3_600);

/// Barred nodes, each with the end of its bar. Overflow: the oldest is dropped.
#[derive(Clone, Debug)]
pub(crate) struct BarredNodes(BoundedQueue<(NodeId, Time)>);

impl BarredNodes {
    pub(crate) fn new() -> Self {
        Self(BoundedQueue::new(BARRED_MAX))
    }

    /// Bars `id`. An existing bar is not extended.
    pub(crate) fn insert(&mut self, now: Time, id: NodeId) {
        if !self.contains(id) {
            self.0.push((id, now + BAR_DURATION));
        }
    }

    /// Drops the expired bars.
    pub(crate) fn sweep(&mut self, now: Time) {
        if self.0.iter().any(|(_, until)| *until <= now) {
            self.0.retain(|(_, until)| *until > now);
        }
    }

    pub(crate) fn contains(&self, id: NodeId) -> bool {
        self.0.iter().any(|(barred, _)| *barred == id)
    }

    /// Returns the list for a role transfer.
    pub(crate) fn to_wire(&self) -> Few<NodeId, BARRED_MAX> {
        Few(self.0.iter().map(|(id, _)| *id).collect())
    }
}
