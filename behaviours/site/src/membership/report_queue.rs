//! The rows that a member has yet to send to its parent, and the last row of each child.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{BoundedMap, NodeId, Time};

use crate::wire::MemberRow;

/// Maximum number of queued rows. Overflow: the row is dropped, and its member reports again.
const PENDING_MAX: usize = 4_096;
/// Maximum number of tracked children, including lost ones. Overflow: the child is not tracked, and
/// expires at the root if it falls silent.
const CHILDREN_MAX: usize = 256;
/// Quick repetitions of the report after an attachment. The first report may arrive before the
/// parent has accepted this node as a child.
const EARLY_REPORTS: u8 = 3;
/// Interval between those repetitions.
const EARLY_INTERVAL: Duration = Duration::from_millis(300);

/// A member's reporting state in one overlay.
#[derive(Debug)]
pub(super) struct ReportQueue {
    /// Number of the current attachment to the tree.
    generation: u64,
    early_reports_left: u8,
    /// Rows for the next report to the parent.
    pending: BoundedMap<NodeId, MemberRow>,
    children: BoundedMap<NodeId, ChildReport>,
}

#[derive(Clone, Copy, Debug)]
struct ChildReport {
    row: MemberRow,
    /// When the edge to the child was lost.
    lost: Option<Time>,
    /// Whether it has switched to another parent since this row.
    moved: bool,
}

impl Default for ReportQueue {
    fn default() -> Self {
        Self {
            generation: 0,
            early_reports_left: 0,
            pending: BoundedMap::new(PENDING_MAX),
            children: BoundedMap::new(CHILDREN_MAX),
        }
    }
}

impl ReportQueue {
    pub(super) const fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn set_generation(&mut self, generation: u64) {
        self.generation = generation;
    }

    /// Starts a new attachment to the tree, with its early reports.
    pub(super) fn restart(&mut self, generation: u64) {
        self.generation = generation;
        self.early_reports_left = EARLY_REPORTS;
    }

    /// Returns the delay until the next own report, which is `regular` after the early ones.
    pub(super) fn next_delay(&mut self, regular: Duration) -> Duration {
        if self.early_reports_left == 0 {
            return regular;
        }
        self.early_reports_left -= 1;
        EARLY_INTERVAL
    }

    /// Queues this node's own row.
    pub(super) fn push_own(&mut self, row: MemberRow) {
        self.pending.insert(row.member, row).ok();
    }

    /// Queues a descendant's row, unless a newer generation of that member is queued.
    pub(super) fn push(&mut self, row: MemberRow) {
        let queued = self.pending.get(&row.member);
        if queued.is_none_or(|queued| row.generation >= queued.generation) {
            self.pending.insert(row.member, row).ok();
        }
    }

    pub(super) fn pending(&self) -> impl Iterator<Item = MemberRow> {
        self.pending.values().copied()
    }

    pub(super) fn take_pending(&mut self) -> Vec<MemberRow> {
        let rows = self.pending().collect();
        self.pending = BoundedMap::new(PENDING_MAX);
        rows
    }

    /// Drops all rows, but keeps the generation.
    pub(super) fn clear(&mut self) {
        self.pending = BoundedMap::new(PENDING_MAX);
        self.children = BoundedMap::new(CHILDREN_MAX);
    }

    pub(super) fn knows_child(&self, child: NodeId) -> bool {
        self.children.contains_key(&child)
    }

    pub(super) fn misses_child(&self, child: NodeId) -> bool {
        self.children
            .get(&child)
            .is_some_and(|it| it.lost.is_some() && !it.moved)
    }

    pub(super) fn mark_moved(&mut self, child: NodeId) {
        if let Some(report) = self.children.get_mut(&child) {
            report.moved = true;
        }
    }

    /// Stores a child's own row, unless a newer generation is stored.
    pub(super) fn record_child(&mut self, row: MemberRow) {
        let known = self.children.get(&row.member);
        if known.is_none_or(|known| row.generation >= known.row.generation) {
            let lost = known.and_then(|known| known.lost);
            self.children
                .insert(
                    row.member,
                    ChildReport {
                        row,
                        lost,
                        moved: false,
                    },
                )
                .ok();
        }
    }

    /// Stops tracking a child, and returns its last row.
    pub(super) fn remove_child(&mut self, child: NodeId) -> Option<MemberRow> {
        self.children.remove(&child).map(|report| report.row)
    }

    /// Marks the tracked children that are not among `children` as lost, and the rest as present.
    pub(super) fn set_children(&mut self, now: Time, children: &[NodeId]) {
        let children: BTreeSet<NodeId> = children.iter().copied().collect();
        for (child, report) in &mut self.children {
            if children.contains(child) {
                report.lost = None;
            } else if report.lost.is_none() {
                report.lost = Some(now);
            }
        }
    }

    /// Removes the children that were lost at or before `before`, and returns their last rows.
    pub(super) fn take_lost(&mut self, before: Time) -> Vec<MemberRow> {
        let mut gone = Vec::new();
        self.children.retain(|_, report| {
            let expired = report.lost.is_some_and(|lost| lost <= before);
            if expired {
                gone.push(report.row);
            }
            !expired
        });
        gone
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{MemberState, Role};

    fn row(child: u32, generation: u64) -> MemberRow {
        MemberRow::new(
            NodeId::from_index(child),
            Role::Sink,
            MemberState::Joined,
            generation,
        )
    }

    #[test]
    fn child_returning_within_hold_time_is_not_lost() {
        let mut queue = ReportQueue::default();
        queue.record_child(row(1, 1));
        queue.set_children(Time::from_secs(1), &[]);
        queue.set_children(Time::from_secs(2), &[NodeId::from_index(1)]);
        assert_eq!(queue.take_lost(Time::from_secs(60)), []);
    }

    #[test]
    fn lost_child_is_returned_once_with_newest_generation() {
        let mut queue = ReportQueue::default();
        queue.record_child(row(1, 4));
        queue.record_child(row(1, 3));
        queue.set_children(Time::from_secs(1), &[]);
        assert_eq!(queue.take_lost(Time(0)), []);
        assert_eq!(queue.take_lost(Time::from_secs(1)), [row(1, 4)]);
        assert_eq!(queue.take_lost(Time::from_secs(9)), []);
    }
}
