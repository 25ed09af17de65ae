//! Aggregation: values travel up the tree as records, and results with error bounds travel down.
//!
//! A node's value becomes a [`Record`]. An agent stores the last record of each member ([`Slots`])
//! and folds them into the cluster's record. A [`Reporter`] sends that record upward when it leaves
//! its filter. Filter widths derive from the key's tolerance ([`budget`]), and the parent grants
//! them ([`Grants`]). The records of the root and of siblings return as [`Down`] values. An
//! [`Answer`] states the result and its accuracy.
//!
//! The error bound rests on four rules, each enforced in one place:
//!
//! 1. Reports replace a slot's record and never add to it (`slots`). Loss, duplication and
//!    reordering therefore cannot corrupt a sum.
//! 2. Bounds use the width in force instead of the target (`record`, `grants`). A parent never
//!    assumes a narrower filter than its child uses.
//! 3. A report confirms the keys that it omits (`report`). It refreshes a slot only if no change
//!    was lost or deferred.
//! 4. Numbers round to the safe side (`float`, `change`, `down`). The error bound of a number
//!    includes the precision lost in encoding.
//!
//! Source: Opus 3.3; Olston, Jiang, Widom 2003, "Adaptive filters for continuous queries"; Jain et
//! al. 2007, "STAR"; 2008, "Network imprecision".

mod answer;
mod audit;
mod bits;
pub mod budget;
mod change;
mod down;
mod filter;
mod float;
mod grants;
mod key;
mod record;
mod report;
mod roll;
mod slots;
mod summary;
#[cfg(test)]
mod tests;

pub use self::{
    answer::{Answer, Value},
    audit::Row,
    change::Change,
    down::{Down, Origin},
    filter::Filter,
    float::{Up8, Up16, Up24},
    grants::Grants,
    key::{Adds, Function, KeyError, KeyId, KeySpec, Mode, NODES_MAX, TOP_MAX, Tolerance, Urgency},
    record::{AGE_MAX, Fold, Record},
    report::{Item, KEYS_MAX, Report, Reporter, Source},
    roll::Roll,
    slots::{Occupant, Outcome, Slots, Term, Vacated, Verdict},
    summary::{Distinct, Entry, Quantiles, Sample, Summary, Top},
};
pub(crate) use self::{
    audit::{Off, Past, is_sum, refutes, refutes_count, refutes_entries},
    down::Beside,
    roll::{Rolls, Seen, Told, Values, is_told},
};
