//! Rules for when a published record must be replaced.

use std::time::Duration;

use crate::aggregate::{Down, KeySpec, Record, budget};

/// Minimum interval between updates of a non-root cluster's record when nothing else is pushed.
pub(super) const SELDOM: Duration = Duration::from_secs(10);

/// Minimum interval between updates of a non-root cluster's record that ride on another push.
pub(super) const ALONG: Duration = Duration::from_secs(6);

/// Whether the published record still represents `record` within its downward filter.
pub(super) fn stands(told: &Down, record: &Record, spec: &KeySpec) -> bool {
    told.strays(record, spec) <= down_width(told, spec)
}

/// Like [`stands`], but ignores the node counts.
pub(super) fn stands_in_value(told: &Down, record: &Record, spec: &KeySpec) -> bool {
    told.strays_in_value(record, spec) <= down_width(told, spec)
}

/// Returns the downward filter width of a published record, in the unit of the value. For the root
/// it is the reserved part of the key's tolerance; for other clusters it is a fraction of the
/// value.
pub(super) fn down_width(told: &Down, spec: &KeySpec) -> f64 {
    if told.origin().is_root() {
        return f64::from(budget::split(spec, told.count() as f64, &[]).down);
    }
    let share = f64::from(spec.sibling);
    share * told.number().unwrap_or(0.0).abs()
}
