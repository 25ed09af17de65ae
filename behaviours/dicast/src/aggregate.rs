//! Aggregation: values travel up the tree as records, and results with error bounds travel down.
//!
//! A node's value becomes a [`Record`]. An agent stores the last record of each member ([`Slots`])
//! and folds them into the cluster's record. A [`Reporter`] sends that record upward when it leaves
//! its filter. Filter widths derive from the key's tolerance ([`budget`]), and the parent grants
//! them ([`Grants`]). The records of the root and of siblings return as [`PushedRecord`] values. An
//! [`AggregateAnswer`] states the result and its accuracy.
//!
//! The error bound rests on four rules, each enforced in one place:
//!
//! 1. Reports replace a slot's record and never add to it (`slots`). Loss, duplication and
//!    reordering therefore cannot corrupt a sum.
//! 2. Bounds use the width in force instead of the target (`record`, `grants`). A parent never
//!    assumes a narrower filter than its child uses.
//! 3. A report confirms the keys that it omits (`report`). It refreshes a slot only if no change
//!    was lost or deferred.
//! 4. Numbers round to the safe side (`float`, `change`, `pushed`). The error bound of a number
//!    includes the precision lost in encoding.
//!
//! Source: Opus 3.3; Olston, Jiang, Widom 2003, "Adaptive filters for continuous queries"; Jain et
//! al. 2007, "STAR"; 2008, "Network imprecision".

mod answer;
mod audit;
mod bits;
pub mod budget;
mod change;
mod filter;
mod float;
mod grants;
mod key;
mod pushed;
mod record;
mod report;
mod slots;
mod snapshot;
mod summary;
#[cfg(test)]
mod tests;

pub use self::{
    answer::{AggregateAnswer, Value},
    audit::AuditRow,
    change::ValueChange,
    filter::Filter,
    float::{Up8, Up16, Up24},
    grants::Grants,
    key::{Adds, Function, KeyError, KeyId, KeySpec, Mode, NODES_MAX, TOP_MAX, Tolerance, Urgency},
    pushed::{Origin, PushedRecord},
    record::{AGE_MAX, Fold, Record},
    report::{Item, ItemSource, KEYS_MAX, Reporter, ValueReport},
    slots::{Departure, Occupant, Outcome, ReportResult, Slots, Term},
    snapshot::Snapshot,
    summary::{Distinct, Quantiles, Sample, Summary, Top, TopEntry},
};
pub(crate) use self::{
    audit::{Deviation, ValueHistory, is_sum, refutes, refutes_count, refutes_entries},
    pushed::SiblingRecords,
    snapshot::{MemberValues, ObservedRanges, ReceivedValues, SnapshotLog, is_in_snapshots},
};
