//! Fault injection for the audit tests.

use crate::aggregate::{Record, Summary};

/// The way in which a level-1 agent misreports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Misreport {
    #[default]
    Nothing,
    /// It inflates the load reported to its parent.
    Parent,
    /// It inflates all values in its snapshots.
    Members,
    /// It inflates the values of a bitmap of slots in its snapshots.
    MemberEntries(u64),
    /// It inflates all values except the receiver's own.
    Others,
}

impl Misreport {
    pub(crate) fn of_cluster(self, mut record: Record) -> Record {
        if let (Self::Parent, Summary::Sum(sum)) = (self, &mut record.summary) {
            *sum += 50.0 * record.count as f64;
        }
        record
    }

    pub(crate) fn of_member(self, slot: u8, x: f64) -> f64 {
        let inflates = self == Self::Members
            || matches!(self, Self::MemberEntries(slots) if slots >> slot & 1 == 1);
        if inflates { x + 30.0 } else { x }
    }
}
