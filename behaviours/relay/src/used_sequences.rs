//! Sequence numbers that local sources have used since the node started, and before.
//!
//! Sequence numbers must never repeat (`docs/reference/ipc.md`), even after an overlay is closed
//! and reopened. A member that missed the close would otherwise drop the new frames as duplicates.

use std::collections::BTreeMap;

use opus_core::{NodeId, OverlayId};

use crate::{flow::FlowId, predecessor::Statement};

/// Maximum flows remembered: four for each application that a node can know. Overflow: the lowest
/// id is forgotten.
const FLOWS_MAX: usize = 4_096;

/// The end positions of the flows of local sources.
#[derive(Debug, Default)]
pub(crate) struct UsedSequences {
    /// Next unused sequence number for each closed flow.
    next: BTreeMap<FlowId, u64>,
    /// The end of each program's flow 0 before the node started.
    statements: BTreeMap<(OverlayId, NodeId), Statement>,
}

impl UsedSequences {
    /// Records that all sequence numbers below `next` are used.
    pub(crate) fn note(&mut self, flow: FlowId, next: u64) {
        let known = self.next.entry(flow).or_default();
        *known = next.max(*known);
        if self.next.len() > FLOWS_MAX {
            self.next.pop_first();
        }
    }

    pub(crate) fn set_statement(&mut self, overlay: OverlayId, source: NodeId, it: Statement) {
        self.statements.insert((overlay, source), it);
        if self.statements.len() > FLOWS_MAX {
            self.statements.pop_first();
        }
    }

    pub(crate) fn statement(&self, overlay: OverlayId, source: NodeId) -> Option<Statement> {
        self.statements.get(&(overlay, source)).copied()
    }

    /// The first unused sequence number at or after `seq_first`.
    pub(crate) fn first(&self, flow: FlowId, seq_first: u64) -> u64 {
        self.next.get(&flow).copied().unwrap_or(0).max(seq_first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(overlay: u64) -> FlowId {
        FlowId {
            overlay: OverlayId(overlay),
            source: NodeId::from_index(0),
            flow: 0,
        }
    }

    #[test]
    fn sequences_never_repeat_and_memory_is_bounded() {
        let mut used = UsedSequences::default();
        used.note(flow(5), 40);
        used.note(flow(5), 30);
        assert_eq!(used.first(flow(5), 1), 40);
        assert_eq!(used.first(flow(5), 50), 50);
        assert_eq!(used.first(flow(6), 1), 1);
        for overlay in 10..5_000 {
            used.note(flow(overlay), 2);
        }
        assert_eq!(used.next.len(), FLOWS_MAX);
    }
}
