//! The result of applying a report.

use crate::aggregate::key::KeyId;

/// How a report was handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportResult {
    /// The report refreshed the slot.
    Fresh,
    /// Its changes were applied, and deferred ones will follow.
    Partial,
    /// Changes were lost, or a new term began without a full report. The caller requests one.
    Gap,
    /// The report is outdated or its slot is empty. State is unchanged.
    Ignored,
    /// A change is invalid for its key. The changes before it were applied.
    Refused,
}

/// The effects of applying a report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// How the report was handled.
    pub result: ReportResult,
    /// Whether the report started a new term, which resets the sender's widths
    /// (`Grants::on_new_term`).
    pub new_term: bool,
    /// Changed keys, in ascending order.
    pub changed: Vec<KeyId>,
}
